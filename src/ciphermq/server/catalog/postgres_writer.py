"""Writes metadata to PostgreSQL in the background: in groups, in order, each once.

A group is taken from the pending rows and tried until it is committed. Its number is committed
with it, so that repeating a committed group does no harm. While the database is unavailable, the
other rows wait in `PendingMetadata`, which has a limit. The database may reject a row, for
example if a client's name has a character that it can't store. Such a row is found by halving its
group, then counted and left out.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import asyncpg
import msgspec

from ciphermq._common import limits
from ciphermq._common.telemetry import Counters, get_logger
from ciphermq.server.catalog import postgres_schema as schema
from ciphermq.server.catalog.pending import MessageRow, PendingMetadata, PendingRows
from ciphermq.server.catalog.postgres_pool import DATABASE_TIMEOUT, PostgresPool
from ciphermq.server.catalog.postgres_primary import FAILURES
from ciphermq.server.catalog.spool import SpoolFile
from ciphermq.v1.catalog import timestamp

DATABASE_ROWS: Final = 1000  # limit
"""Rows of metadata in one statement, which takes some milliseconds of the event loop's time."""

DATABASE_GRACE: Final = 10.0  # limit
"""How long a note about a 1.x message waits for the message's row, which is written a moment
later."""


_log = get_logger("catalog")

_PRUNE_ROWS: Final = 5_000
_WRITER_SIZE: Final = 16
_SAY_AGAIN: Final = 1000
"""How many rejected rows there are for each log line, since a malicious client can cause many."""

_UNFIT: Final = (
    asyncpg.DataError,
    asyncpg.IntegrityConstraintViolationError,
    asyncpg.ProgramLimitExceededError,
    ValueError,
    OverflowError,
)
"""Errors caused by a row itself. All others are the database's, and may be temporary."""


