"""Small disks in memory, which can be filled."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

_ROUNDS: Final = 20


class SmallDisk:
    """The file system of one directory. It is for a process in a mount namespace of its own."""

    def __init__(self, directory: Path, size: int) -> None:
        """Mount `size` bytes on the new directory."""
        self.directory = directory
        self._ballast = directory / "ballast"
        directory.mkdir(parents=True)
        options = f"size={size},mode=755"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "none", directory], check=True)

    def fill(self, left: int) -> None:
        """Leave only `left` bytes free."""
        with self._ballast.open("ab") as file:
            for _ in range(_ROUNDS):
                excess = shutil.disk_usage(self.directory).free - left
                if excess <= 0:
                    return
                try:
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), excess)
                except OSError as error:  # somebody else has taken some of it meanwhile
                    if error.errno != errno.ENOSPC:
                        raise

    def empty(self) -> None:
        """Free what `fill` has taken."""
        self._ballast.unlink(missing_ok=True)
