"""Runs the commands that CipherMQ prints, as an operator would paste them."""

from __future__ import annotations

import re
import subprocess

from ciphermq.cli.main import run


def printed(text: str, beginning: str) -> list[str]:
    """Return the commands in `text` that begin with ``ciphermq`` and these words."""
    return re.findall(rf"ciphermq {beginning} .*", text)


def paste(command: str) -> int:
    """Let a real shell split the command, run it in this process, and return its exit status."""
    script = f"printf '%s\\0' {command}"
    split = subprocess.run(["sh", "-c", script], capture_output=True, check=True)
    program, *words = split.stdout.decode().split("\0")[:-1]
    assert program == "ciphermq"
    return run(words)
