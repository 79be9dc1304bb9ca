"""Shows whether a server runs. The note of a move can't, because it outlasts a crash.

A server holds a shared lock on its `storage.directory`, also while it starts again with another
engine. The kernel releases the lock when the process exits.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ciphermq._common import disk


@contextmanager
def server_present(directory: Path) -> Iterator[None]:
    """Show during the block that a server uses `directory`."""
    with ExitStack() as stack:
        # The server's start says what is wrong with a directory that can't be made or opened.
        with suppress(OSError):
            disk.make_data_directory(directory)
            stack.enter_context(_locked(directory, fcntl.LOCK_SH))
        yield


def is_server_absent(directory: Path) -> bool:
    """Whether no server uses `directory`; False if its file system can't tell."""
    try:
        with _locked(directory, fcntl.LOCK_EX | fcntl.LOCK_NB):
            return True
    except OSError:
        return False


@contextmanager
def _locked(directory: Path, how: int) -> Iterator[None]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, how)
        yield
    finally:
        os.close(descriptor)
