"""The active relay's care of watched rows, for whose receipts nobody waits: see `watched_rows`."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox import watched_rows
from ciphermq.client.outbox.relay import receipt_expiry
from ciphermq.client.outbox.relay.relay_parts import RelayParts
from ciphermq.client.outbox.relay.relay_receipts import ReceiptTracker
from ciphermq.client.outbox.resending import Receipts, ResendSchedule
from ciphermq.client.outbox.sqlite.sqlite_store import BULK_PAUSE
from ciphermq.client.outbox.watched_rows import WatchedEntry, WatchedTotals
from ciphermq.client.sending.sealing import Route
from ciphermq.database.operations import Operation
from ciphermq.errors import CipherMQError
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import frames

WATCHED_SILENCE: Final = 600.0  # limit
"""After how long without a receipt the relay of an Outbox without explicit `receipts` warns of a
silent receiver. It repeats the warning every hour.
"""

_REPEAT_AFTER: Final = 3600.0
_SWEEP_INTERVAL: Final = 60.0
_NO_STORE: Final = "unknown"

_log = get_logger("client")


class ReceiptWatch:
    """Resends watched rows after a broker's loss, and reports those that get no receipt."""

    def __init__(self, parts: RelayParts, tracker: ReceiptTracker) -> None:
        self._parts = parts
        self._tables = parts.tables
        self._context = parts.client.context
        self._tracker = tracker
        self._loop = asyncio.get_running_loop()
        self._losses = ResendSchedule(parts.policy or Receipts(), self._loop.time())
        self._store = _NO_STORE
        self._checked_store = ""
        """The store id with which `resend_lost` has last compared the entries."""
        self._prepared: set[str] = set()
        self._sweep_at = 0.0
        self.is_sweeping = False
        """Whether the last `sweep` may have left entries for the next one."""
        self._warned_at: dict[int, float] = {}

    def store_id(self) -> str:
        """Return the store id of the broker that is connected, or was when we last looked."""
        if (connection := self._context.connection.current) is not None:
            self._store = connection.hello.store_id.encode().hex() or self._store
        return self._store

    async def prepare(self, route: Route) -> None:
        """Let a route's receivers return receipts, and warn if an access rule forbids that.

        A failure holds up no message. The tracker logs it, and keeps trying in the background.
        """
        names = [name for name in route.to if name not in self._prepared]
        must_limit = not self._prepared and self._parts.policy is None
        self._prepared.update(names)
        with suppress(CipherMQError):
            for name in names:
                await self._tracker.prepare()
                if ids.group_owner(name) is None:  # a group's members log their own refusals
                    await self._check_access(name)
            if must_limit:
                await receipt_expiry.limit_receipts(self._parts.client, self._tracker.queue)

    async def _check_access(self, receiver: str) -> None:
        queue = f"queue:{self._tracker.queue}"
        answer = await self._context.request(
            frames.CheckAccess, again=True, client=receiver, action="publish", object=queue
        )
        if isinstance(answer, dict) and not answer.get("allowed"):
            _log.warning(
                "no access rule lets a receiver return receipts, so a broker's loss of data would "
                "repeat the messages that it has handled: add the rule to the broker",
                receiver=receiver,
                rule=answer.get("rule"),
            )

    async def finish(self) -> None:
        """Delete the queue of receipts if it has no further use, since this may be the last run."""
        is_connected = self._context.connection.current is not None
        if self._parts.policy is not None or not (is_connected and self._tables.reader.has_watched):
            return
        if not await self._read(receipt_expiry.may_get_receipts()):
            await self._tracker.close()
            await receipt_expiry.delete_own_queue(self._parts.client, self._tracker.queue)

    # --- a broker's loss --------------------------------------------------------------------------

    @property
    def owes_lost_rows(self) -> bool:
        """Whether the broker that was last connected may have lost watched rows, which
        `resend_lost` has yet to put back.

        If the broker loses its data repeatedly, `resend_lost` waits for a back-off first: see
        `ResendSchedule.accepts_loss`.
        """
        is_new = self.store_id() not in (_NO_STORE, self._checked_store)
        return is_new and self._tables.reader.has_watched

    @property
    def must_compare_store(self) -> bool:
        """Whether the connected broker may have lost watched rows."""
        return self._context.connection.current is not None and self.owes_lost_rows

    async def resend_lost(self) -> bool:
        """Put back the rows that a broker with another store has confirmed. Return True if any."""
        store, routes, count = self.store_id(), self._tables.routes, 0
        while entries := await self._read(watched_rows.lost(store)):
            if count:
                await asyncio.sleep(BULK_PAUSE)  # let the application take the write lock
            elif not self._losses.accepts_loss(self._loop.time()):
                return False
            await self._write(watched_rows.send_again(entries, routes, now_ms()))
            count += sum(entry.owed(routes).bit_count() for entry in entries)
        self._checked_store = store
        if count:
            _log.warning("resending the messages that the broker has lost", messages=count)
        return bool(count)

    # --- receipts that don't come -----------------------------------------------------------------

    @property
    def is_sweep_due(self) -> bool:
        """Whether it is time for `sweep`, which must not miss a receipt that has long been sent."""
        if self._context.connection.current is None:
            return False  # the broker may be down because it has lost the oldest rows
        is_due = self._tables.reader.has_watched and self._loop.time() >= self._sweep_at
        return is_due and self._tracker.has_read_backlog and not self.must_compare_store

    async def sweep(self) -> None:
        """Forget the entries that are obsolete or exceed a limit, and warn of silent receivers."""
        self.is_sweeping, self._sweep_at = False, self._loop.time() + _SWEEP_INTERVAL
        if not (at_ms := self._parts.client.confirmed_now_ms()):
            return
        ended = await self._read(watched_rows.obsolete(at_ms))
        if ended:
            await self._write(watched_rows.forget(ended))
        for totals in await self._read(watched_rows.read_totals()):
            self._warn_if_silent(totals, at_ms)
            if totals.is_over_limit(at_ms):
                ended += await self._forget_oldest(totals, at_ms)
        if len(ended) >= watched_rows.PAGE:
            self.is_sweeping, self._sweep_at = True, self._loop.time() + BULK_PAUSE
            self._loop.call_at(self._sweep_at, self._parts.wake)

    async def _forget_oldest(self, totals: WatchedTotals, at_ms: int) -> list[WatchedEntry]:
        entries = await self._read(watched_rows.over_limit(totals, at_ms))
        await self._write(watched_rows.forget(entries))
        if count := sum(entry.unanswered(self._tables.routes).bit_count() for entry in entries):
            _log.warning(
                "the Outbox forgets confirmed messages whose receipts have not come, so only the "
                "broker has them now. An Outbox with `receipts=True` would keep them",
                receivers=self._receivers(totals.route),
                messages=count,
            )
        return entries

    def _warn_if_silent(self, totals: WatchedTotals, at_ms: int) -> None:
        now, names = self._loop.time(), self._receivers(totals.route)
        heard_at = self._tracker.quiet.heard_at
        silent = [it for it in names if now - heard_at.get(it, -math.inf) >= WATCHED_SILENCE]
        waited = (at_ms - totals.oldest_ms) / 1000
        is_news = now - self._warned_at.get(totals.route, -math.inf) >= _REPEAT_AFTER
        if silent and waited >= WATCHED_SILENCE and is_news:
            self._warned_at[totals.route] = now
            _log.warning(
                "a receiver has not reported its messages as done: check that it runs, is up to "
                "date, and has no dead letters. They are resent only if the broker loses its data",
                receivers=silent,
                seconds=round(waited),
            )

    def _receivers(self, number: int) -> list[str]:
        route = self._tables.routes.get(number)
        return [] if route is None else list(route.to)

    async def _read[T](self, operation: Operation[T]) -> T:
        return await self._parts.in_thread(self._tables.database.read, operation)

    async def _write(self, operation: Operation[None]) -> None:
        await self._parts.in_thread(self._tables.database.write, operation)
