"""Reads a unit file, after systemd has checked it, and receives a process's notifications."""

from __future__ import annotations

import configparser
import os
import pwd
import re
import shlex
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

USER = pwd.getpwuid(os.getuid()).pw_name


def verified(path: Path) -> configparser.SectionProxy:
    """The unit's [Service] section, after systemd has read the file without a complaint."""
    if systemd := shutil.which("systemd-analyze"):
        made = subprocess.run(
            [systemd, "verify", "--man=no", path], capture_output=True, text=True, check=False
        )
        assert [line for line in made.stderr.splitlines() if path.name in line] == []
        assert made.returncode == 0, made.stderr
    parser = configparser.RawConfigParser(strict=False)
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read(path)
    return parser["Service"]


@contextmanager
def notification_socket(timeout: float) -> Iterator[socket.socket]:
    """Listen as systemd does. The socket's name is the value for NOTIFY_SOCKET."""
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as directory,  # a socket's path must be short
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener,
    ):
        listener.bind(f"{directory}/notify")
        listener.settimeout(timeout)
        yield listener


def environment_of(path: Path) -> dict[str, str]:
    """Return the variables that a unit sets with `Environment`."""
    values = re.findall(r"^Environment=(.*)$", path.read_text(), re.MULTILINE)
    return dict(word.split("=", 1) for value in values for word in shlex.split(value))
