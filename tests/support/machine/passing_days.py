"""Days that pass at once, for a real broker and its clients in this process."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest

from ciphermq import connect
from ciphermq._common import clock
from ciphermq.crypto.pki.dates import DAY_MS
from support.queues.broker import Broker
from support.waiting import TIMEOUT

HOUR = 1 / 24


class Calendar:
    """The time of this process and its broker. It begins at noon on a period's first day, so that
    no test depends on today's date. TLS keeps the real time."""

    def __init__(self, patch: pytest.MonkeyPatch, broker: Broker) -> None:
        self._broker = broker
        self._passed_ms = 0
        self._client_ms = 0
        self._broker_ms = 0
        source = SimpleNamespace(**vars(time))
        source.time_ns = lambda: time.time_ns() + (self._passed_ms + self._client_ms) * 10**6
        source.time = lambda: source.time_ns() / 10**9
        source.clock_gettime_ns = lambda its: time.clock_gettime_ns(its) + self._passed_ms * 10**6
        patch.setattr(clock, "source", source)
        self.first_day = (self.today // 7 + 1) * 7
        self.go_to(0)

    @property
    def today(self) -> int:
        """By the clients' clock."""
        return clock.now_ms() // DAY_MS

    def go_to(self, day: float) -> None:
        """Let time pass until that many days after the beginning."""
        wanted_ms = (self.first_day + day + 0.5) * DAY_MS
        self.wait((wanted_ms - clock.now_ms() + self._client_ms) / DAY_MS)

    def wait(self, days: float) -> None:
        """Let time pass, as for machines that are suspended."""
        self._passed_ms += round(days * DAY_MS)
        self._broker.clock_ahead_ms = self._passed_ms + self._broker_ms

    def set_clocks(self, *, clients: float = 0, broker: float = 0) -> None:
        """Make the times of day wrong by so many days."""
        self._client_ms, self._broker_ms = round(clients * DAY_MS), round(broker * DAY_MS)
        self.wait(0)

    async def run(self, *paths: Path, receives: bool = True) -> None:
        """Connect each identity twice, an hour apart: that is all that deleting takes."""
        await self.visit(paths, receives=receives)
        self.wait(HOUR)
        await self.visit(paths, receives=receives)

    async def visit(self, paths: Iterable[Path], *, receives: bool = True) -> None:
        """Connect each identity once."""
        for path in paths:
            async with connect(self._broker.url, identity=path, close_timeout=TIMEOUT) as client:
                if receives:
                    await client.register_key()


@pytest.fixture
def calendar(monkeypatch: pytest.MonkeyPatch, broker: Broker) -> Calendar:
    """See `Calendar`."""
    return Calendar(monkeypatch, broker)
