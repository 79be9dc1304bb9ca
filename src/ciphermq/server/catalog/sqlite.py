"""The catalog in one SQLite file, with a thread of its own.

Key records are synced before `put_key` returns. Metadata is collected in `PendingMetadata` and
written every quarter of a second in one transaction. A power cut may lose the latest metadata, and
a stalled disk some rows (which are counted), but never a message: messages are in the journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sqlite3
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, Protocol

import msgspec

from ciphermq._common import clock, limits, ownership
from ciphermq._common.clock import RetentionClock, from_source
from ciphermq._common.extensions import Seam
from ciphermq._common.process import threads
from ciphermq._common.telemetry import Counters, get_logger
from ciphermq.errors import CatalogError, KeyRecordRolledBack
from ciphermq.server.catalog import sqlite_schema
from ciphermq.server.catalog.at_rest import ANOTHER_AES_KEY, AtRestKey
from ciphermq.server.catalog.identity import FIRST_CHECK, of_sqlite
from ciphermq.server.catalog.interface import CatalogExtension, KeyEntry
from ciphermq.server.catalog.pending import MetadataNotes
from ciphermq.server.catalog.renewals import SqliteRenewals

_BUSY_TIMEOUT_MS: Final = 10_000
"""How long to wait for a locked file. A backup may lock it for a moment."""

_PRUNE_ROWS: Final = 5_000
"""Maximum rows pruned in one transaction. That takes only milliseconds, so key look-ups don't wait
long.
"""

_FULL: Final = frozenset({sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE})
"""SQLite's error codes for a full disk. ``SQLITE_IOERR_SHMSIZE`` is the one that it reports while
opening a file.
"""

_GROUP_ROWS: Final = 1_000
"""Rows that a move to PostgreSQL copies at a time."""

_FREE_SPACE_ATTEMPTS: Final = 4
"""If the disk is too full for a key record, the catalog asks the journal to release some reserved
space, and tries again up to this many times. Once is not enough, because other writers may take the
released space first.
"""

_log = get_logger("catalog")


class SqliteExtension(CatalogExtension, Protocol):
    """The part of a SQLite catalog that the extension for 1.x clients provides.

    The catalog calls the following methods on its own thread.
    """

    def start(self) -> None:
        """Buffer the rows that a killed server has not written. Raises `CatalogError`."""

    def stop(self) -> None:
        """Close the extension's files, after the last flush."""

    def begin_flush(self) -> None:
        """Note that all rows that are buffered now are about to be written."""

    def end_flush(self) -> None:
        """Note that those rows have been written, or counted as failed."""

    def write(self, connection: sqlite3.Connection, rows: list[Any]) -> None:
        """Write the extension's buffered rows in the open transaction."""


SQLITE_EXTENSIONS: Final = Seam[Callable[["SqliteCatalog"], SqliteExtension]]("sqlite_catalog")


