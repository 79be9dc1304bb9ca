"""A SQLite file that the replicas of a service share with an application.

All simulated processes run in one real thread, so a real wait for SQLite's write lock would never
end. The application therefore holds that lock only here, and a transaction waits on virtual time.
"""

from __future__ import annotations

import errno
import fcntl
import os
import sqlite3
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Final
from unittest.mock import patch

from ciphermq._common import system
from ciphermq.database.sqlite.store import SqliteStore
from ciphermq.service.sqlite import claims, handler_queue
from simulation.runtime.process import Process, current
from simulation.runtime.scheduler import Scheduler
from simulation.runtime.threads import in_simulated_thread, sleep

_BUSY_TIMEOUT: Final = 3.0
_BUSY_POLL: Final = 0.1
"""SQLite has no queue for its write lock: each waiting writer tries again after this time."""

_WAITING_STORES: Final = ("claim", "service")
"""The stores that wait for the application. A receiver uses its Inbox under real locks of
`threading`, so a simulated thread must not block there.
"""


class SharedFile:
    """The write lock of one database, the outages of its users, and their locks on other files."""

    def __init__(self, scheduler: Scheduler, machines: Collection[str]) -> None:
        """`machines` are the names of the programs that use the database."""
        self.locked_until = 0.0
        """When the application ends its transaction."""
        self.lost_until = dict.fromkeys(machines, 0.0)
        """Until when each program can neither write to the database nor lock a file beside it."""
        self._scheduler = scheduler
        self._file_locks: dict[int, Process] = {}
        """The process that has locked each descriptor."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Apply the lock and the outages to the product during the block."""
        real_begin = SqliteStore._begin

        def begin(store: SqliteStore) -> None:
            self._wait_for_write_lock(store)
            real_begin(store)

        simulated_system = SimpleNamespace(**{**vars(system), "flock": self._flock})
        with (
            patch.object(SqliteStore, "_begin", begin),
            patch.object(claims, "system", simulated_system),
            patch.object(handler_queue, "system", simulated_system),
        ):
            yield

    def release_locks_of(self, process: Process) -> None:
        """Unlock the files of a process that has died, as the kernel would."""
        for descriptor, owner in list(self._file_locks.items()):
            if owner is process:
                fcntl.flock(descriptor, fcntl.LOCK_UN)
                del self._file_locks[descriptor]

    def _wait_for_write_lock(self, store: SqliteStore) -> None:
        scheduler = self._scheduler
        if current(scheduler).machine.name not in self.lost_until:
            return
        if self._is_lost():
            raise _sqlite_error("SQLITE_FULL", "database or disk is full")
        if store._name not in _WAITING_STORES or not in_simulated_thread():
            return
        deadline = scheduler.now + _BUSY_TIMEOUT
        while scheduler.now < self.locked_until:
            if scheduler.now >= deadline:
                raise _sqlite_error("SQLITE_BUSY", "database is locked")
            sleep(scheduler, _BUSY_POLL)

    def _is_lost(self) -> bool:
        return self._scheduler.now < self.lost_until.get(current(self._scheduler).machine.name, 0)

    def _flock(self, descriptor: int, mode: int) -> None:
        if mode == fcntl.LOCK_UN:
            self._file_locks.pop(descriptor, None)
            fcntl.flock(descriptor, mode)
        elif self._is_lost():
            raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))
        else:
            fcntl.flock(descriptor, mode)
            self._file_locks[descriptor] = current(self._scheduler)


def _sqlite_error(name: str, text: str) -> sqlite3.OperationalError:
    error = sqlite3.OperationalError(text)
    error.sqlite_errorname = name
    error.sqlite_errorcode = getattr(sqlite3, name)
    return error
