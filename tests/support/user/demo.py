"""Runs ``ciphermq demo`` as a process, and finds the processes that it starts."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from support.machine.nowhere import NOWHERE

ELSEWHERE = {
    "CIPHERMQ_URL": f"cmq://{NOWHERE}",
    "CIPHERMQ_IDENTITY": "nobody",
    "CIPHERMQ_STORAGE__DIRECTORY": "/nowhere",
    "CIPHERMQ_SERVER__ADDRESS": "192.0.2.1:1",
}
"""Settings of another deployment, which the demo must ignore."""


def start(directory: Path, *words: str) -> subprocess.Popen[str]:
    """The demo, with its temporary directories in `directory`, in a process group of its own."""
    return subprocess.Popen(
        [sys.executable, "-m", "ciphermq", "demo", *words],
        env={**os.environ, **ELSEWHERE, "TMPDIR": str(directory), "COLUMNS": "100"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def processes_in(directory: Path) -> list[str]:
    """Command lines of the processes that work in `directory`."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue  # it has ended meanwhile
        if str(directory) in command:
            found.append(command)
    return found
