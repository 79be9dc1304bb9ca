"""Switches a SQLite file to WAL mode, unless that would lose commits.

In WAL mode, SQLite keeps recent commits in a log file whose path is derived from the database's
path. Two containers that mount only the database file, or two processes that use different hard
links, would each have their own log, and would overwrite each other's commits.
"""

from __future__ import annotations

import sqlite3
from functools import cache, lru_cache
from pathlib import Path
from typing import Final

from ciphermq._common.mounts import mount_points
from ciphermq._common.telemetry import get_logger

_APPLICATIONS_TABLE: Final = (
    "SELECT 1 FROM sqlite_master WHERE type = 'table'"
    " AND name NOT GLOB 'ciphermq_*' AND name NOT GLOB 'sqlite_*' LIMIT 1"
)

_log = get_logger("client")


def use_wal(path: Path, connection: sqlite3.Connection) -> None:
    """Set WAL mode, unless other processes may reach the file by another path. Then only warn."""
    if not warn_if_shared(path, connection) and not is_in_wal(connection):
        connection.execute("PRAGMA journal_mode = WAL").fetchall()
        if is_in_wal(connection) and connection.execute(_APPLICATIONS_TABLE).fetchall():
            _log.warning(
                "the database's file has been switched to WAL mode, so a copy of that file alone "
                "now lacks the latest commits",
                file=str(path),
                remedy="make backups with `.backup` in the sqlite3 shell, or with `VACUUM INTO`",
            )


def warn_if_shared(path: Path, connection: sqlite3.Connection) -> bool:
    """Warn and return True if other processes may reach the file by another path."""
    status = path.stat()
    if status.st_nlink > 1:
        problem = "has several hard links"
        remedy = "remove the other links: share the file's directory, and make backups as copies"
    elif _is_mount_point(path.absolute(), status.st_dev, status.st_ino):
        problem = "is itself a mount point"
        remedy = "mount the file's directory, not the file itself"
    else:
        return False
    _warn_once(path, problem, remedy, is_in_wal=is_in_wal(connection))
    return True


def is_in_wal(connection: sqlite3.Connection) -> bool:
    """Return whether the connection's database is in WAL mode."""
    return mode_of(connection) == "wal"


def mode_of(connection: sqlite3.Connection) -> str:
    """Return the connection's journal mode, in lower case."""
    cursor = connection.execute("PRAGMA journal_mode")
    cursor.row_factory = None  # the application's connection may have one
    ((mode,),) = cursor.fetchall()
    return str(mode)


@lru_cache(maxsize=64)
def _is_mount_point(path: Path, _device: int, _inode: int) -> bool:
    """Return whether the file itself is a mount point, according to Linux's list of mounts.

    `_device` and `_inode` serve only as part of the cache's key.

    `os.path.ismount` compares devices. It would miss a bind mount within one file system, and
    would take some plain files in a container's overlay for mount points.
    """
    return path.resolve() in mount_points()


@cache
def _warn_once(path: Path, problem: str, remedy: str, *, is_in_wal: bool) -> None:
    if is_in_wal:
        result = "It is in WAL mode, so processes that reach it by different names lose commits"
    else:
        result = (
            "So it must not be switched to WAL mode, and readers and writers wait for each other"
        )
    _log.warning(f"the database's file {problem}. {result}", file=str(path), remedy=remedy)
