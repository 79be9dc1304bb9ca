"""Reads a unit file, after systemd has checked it."""

from __future__ import annotations

import configparser
import os
import pwd
import re
import shlex
import shutil
import subprocess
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


def environment_of(path: Path) -> dict[str, str]:
    """Return the variables that a unit sets with `Environment`."""
    values = re.findall(r"^Environment=(.*)$", path.read_text(), re.MULTILINE)
    return dict(word.split("=", 1) for value in values for word in shlex.split(value))