class MetadataWriter:
    """Writes the pending rows, in one task."""

    def __init__(
        self,
        pool: PostgresPool,
        pending: PendingMetadata,
        retention_ms: int,
        now_ms: Callable[[], int],
        waiting: SpoolFile | None = None,
        *,
        retention_clock: Callable[[], int],
    ) -> None:
        self.counters = Counters(
            "metadata_rows_written",
            "metadata_rows_failed",
            "metadata_rows_pruned",
            "database_losses",
        )
        self.away = ""
        """Why the database can't be written to; empty while it can."""
        self._pool = pool
        self._pending = pending
        self._retention_ms = retention_ms
        self._now_ms = now_ms
        self._retention_clock = retention_clock
        self._waiting = waiting
        self._name = secrets.token_bytes(_WRITER_SIZE)
        self._number = 0
        self._tried = False
        """Whether the first group of `_unwritten` has its number, and may be committed already."""
        self._unwritten: deque[PendingRows] = deque()
        self._early: list[MessageRow] = []
        self._writing = asyncio.Lock()
        self._stopping = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._next_prune = 0.0

    # --- start and stop -----------------------------------------------------------------------

    def start(self) -> None:
        """Start writing."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """Write everything that waits if the database accepts it; log what was lost otherwise."""
        task, self._task = self._task, None
        if task is None:
            return
        self._stopping.set()
        await task
        try:
            async with asyncio.timeout(DATABASE_TIMEOUT):
                await self.flush()
                async with self._pool.connection() as connection:
                    day_ms = int(limits.DAY * 1000)
                    before = self._retention_clock() - day_ms
                    await connection.execute(schema.LEAVE, self._name, before)
        except Exception as error:  # noqa: BLE001  (whatever the error is, the server is stopping)
            _log.error(
                "waiting metadata could not be written; messages are not affected",
                rows=len(self._pending),
                why=self._pool.explain(error),
            )

    async def _run(self) -> None:
        delay = limits.RECONNECT_BACKOFF_INITIAL
        while not self._stopping.is_set():
            try:
                await self.flush()
                await self._prune()
            except Exception:  # noqa: BLE001  (`flush` has logged it, and it is tried again)
                await self._pause(delay)
                delay = min(2 * delay, limits.RECONNECT_BACKOFF_MAX)
            else:
                delay = limits.RECONNECT_BACKOFF_INITIAL
                await self._pause(limits.METADATA_FLUSH)

    async def _pause(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()

    # --- writing ------------------------------------------------------------------------------

    async def flush(self) -> None:
        """Write everything that waits. If that fails, raise the error and keep the rows."""
        async with self._writing:
            early, self._early = self._early, []
            self._pending.put_back(early)
            if self._waiting is not None:
                self._waiting.turn()
                self._waiting.early(early)
            try:
                while self._take():
                    await self._write_group()
            except Exception as error:
                self._lost(error)
                raise
            self._found()
            if self._waiting is not None:
                self._waiting.early(self._early)
                self._waiting.turned()

    def _take(self) -> bool:
        """Take the next group if necessary; return whether there is one to write."""
        if not self._unwritten:
            news = self._pending.take(DATABASE_ROWS)
            if news.rows:
                self._unwritten.append(news)
        return bool(self._unwritten)

    async def _write_group(self) -> None:
        news = self._unwritten[0]
        if not self._tried:
            self._tried = True
            self._number += 1
        try:
            early = await self._transact(news)
        except _UNFIT as error:
            self._leave_group()
            self._unfit(news, error)
            return
        self._leave_group()
        self._early += early
        written = news.rows - len(early)
        self._pending.done(written)
        self.counters.add("metadata_rows_written", written)

    def _leave_group(self) -> None:
        self._unwritten.popleft()
        self._tried = False

    def _unfit(self, news: PendingRows, error: Exception) -> None:
        """Halve a group with a row that the database rejects, so that the others can be written."""
        if news.rows > 1:
            self._unwritten.extendleft(reversed(_halves(news)))
            return
        self._pending.done(1)
        self.counters.add("metadata_rows_failed")
        failed = self.counters["metadata_rows_failed"]
        if failed == 1 or failed % _SAY_AGAIN == 0:
            _log.error("a row of metadata can't be written", why=str(error), so_far=failed)

    async def _transact(self, news: PendingRows) -> list[MessageRow]:
        """Commit a group; return the rows whose message has no row yet."""
        batches = list(map(msgspec.structs.astuple, news.batches))
        named = [row for row in news.messages if row.message_id is not None]
        added = [_columns(row) for row in named if not row.again]
        missing = [_columns(row) for row in named if row.again]
        events = [row for row in news.messages if row.message_id is None]
        async with self._pool.connection() as connection, connection.transaction():
            values = (self._name, self._number, self._now_ms())
            if await connection.fetchval(schema.ADVANCE, *values):
                if batches:
                    await connection.execute(schema.MERGE_BATCHES, *zip(*batches, strict=True))
                if added:
                    await connection.execute(schema.ADD_MESSAGES, *zip(*added, strict=True))
                if missing:
                    await connection.execute(schema.ADD_MISSING, *zip(*missing, strict=True))
            # Repeating this does no harm, and shows which messages have no row yet.
            return await self._update(connection, events) if events else []

    async def _update(self, connection: Any, events: list[MessageRow]) -> list[MessageRow]:
        heads, tails = zip(*(schema.parts(row.internal_id) for row in events), strict=True)
        found = await connection.fetch(
            schema.UPDATE_MESSAGES,
            heads,
            tails,
            [timestamp(row.delivered_ms) for row in events],
            [timestamp(row.acked_ms) for row in events],
        )
        known = {(row[0], row[1]) for row in found}
        return [
            row
            for row, *name in zip(events, heads, tails, strict=True)
            if tuple(name) not in known and _may_come(row)
        ]

    async def _prune(self) -> None:
        now = time.monotonic()
        if now < self._next_prune:
            return
        before = self._retention_clock() - self._retention_ms
        pruned = 0
        try:
            async with self._pool.connection() as connection:
                said = await connection.execute(schema.PRUNE, before, _PRUNE_ROWS)
                pruned = int(said.rpartition(" ")[2])
        except FAILURES as error:
            _log.warning("old metadata can't be deleted", why=self._pool.explain(error))
        self.counters.add("metadata_rows_pruned", pruned)
        if pruned < _PRUNE_ROWS:
            self._next_prune = now + limits.METADATA_PRUNE

    # --- losing the database ------------------------------------------------------------------

    def _lost(self, error: Exception) -> None:
        if not self.away:
            self.counters.add("database_losses")
            _log.error(
                "metadata can't be written at the moment and waits; messages are not affected",
                where=self._pool.where,
                why=self._pool.explain(error),
            )
        self.away = self._pool.explain(error)

    def _found(self) -> None:
        if self.away:
            _log.info("metadata is written again", where=self._pool.where)
        self.away = ""


def _columns(row: MessageRow) -> tuple[str | None, ...]:
    """Return a message's row in the format of 1.x."""
    return (
        row.message_id,
        row.client,
        row.exchange,
        row.routing_key,
        timestamp(row.sent_ms),
        timestamp(row.delivered_ms),
        timestamp(row.acked_ms),
    )


def _may_come(row: MessageRow) -> bool:
    """Whether the message of an event may still be recorded."""
    now = time.monotonic()
    if row.missed_at is None:
        row.missed_at = now
    return now - row.missed_at < DATABASE_GRACE


def _halves(news: PendingRows) -> list[PendingRows]:
    batches, messages = len(news.batches) // 2, len(news.messages) // 2
    # With one row of each kind, separate them; otherwise halving would not end.
    batches = batches or (len(news.batches) if news.messages else 0)
    return [
        PendingRows(news.batches[:batches], news.messages[:messages]),
        PendingRows(news.batches[batches:], news.messages[messages:]),
    ]
