"""A service's Inbox in PostgreSQL. It skips the lookup for a first delivery, because writing the
Inbox's entry finds any duplicate.

Other receivers can't do that, because their application may use a message without a transaction.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import cached_property

from ciphermq.client.database.connection import OwnConnection
from ciphermq.client.database.guard import JoinedWrite
from ciphermq.client.database.operations import Operation
from ciphermq.client.inbox import postgres_tables as tables
from ciphermq.client.inbox.postgres_inbox import PostgresInbox
from ciphermq.client.receiving.acks import sightings_of
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.service.postgres.time_limits import TimeLimits


class ServiceInbox(PostgresInbox):
    """An Inbox that looks each message up only until a first entry has shown that the transactions'
    isolation level is not serialisable.
    """

    _has_claimed = False

    @cached_property
    def _time_limits(self) -> TimeLimits:
        return TimeLimits()

    @property
    def connection(self) -> OwnConnection:
        """The Inbox's own connection. The service counts attempts on it too, so that a failed call
        needs no further connection.
        """
        return self._own

    async def prune_in_steps(self, remember: float) -> AsyncIterator[int]:
        """See `ServiceDatabase.prune_inbox`. This takes no further connection."""
        remember_ms = int(remember * 1000)
        # First delete up to the previously stored cut-off, because a long-running snapshot may keep
        # the new cut-off from being used yet.
        async for count in self._deleting(remember_ms):
            yield count
        await self._own.run_async(tables.forget_before(self._now_ms(), remember_ms))
        # The caller pauses here, which lets statements that began before the new cut-off end.
        yield 0
        async for count in self._deleting(remember_ms):
            yield count

    async def _deleting(self, remember_ms: int) -> AsyncIterator[int]:
        count = tables.PRUNED_TOGETHER
        while count == tables.PRUNED_TOGETHER:
            count = await self._own.run_async(tables.forget(self._now_ms() - remember_ms))
            yield count

    def _joined_entry(
        self, work: tables.Work, seq: int, handler_timeout: float
    ) -> JoinedWrite | None:
        # The first `_claim` also checks the version of the tables, so it must not be skipped.
        if not (self._has_claimed and len(work) == 1):
            return None
        return tables.new_entry(*work[0], seq, handler_timeout)

    def _claim(
        self, work: tables.Work, seq: int = 0, handler_timeout: float = 0
    ) -> Operation[list[Bitmap]]:
        searches = any(origin.count == 1 for origin, _ in work)
        columns = self._time_limits.columns(handler_timeout) if handler_timeout else ""
        marks = yield from tables.mark(
            work, sightings_of(work), self._now_ms(), seq, searches, columns
        )
        if marks.last_value is not None:
            yield from self._time_limits.check(columns, marks.last_value, handler_timeout)
        self._has_claimed = True
        if marks.with_others is not None:
            self.trust_entries()
        # This connection has another isolation level, so the write could not search for other
        # entries. But `admit` may have skipped its lookup, so look up every batch now.
        elif searches and self._trusts_entries:
            marks = marks._replace(with_others={origin.batch_id for origin, _ in work})
        return (yield from tables.done_before(work, marks))
