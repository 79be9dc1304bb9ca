"""Creates files so that a command under sudo leaves a service's directory usable for the service.

When root creates a file in the directory of an identity, a CA or a broker, the file is given to the
directory's owner. Elsewhere root keeps the file, because a backup or an exported key is not meant
for whoever owns the directory that it is written to.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_MARKER_FILES: Final = ("identity.toml", "ca.key", "server.key", "catalog.db", "storage.marker")
"""File names that mark a directory as belonging to an identity, a CA, a broker or its data."""


def open_file(path: Path, flags: int, mode: int) -> int:
    """Open `path` like `os.open` with ``O_CREAT``, and give a new file to the service's user."""
    with _service_directory(path.parent) as directory:
        if directory is None:
            return os.open(path, flags | os.O_CREAT, mode)
        try:
            descriptor = os.open(path.name, flags | os.O_CREAT | os.O_EXCL, mode, dir_fd=directory)
        except FileExistsError:
            if flags & os.O_EXCL:
                raise
            # An existing file keeps its owner. The service could have planted a link to one of
            # root's files, to be given that file.
            return os.open(path, flags & ~os.O_CREAT)
        _hand_over(descriptor, directory)
        return descriptor


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Make the directory `path`, unless it exists."""
    with _service_directory(path.parent) as directory:
        if directory is None or path.exists():
            path.mkdir(mode=mode, exist_ok=True)
            return
        with suppress(FileExistsError):
            os.mkdir(path.name, mode, dir_fd=directory)
        # Since the mkdir, the service could have swapped in a link or one of root's directories. So
        # follow no link, and hand over only an empty directory.
        made = os.open(path.name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
        try:
            if not os.listdir(made):  # noqa: PTH208 - by its descriptor
                _hand_over(made, directory)
        finally:
            os.close(made)


@contextmanager
def _service_directory(path: Path) -> Iterator[int | None]:
    """Yield a descriptor of `path` if we are root and it is another user's service directory.

    Otherwise yield None.
    """
    if os.geteuid() != 0 or not _is_of_a_service(path):
        yield None
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _is_of_a_service(path: Path) -> bool:
    with suppress(OSError):  # creating the file will fail too, and report the reason
        if (owner := path.stat().st_uid) != 0:
            places = (
                each for each in (path, *path.resolve().parents) if each.stat().st_uid == owner
            )
            return any((place / mark).exists() for place in places for mark in _MARKER_FILES)
    return False


def _hand_over(descriptor: int, directory: int) -> None:
    status = os.fstat(directory)
    with suppress(OSError):  # in a container or on NFS, even root may be refused
        os.fchown(descriptor, status.st_uid, status.st_gid)
