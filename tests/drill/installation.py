"""Builds the wheel, installs it into a new virtual environment, and starts programs from there."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from ciphermq.testing.processes import LAUNCH
from support.sql.postgres import required_binaries
from support.user.pages import ROOT

_BUILD: Final = "import sys; from hatchling.build import build_wheel; build_wheel(sys.argv[1])"


class Installation:
    """CipherMQ as a user has it. Its dependencies are this Python's, so nothing is downloaded."""

    def __init__(self, directory: Path) -> None:
        self._programs = directory / "bin"
        venv.create(directory, symlinks=True)
        subprocess.run([sys.executable, "-c", _BUILD, directory], cwd=ROOT, check=True)
        (wheel,) = directory.glob("*.whl")
        pip = [sys.executable, "-m", "pip", "--isolated", "--quiet", "--python", str(directory)]
        options = ["--no-index", "--no-deps", "--no-compile", "--disable-pip-version-check"]
        subprocess.run([*pip, "install", *options, wheel], env={"PATH": os.defpath}, check=True)
        # Python doesn't read the .pth files of that folder, so the source tree stays out of reach.
        (packages,) = directory.glob("lib/*/site-packages")
        (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
        # `ciphermq service install --now` must not reach the real systemd.
        (self._programs / "systemctl").write_text("#!/bin/sh\n")
        (self._programs / "systemctl").chmod(0o755)
        for name in ("pg_dump", "dropdb", "createdb", "pg_restore"):
            (self._programs / name).symlink_to(required_binaries() / name)

    def start(
        self, words: Sequence[str], directory: Path, environment: Mapping[str, str], log: Path
    ) -> subprocess.Popen[bytes]:
        """Start a program, which ends with this process at the latest."""
        usual = {"PATH": f"{self._programs}:{os.defpath}", "HOME": str(directory), "COLUMNS": "200"}
        with log.open("ab") as output:
            return subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", LAUNCH, str(os.getpid()), *words],
                cwd=directory,
                env={**usual, **environment},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
