"""Opens, reads and writes files."""

from __future__ import annotations

import fcntl
import io
import os
import resource
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

__all__ = [
    "IOV_MAX", "O_DIRECTORY", "O_NOFOLLOW", "O_NONBLOCK", "allocate", "allow_open_files",
    "attribute", "change_time_ns", "disk_space", "drop_cache", "inode", "memory_file",
    "open_directory", "open_file_count", "open_path", "open_to_read", "pread", "pwrite", "pwritev",
    "remove_attribute", "set_appending", "set_attribute",
]  # fmt: skip

O_DIRECTORY: Final = os.O_DIRECTORY
O_NOFOLLOW: Final = os.O_NOFOLLOW
O_NONBLOCK: Final = os.O_NONBLOCK

IOV_MAX: Final = min(os.sysconf("SC_IOV_MAX"), 1024)
"""How many buffers `pwritev` takes in one call."""

_ZEROS: Final = 1 << 20
"""How many zero bytes are written at a time, on systems that can only allocate space by writing."""

_MFD_CLOEXEC: Final = 1

_MAX_OPEN_FILES: Final = 1 << 20
"""Linux's default for the highest limit of open files that a process can have."""


def open_path(path: str | os.PathLike[str], flags: int, mode: int = 0o777) -> int:
    """Open a file like `os.open`.

    Its bytes are not translated, and it can be renamed or deleted while it is open.
    """
    return os.open(path, flags, mode)


def open_to_read(path: Path) -> io.BufferedReader:
    """Open a file that another process may replace or delete at any moment."""
    return path.open("rb")


def open_directory(path: Path) -> int:
    """Return a descriptor of the directory `path`, for `sync` or `os.fstat`."""
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY)


def allow_open_files(wanted: int) -> int:
    """Raise this process's limit of open files towards `wanted`, and return how many it may have.

    The result is at most `wanted`.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    wanted = min(wanted, _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else hard)
    # macOS reports no hard limit, but refuses values above an internal maximum. So the value is
    # halved until it is accepted.
    while wanted > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError, OSError:
            wanted //= 2
        else:
            return wanted
    return soft


def open_file_count() -> int:
    """Return how many descriptors this process has open."""
    return len(os.listdir("/dev/fd"))  # noqa: PTH208 - pathlib is slow to import


# --- content --------------------------------------------------------------------------------------

pread: Final = os.pread


def pwrite(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    """Write at `offset`, without moving the file's position, and return the number of bytes."""
    return os.pwrite(descriptor, data, offset)


def _pwrite_joined(
    descriptor: int, buffers: Sequence[bytes | bytearray | memoryview], offset: int, /
) -> int:
    return os.pwrite(descriptor, b"".join(buffers), offset)


# macOS has `pwritev` only from version 11 on.
pwritev: Final = os.pwritev if hasattr(os, "pwritev") else _pwrite_joined


def set_appending(descriptor: int) -> None:
    """Make all later writes to an open file append."""
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)


def allocate(descriptor: int, size: int) -> None:
    """Extend a file to `size` bytes, and reserve their space on the device."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size)
        return
    at = os.fstat(descriptor).st_size
    while at < size:
        at += os.pwrite(descriptor, bytes(min(_ZEROS, size - at)), at)


def drop_cache(descriptor: int, size: int) -> None:
    """Let the system free its copy of a file's first `size` bytes, on systems that support this."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, size, os.POSIX_FADV_DONTNEED)


def memory_file(name: str) -> int | None:
    """Return the descriptor of a new file in memory, or None if the system has no such files."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    # conda-forge builds Python for an old C library, so its `os` lacks the function on Linux too.
    import ctypes

    create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if create is None:
        return None
    if (descriptor := create(os.fsencode(name), _MFD_CLOEXEC)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return int(descriptor)


# --- metadata -------------------------------------------------------------------------------------


def inode(status: os.stat_result) -> int:
    """Return a file's inode number. Use this, and not `st_ino`, to store that number in 64 bits."""
    return status.st_ino


def change_time_ns(file: Path | int, status: os.stat_result) -> int:
    """Return when the content or the metadata of a file with this `status` last changed.

    Programs can set a file's modification time back, but not this time.
    """
    del file
    return status.st_ctime_ns


def disk_space(directory: Path) -> tuple[int, int]:
    """Return the total and the free bytes of the file system that holds `directory`."""
    found = os.statvfs(directory)
    return found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize


def attribute(file: Path | int, name: str) -> bytes | None:
    """Return a file's extended attribute, or None if it can't be read."""
    if hasattr(os, "getxattr"):
        with suppress(OSError):
            return os.getxattr(file, name)
    return None


def set_attribute(file: Path | int, name: str, value: bytes) -> bool:
    """Set a file's extended attribute, and return False if the file system refuses."""
    if hasattr(os, "setxattr"):
        with suppress(OSError):
            os.setxattr(file, name, value)
            return True
    return False


def remove_attribute(file: Path | int, name: str) -> bool:
    """Remove a file's extended attribute, and return whether it had that attribute."""
    if hasattr(os, "removexattr"):
        with suppress(OSError):
            os.removexattr(file, name)
            return True
    return False
