"""A relay's health and metrics.

The Outbox's messages are counted only on request, and on a separate connection, so sending never
waits for a count.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Protocol

from ciphermq._common import clock
from ciphermq._common.clock import now_ms
from ciphermq._common.process import threads
from ciphermq.client.outbox.status import OutboxStatus, read_status
from ciphermq.client.outbox.store import OutboxStore
from ciphermq.errors import StoreError
from ciphermq.http.metrics import Family, Values, render
from ciphermq.http.probes import serving_probes

PREFIX: Final = "ciphermq_outbox_"
FAMILIES: Final = (
    Family("relay_ready", "gauge", "1 when /health/ready says so, 0 otherwise"),
    Family("relay_active", "gauge", "1 for the relay that sends, 0 for a standby"),
    Family("confirmed_messages", "counter", "Messages that the broker has confirmed to this relay"),
    Family("ignored_receipts", "counter", "Receipts that were not valid"),
    Family("waiting_messages", "gauge", "Messages that are not sent or not confirmed"),
    Family("owed_receipts", "gauge", "Messages that were sent and have no receipt"),
    Family("failed_messages", "gauge", "Messages that the relay has stopped sending", ("code",)),
    Family("left_out_messages", "gauge", "Messages that a revoked reader has missed", ("reader",)),
    Family("oldest_age_seconds", "gauge", "Age of the first message that is waiting, held or owed"),
    Family("stalled_seconds", "gauge", "Time without a confirm from the broker, or 0 if short"),
    Family("held_messages", "gauge", "Messages that wait for an earlier one of their key"),
    Family("oldest_held_age_seconds", "gauge", "Age of the first message that is held"),
    Family("rejected_messages", "gauge", "Rejected messages whose payloads are kept"),
)

_COUNT_INTERVAL: Final = 1.0
"""Requests within this many seconds share one count of the messages. The endpoint needs no login,
so anybody could otherwise overload the database through it.
"""
_COUNT_TIMEOUT: Final = 3.0

_REJECTED_PER_SECOND: Final = 5
"""How many rejected messages the metrics may read per second, on average. Counting one takes
several look-ups, and they are kept until they are done or cancelled. So the more there are, the
longer their count is reused.
"""
_LONGEST_REUSE: Final = 300.0
"""The most seconds for which the count of rejected messages is reused, so that the metric soon
shows when an operator has dealt with them.
"""


class MonitoredRelay(Protocol):
    """What the monitor reads of a `Relay`."""

    confirmed: int

    @property
    def active(self) -> bool: ...

    @property
    def ignored_receipts(self) -> int: ...

    def _why_not_ready(self) -> str | None: ...

    def _quiet_time(self, receiver: str) -> float: ...


class RelayMonitor:
    """Answers health checks and metrics requests for one Outbox and its relay."""

    def __init__(self, outbox: OutboxStore[Any]) -> None:
        self.relay: MonitoredRelay | None = None
        """The relay, or None until the broker is connected for the first time."""
        self._database = outbox.relay_database(standby=True)
        self._opened = False
        self._thread = threads.Threads(1, "ciphermq outbox metrics")
        self._count: asyncio.Future[OutboxStatus | None] | None = None
        self._count_at = 0.0
        self._rejected = 0
        self._recount_rejected_at = -math.inf

    def why_not_ready(self) -> str | None:
        """Return why the relay is not ready, or None if it reaches its database and its broker.

        A standby relay can be ready too.
        """
        if self.relay is None:
            return "the broker is not connected"
        return self.relay._why_not_ready()  # noqa: SLF001

    async def metrics(self) -> bytes:
        """Render the metrics page, without the Outbox's counts if the database doesn't answer."""
        relay = self.relay
        values: dict[str, Values] = {
            "relay_ready": [((), self.why_not_ready() is None)],
            "relay_active": [((), relay.active if relay else 0)],
            "confirmed_messages": [((), relay.confirmed if relay else 0)],
            "ignored_receipts": [((), relay.ignored_receipts if relay else 0)],
        }
        if (status := await self._status()) is not None:
            failed = {"no-receipt": 0} | status.failed_by_code
            values["waiting_messages"] = [((), status.waiting)]
            values["owed_receipts"] = [((), status.owed)]
            values["failed_messages"] = [((code,), count) for code, count in failed.items()]
            values["left_out_messages"] = [((name,), n) for name, n in status.left_out.items()]
            values["oldest_age_seconds"] = [((), status.oldest_age)]
            values["stalled_seconds"] = [((), status.stalled_for)]
            values["held_messages"] = [((), status.held)]
            values["oldest_held_age_seconds"] = [((), status.oldest_held_age)]
            values["rejected_messages"] = [((), status.rejected)]
        return render(PREFIX, FAMILIES, values)

    async def close(self) -> None:
        """Disconnect from the database."""
        await asyncio.get_running_loop().run_in_executor(self._thread, self._database.close)
        self._thread.shutdown(wait=False)

    async def _status(self) -> OutboxStatus | None:
        loop = asyncio.get_running_loop()
        if self._count is None or (self._count.done() and loop.time() >= self._count_at):
            self._count = loop.run_in_executor(self._thread, self._read)
            self._count_at = loop.time() + _COUNT_INTERVAL
        done, _ = await asyncio.wait((self._count,), timeout=_COUNT_TIMEOUT)
        return done.pop().result() if done else None

    def _read(self) -> OutboxStatus | None:
        with suppress(StoreError):  # the relay logs the database's errors
            if not self._opened:
                self._database.open()
                self._opened = True
            now = clock.source.monotonic()
            if now < self._recount_rejected_at:
                return self._database.read(read_status(now_ms(), self._rejected))
            status = self._database.read(read_status(now_ms()))
            self._rejected = status.rejected
            reuse = min(status.rejected / _REJECTED_PER_SECOND, _LONGEST_REUSE)
            self._recount_rejected_at = now + reuse
            return status
        return None


@asynccontextmanager
async def monitoring(outbox: OutboxStore[Any], address: str) -> AsyncIterator[RelayMonitor]:
    """Serve health and metrics at ``HOST:PORT`` while the block runs."""
    monitor = RelayMonitor(outbox)
    try:
        async with serving_probes(address, monitor.why_not_ready, monitor.metrics):
            yield monitor
    finally:
        await monitor.close()