class SqliteCatalog(MetadataNotes):
    """Implements `ciphermq.server.catalog.interface.Catalog` with the file `path`.

    The file is created if it doesn't exist. With `metadata_days` 0, no metadata is stored. `clock`
    returns seconds since the epoch. `free_space` is called on the catalog's thread when the disk is
    too full for a key record, and returns whether it has freed some space.
    """

    def __init__(
        self,
        path: Path,
        key: AtRestKey,
        *,
        metadata_days: float = 30.0,
        clock: Callable[[], float] = time.time,
        max_pending: int = limits.MAX_PENDING_METADATA,
        free_space: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(metadata_days, max_pending)
        self.identity = ""
        self._free_space = free_space
        self.path = path
        self.key = key
        self._clock = from_source(clock)
        self._retention_clock = RetentionClock() if clock is time.time else self.now_ms
        self._counters = Counters(
            "metadata_rows_written", "metadata_rows_failed", "metadata_rows_pruned"
        )
        self._jobs: deque[Callable[[sqlite3.Connection], None]] = deque()
        self._wake = threads.Event()
        self._stopping = False
        self._thread: threads.Thread | None = None
        self._failing = False
        self.renewals = SqliteRenewals(self.store)
        extend = SQLITE_EXTENSIONS.find("v1", needed_by="the catalog")
        self.extension: SqliteExtension | None = None if extend is None else extend(self)

    # --- start and stop -----------------------------------------------------------------------

    async def start(self) -> None:
        """Open and migrate the file, on the catalog's own thread."""
        opened: Future[None] = threads.Future()
        self._thread = threads.Thread(
            target=self._run, args=(opened,), name="ciphermq-catalog", daemon=True
        )
        self._thread.start()
        await asyncio.wrap_future(opened)

    async def stop(self) -> None:
        """Flush the buffered metadata, then close."""
        thread, self._thread = self._thread, None
        if thread is None:
            return
        self._stopping = True
        self._wake.set()
        await asyncio.to_thread(thread.join)

    # --- key records ----------------------------------------------------------------------------

    async def put_key(self, client: str, version: int, record: bytes) -> None:
        """Store a client's newest key record; it is durable when this returns."""
        await self.store(lambda connection: self._replace_key(connection, client, version, record))

    async def replace_key(
        self, client: str, version: int, record: bytes, *, expected: bytes | None
    ) -> bool:
        """Store a record if the stored one is `expected`; return whether it is stored now."""
        stored = False

        def replace(connection: sqlite3.Connection) -> None:
            nonlocal stored
            row = _stored(connection, client)
            found = None if row is None else self.key.open(client, *row)
            stored = found == expected or (row is not None and (row[0], found) == (version, record))
            if stored:
                self._replace_key(connection, client, version, record)

        await self.store(replace)
        return stored

    async def get_key(self, client: str, *, cached: bool = False) -> bytes | None:
        """Return the client's newest key record. A local file needs no cache."""
        found = await self.call(lambda connection: _stored(connection, client))
        if found is None:
            return None
        version, sealed = found
        return self.key.open(client, version, sealed)

    async def keys(self) -> list[KeyEntry]:
        """Return the client, version and date of each key record."""
        query = "SELECT client, version, stored_ms FROM keys ORDER BY client"
        rows = await self.call(lambda connection: connection.execute(query).fetchall())
        return [KeyEntry(row[0], int.from_bytes(row[1], "big"), row[2]) for row in rows]

    async def key_version(self, client: str) -> int | None:
        """Return the version under which a key record is stored, or None if there is none."""
        found = await self.call(lambda connection: _stored(connection, client))
        return None if found is None else found[0]

    async def group_versions(self) -> dict[str, int]:
        """Return the version of each client group's key record."""
        query = "SELECT client, version FROM keys WHERE client LIKE '%/%'"
        rows = await self.call(lambda connection: connection.execute(query).fetchall())
        return {group: int.from_bytes(version, "big") for group, version in rows}

    async def store(self, write: Callable[[sqlite3.Connection], object]) -> None:
        """Run `write` in a synced transaction, borrowing disk space if the disk is full.

        A key record must be stored even on a full disk. Its client may be the receiver whose acks
        would free the space.
        """

        def store(connection: sqlite3.Connection) -> None:
            for left in reversed(range(_FREE_SPACE_ATTEMPTS + 1)):
                try:
                    with _synced(connection), _transaction(connection):
                        write(connection)
                except sqlite3.Error as error:
                    if not (left and error.sqlite_errorcode in _FULL and self._free_space()):
                        raise
                else:
                    return

        await self.call(store)

    def _replace_key(
        self, connection: sqlite3.Connection, client: str, version: int, record: bytes
    ) -> None:
        found = _stored(connection, client)
        if found is not None and found[0] >= version:
            # `stored` is None if the row can't be decrypted, because it was tampered with or was
            # encrypted under an earlier `aes_key`. Such a row may be overwritten.
            stored = self.key.find(client, version, found[1]) if found[0] == version else b""
            if stored == record:
                return
            if stored is not None:
                raise KeyRecordRolledBack(
                    f"version {version} of {client!r}'s key record is not newer than the stored "
                    f"version {found[0]}"
                )
        sealed = self.key.seal(client, version, record)
        connection.execute(
            "INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?)",
            (client, version.to_bytes(8, "big"), sealed, self.now_ms()),
        )

    # --- metadata -------------------------------------------------------------------------------

    async def trace(self, batch_id: bytes) -> dict[str, Any] | None:
        """Return everything recorded of a batch."""
        row = await self.flush_and_fetch(sqlite_schema.TRACE, batch_id)
        return None if row is None else dict(zip(sqlite_schema.TRACE_COLUMNS, row, strict=True))

    async def name(self) -> bytes:
        """Return 16 bytes that identify this catalog."""
        query = "SELECT value FROM settings WHERE name = 'at_rest_check'"
        (check,) = await self.call(lambda connection: connection.execute(query).fetchone())
        return sha256(check).digest()[:16]

    async def recorded(self, group: int) -> list[tuple[Any, ...]] | None:
        """Return one group of batch rows for a move to PostgreSQL, or None after the last.

        Groups are numbered from 0. A row stays in the same group on every call.
        """

        def read(connection: sqlite3.Connection) -> list[tuple[Any, ...]] | None:
            first, after = group * _GROUP_ROWS, (group + 1) * _GROUP_ROWS
            (last,) = connection.execute("SELECT max(rowid) FROM batches").fetchone()
            if last is None or last < first:
                return None
            query = "SELECT * FROM batches WHERE rowid >= ? AND rowid < ?"
            return connection.execute(query, (first, after)).fetchall()

        return await self.call(read)

    async def flush_and_fetch(self, query: str, name: bytes) -> Any:
        """Flush the buffered metadata, then return the row that `query` finds for `name`."""

        def look(connection: sqlite3.Connection) -> Any:
            self._flush(connection)
            return connection.execute(query, (name,)).fetchone()

        return await self.call(look)

    def stats(self) -> dict[str, int | float | str]:
        """Return counters; ``metadata_rows_dropped`` counts rows dropped for lack of memory."""
        return {
            "kind": "sqlite",
            "metadata_rows_waiting": len(self.pending),
            "metadata_rows_dropped": self.pending.dropped,
            **self._counters.snapshot(),
        }

    # --- thread -------------------------------------------------------------------------------

    async def call[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run `work` on the catalog's thread; SQLite's errors become `CatalogError`."""
        if self._thread is None or self._stopping:
            raise CatalogError("the catalog is not open")
        future: Future[T] = threads.Future()

        def job(connection: sqlite3.Connection) -> None:
            if not future.set_running_or_notify_cancel():
                return  # the caller was cancelled
            try:
                future.set_result(work(connection))
            except sqlite3.Error as error:
                future.set_exception(self._failed(error))
            except BaseException as error:  # noqa: BLE001  (the caller gets it from the future)
                future.set_exception(error)

        self._jobs.append(job)
        self._wake.set()
        return await asyncio.wrap_future(future)

    def _run(self, opened: Future[None]) -> None:
        try:
            connection = self._open()
        except (sqlite3.Error, OSError) as error:
            opened.set_exception(self._failed(error))
            return
        except CatalogError as error:
            opened.set_exception(error)
            return
        opened.set_result(None)
        with contextlib.closing(connection):
            self._serve(connection)
        if self.extension is not None:
            self.extension.stop()

    def _open(self) -> sqlite3.Connection:
        # Create the file ourselves with mode 0600, because SQLite would let the umask decide.
        # SQLite gives its write-ahead log the same mode as this file.
        os.close(ownership.open_file(self.path, os.O_RDWR, 0o600))
        connection = sqlite3.connect(
            self.path, isolation_level=None, timeout=_BUSY_TIMEOUT_MS / 1000
        )
        try:
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = NORMAL")
            sqlite_schema.migrate(connection)
            self._check_key(connection)
            if found := of_sqlite(connection):
                self.identity = found.name
            if self.extension is not None:
                self.extension.start()
        except BaseException:
            connection.close()
            raise
        return connection

    def _check_key(self, connection: sqlite3.Connection) -> None:
        # The catalog's unique name is derived from this row, and the server will record that name
        # in its data directory (in the marker file). So the row must be synced to the disk before
        # that happens.
        with _synced(connection), _transaction(connection):
            query = "SELECT value FROM settings WHERE name = 'at_rest_check'"
            row = connection.execute(query).fetchone()
            if row is None:
                connection.execute(
                    "INSERT INTO settings VALUES ('at_rest_check', ?)", (self.key.check_value(),)
                )
            elif not self.key.matches(row[0]) and self.key.derived:
                _log.warning(ANOTHER_AES_KEY, where=str(self.path))
                query = "INSERT OR IGNORE INTO settings VALUES (?, ?)"
                connection.execute(query, (FIRST_CHECK, row[0]))
                query = "UPDATE settings SET value = ? WHERE name = 'at_rest_check'"
                connection.execute(query, (self.key.check_value(),))
            elif not self.key.matches(row[0]):
                raise CatalogError(
                    f"{self.path}: the at-rest key is not the one this catalog was made with; "
                    "put that key back (storage.at_rest_key_path or at_rest_key_command)"
                )

    def _serve(self, connection: sqlite3.Connection) -> None:
        next_flush = next_prune = clock.source.monotonic()
        while True:
            # Read the flag before running the jobs, so that all jobs that were submitted before
            # `stop` are still run.
            stopping = self._stopping
            self._run_jobs(connection)
            now = clock.source.monotonic()
            if stopping or now >= next_flush:
                self._flush(connection)
                next_flush = now + limits.METADATA_FLUSH
                if now >= next_prune and not self._prune(connection):
                    next_prune = now + limits.METADATA_PRUNE
            if stopping:
                return
            self._wake.wait(max(0.0, next_flush - now))
            self._wake.clear()

    def _run_jobs(self, connection: sqlite3.Connection) -> None:
        while self._jobs:
            self._jobs.popleft()(connection)

    def _flush(self, connection: sqlite3.Connection) -> None:
        if self.extension is not None:
            self.extension.begin_flush()
        self._write_buffered(connection)
        if self.extension is not None:
            self.extension.end_flush()

    def _write_buffered(self, connection: sqlite3.Connection) -> None:
        group = self.pending.take()
        if not group.rows:
            return
        astuple = msgspec.structs.astuple
        try:
            with _transaction(connection):
                connection.executemany(sqlite_schema.MERGE_ROW, map(astuple, group.batches))
                if self.extension is not None:
                    self.extension.write(connection, group.messages)
        except Exception as error:  # noqa: BLE001  (key look-ups must survive any error)
            self._counters.add("metadata_rows_failed", group.rows)
            if not self._failing:
                _log.error("metadata can't be written; messages are not affected", why=str(error))
            self._failing = True
        else:
            self._counters.add("metadata_rows_written", group.rows)
            self._failing = False
        finally:
            self.pending.done(group.rows)

    def _prune(self, connection: sqlite3.Connection) -> bool:
        """Delete some of the expired rows; return whether there may be more."""
        before = self._retention_clock() - self.retention_ms
        try:
            pruned = [
                connection.execute(prune, (before, _PRUNE_ROWS)).rowcount
                for prune in sqlite_schema.PRUNE
            ]
        except sqlite3.Error as error:
            _log.warning("old metadata can't be deleted", why=str(error))
            return False
        self._counters.add("metadata_rows_pruned", sum(pruned))
        return _PRUNE_ROWS in pruned

    def now_ms(self) -> int:
        return int(self._clock() * 1000)

    def _failed(self, error: sqlite3.Error | OSError) -> CatalogError:
        if getattr(error, "sqlite_errorcode", None) in _FULL:
            return CatalogError(f"{self.path}: the disk is full: free some space")
        return CatalogError(
            f"{self.path}: the catalog can't be used: {error}; if the file is damaged, restore "
            "it from a backup, or run `ciphermq journal repair` and have clients register their "
            "keys again"
        )


def _stored(connection: sqlite3.Connection, client: str) -> tuple[int, bytes] | None:
    query = "SELECT version, sealed FROM keys WHERE client = ?"
    row: tuple[bytes, bytes] | None = connection.execute(query, (client,)).fetchone()
    return None if row is None else (int.from_bytes(row[0], "big"), row[1])


@contextlib.contextmanager
def _synced(connection: sqlite3.Connection) -> Iterator[None]:
    """Sync to the disk every commit that is made inside this context.

    Ordinary commits are not synced at once, so a power cut can lose them. That must not happen to a
    key record, because senders would then know a higher version of it than the server has.
    """
    connection.execute("PRAGMA synchronous = FULL")
    try:
        yield
    finally:
        connection.execute("PRAGMA synchronous = NORMAL")


@contextlib.contextmanager
def _transaction(connection: sqlite3.Connection) -> Iterator[None]:
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    except BaseException:
        # If a commit fails because the disk is full, SQLite may already have rolled it back.
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
