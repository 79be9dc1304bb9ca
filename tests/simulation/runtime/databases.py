"""SQLite databases whose commits are visible at once, and durable only once their log is synced.

As in WAL mode, a commit with ``synchronous`` below FULL stays in the machine's memory until a later
commit with FULL, a checkpoint, or the close of the last connection. A power cut takes it back.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from simulation.runtime.connections import with_base
from simulation.runtime.process import Process
from simulation.runtime.scheduler import Scheduler

_FULL: Final = 2
_real_connect: Final = sqlite3.connect


class Snapshot:
    """What a database has now."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._copy = _real_connect(":memory:")
        with closing(_real_connect(path)) as original:
            original.backup(self._copy)

    def put_back(self) -> None:
        """Replace the database's content. No transaction may be open."""
        with closing(_real_connect(self._path)) as original:
            self._copy.backup(original)

    def close(self) -> None:
        """Free its memory."""
        self._copy.close()


class LosingDatabase:
    """One machine's database."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.unflushed = 0
        """How many commits a power cut would take back."""
        self.connections: dict[sqlite3.Connection, Process] = {}
        self._durable: Snapshot | None = None

    def about_to_commit(self) -> None:
        """A commit that won't be synced may follow."""
        if not self.unflushed:
            self.flushed()
            self._durable = Snapshot(self.path)

    def flushed(self) -> None:
        """All commits are durable."""
        if self._durable is not None:
            self._durable.close()
        self._durable, self.unflushed = None, 0

    def lose(self) -> int:
        """Take the unflushed commits back, and return how many they were."""
        if (lost := self.unflushed) and self._durable is not None:
            self._durable.put_back()
        self.flushed()
        return lost


def install(scheduler: Scheduler, databases: Mapping[str, LosingDatabase]) -> Callable[[], None]:
    """Watch each machine's connections to its database; return the function that ends that."""

    def connect(where: Any, *others: Any, **options: Any) -> Any:
        process = scheduler.actor
        database = databases.get(process.machine.name) if isinstance(process, Process) else None
        if not isinstance(process, Process) or database is None or str(where) != str(database.path):
            return _real_connect(where, *others, **options)
        connection: _WatchedConnection = _real_connect(
            where, *others, **with_base(options, _WatchedConnection)
        )
        connection.database = database
        database.connections[connection] = process
        return connection

    def uninstall() -> None:
        sqlite3.connect = _real_connect
        for database in databases.values():
            database.flushed()

    sqlite3.connect = connect  # type: ignore[assignment]
    return uninstall


class _WatchedConnection(sqlite3.Connection):
    database: LosingDatabase
    _is_synced = True
    _changes = 0
    """`total_changes` at the end of the last transaction."""

    def execute(self, statement: str, values: Any = (), /) -> sqlite3.Cursor:
        if statement.startswith("ROLLBACK") and "TO" not in statement:
            self._changes = self.total_changes
        cursor = self._watch(super().execute, statement, values)
        if statement.startswith("PRAGMA synchronous"):
            self._is_synced = super().execute("PRAGMA synchronous").fetchone()[0] >= _FULL
        elif "wal_checkpoint" in statement:
            self.database.flushed()
        return cursor

    def executemany(self, statement: str, values: Any, /) -> sqlite3.Cursor:
        return self._watch(super().executemany, statement, values)

    def commit(self) -> None:
        self._watch(super().commit)

    def rollback(self) -> None:
        self._changes = self.total_changes
        super().rollback()

    def __exit__(self, kind: object, *_: object) -> Any:
        self.commit() if kind is None else self.rollback()

    def close(self) -> None:
        super().close()
        connections = self.database.connections
        process = connections.pop(self, None)
        if process and process.alive and not any(each.alive for each in connections.values()):
            self.database.flushed()

    def _watch[Result](self, real: Callable[..., Result], *arguments: Any) -> Result:
        if not self._is_synced and self.total_changes != self._changes:
            self.database.about_to_commit()
        result = real(*arguments)
        if not self.in_transaction and self.total_changes != self._changes:
            self._changes = self.total_changes
            if self._is_synced:
                self.database.flushed()
            else:
                self.database.unflushed += 1
        return result
