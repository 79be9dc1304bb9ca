"""A small file system that a test can fill, without affecting the machine's own."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

# The shell keeps the file system until its standard input ends, however the test ends.
_MOUNT = 'mount -t tmpfs -o size="$2" none "$1" && echo mounted && exec cat'


@contextmanager
def small_disk(directory: Path, size: int) -> Iterator[Path]:
    """Mount an in-memory file system of `size` bytes over `directory`, in a helper process's mount
    namespace.

    It needs no privileges, and disappears with that process. The test is skipped if the kernel
    forbids this.
    """
    command = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", _MOUNT, "sh"]
    with subprocess.Popen(
        [*command, str(directory), str(size)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as keeper:
        assert keeper.stdout is not None
        if not keeper.stdout.readline():
            pytest.skip("needs mount namespaces for users")
        yield Path(f"/proc/{keeper.pid}/root{directory}")
