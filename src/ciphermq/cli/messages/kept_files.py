"""Names the files of ``ciphermq receive --files``.

A file is named after its message's id, so that a redelivered message replaces its own file. But a
sender chooses its ids, and may choose another's. Then the later file is ``ID@SENDER``.
"""

from __future__ import annotations

import fcntl
import filecmp
import itertools
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from ciphermq._common import system

_SENDER: Final = "user.ciphermq.sender"
"""The extended attribute that names a file's sender, on file systems with such attributes."""


def keep(file: Path, directory: Path, message_id: str, sender: str) -> Path:
    """Move a message's `file` to its name in `directory`, durably, and return that path."""
    if hasattr(os, "setxattr"):
        with suppress(OSError):
            os.setxattr(file, _SENDER, sender.encode())
    # The sender comes last, since ``..`` is a valid client id. A number follows where a file system
    # takes "Bob" for "bob".
    names = itertools.chain(
        (message_id, f"{message_id}@{sender}"),
        (f"{message_id}@{sender}@{number}" for number in itertools.count(2)),
    )
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)  # other receivers may share the directory
        paths = (directory / name for name in names)
        kept = file.rename(next(path for path in paths if _may_replace(path, file, sender)))
        system.sync(descriptor)
    finally:
        os.close(descriptor)
    return kept


def _may_replace(path: Path, file: Path, sender: str) -> bool:
    """Whether nothing is at `path`, or an earlier delivery of the same message."""
    if hasattr(os, "getxattr"):
        with suppress(OSError):
            return os.getxattr(path, _SENDER) == sender.encode()
    try:
        return filecmp.cmp(path, file, shallow=False)
    except FileNotFoundError:
        return True
