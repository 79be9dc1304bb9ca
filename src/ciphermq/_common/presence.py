"""Checks whether files exist. Unlike `pathlib`, these functions raise `OSError` if a check fails.

`Path.exists`, `Path.is_file` and `Path.is_dir` return False after any error, also after a disk's
read error or in a directory that may not be entered. `Path.glob` finds nothing after any error,
such as too many open files. A missing file often means a new identity, no CRL, an empty journal or
a key that nobody needs, so such an error must not pass for a missing file.

Where an error may count as absence, use the functions of `os.path`, which never raise.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

_ABSENT: Final = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)
"""The errors that show that the path leads to no file."""


def exists(path: Path) -> bool:
    """Return whether `path` leads to a file of any kind."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Return whether `path` leads to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Return whether `path` leads to a directory."""
    return stat.S_ISDIR(_mode(path) or 0)


def matching(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the sorted entries of `directory` whose names match the shell pattern `pattern`.

    A missing directory has no entries.
    """
    if not is_dir(directory):
        return []
    try:
        return sorted(path for path in directory.iterdir() if fnmatchcase(path.name, pattern))
    except FileNotFoundError:
        return []  # another process has just deleted the directory


def matching_if_permitted(directory: Path, pattern: str = "*") -> list[Path]:
    """Do what `matching` does, but find nothing in a directory that this user may not read."""
    try:
        return matching(directory, pattern)
    except PermissionError:
        return []


def beneath(directory: Path, entries: Callable[[Path], list[Path]] = matching) -> Iterator[Path]:
    """Yield everything below `directory`, as `entries` lists it, without following links."""
    for path in entries(directory):
        yield path
        if not os.path.islink(path):  # noqa: PTH114 - `entries` decides which errors count
            yield from beneath(path, entries)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
    except ValueError:
        pass  # no file can have this name, for example because it has a null character
    return None
