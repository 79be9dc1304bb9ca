"""What people and logrotate do to a file that a program writes."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from support.waiting import TIMEOUT

FOREIGN = b"a line of another program\n"

CHANGES = ("removed", "renamed", "emptied", "replaced", "appended", "create", "copytruncate")
"""The last two are the modes of logrotate."""


def rotated(path: Path) -> Path:
    return path.with_name(f"{path.name}.1")


def change(path: Path, how: str) -> None:
    """Do one of `CHANGES`. "replaced" and "appended" write `FOREIGN`."""
    if how == "removed":
        path.unlink()
    elif how == "renamed":
        path.rename(rotated(path))
    elif how == "emptied":
        path.write_bytes(b"")
    elif how == "replaced":
        path.with_name("new").write_bytes(FOREIGN)
        path.with_name("new").replace(path)
    elif how == "appended":
        with path.open("ab") as file:
            file.write(FOREIGN)
    elif how != "unchanged":
        _logrotate(path, how)


def _logrotate(path: Path, mode: str) -> None:
    program = shutil.which("logrotate", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("logrotate is not installed")
    config = path.with_name("logrotate.conf")
    config.write_text(f'"{path}" {{\nrotate 1\n{mode}\n}}\n')
    config.chmod(0o600)
    state = path.with_name("logrotate.state")
    subprocess.run([program, "--force", "--state", state, config], check=True, timeout=TIMEOUT)
    assert rotated(path).exists()
