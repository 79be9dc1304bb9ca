"""Reports to the other servers which batches this one retains after RabbitMQ's `consumer_timeout`.

RabbitMQ may deliver such a batch to another server before this one has heard of the timeout. So:

1. A server reports the queues in which it has held a delivery for a second or more: they are
   *slow*. Only there can a timeout come.
2. A server that gets a redelivery from a slow queue asks the servers that reported the queue.
3. Each server that is asked makes a round trip to its node on every channel of that queue, to learn
   of any timeout. Then it reports the batches that it retains, and those settled since.

Each report contains the server's whole state, and is repeated every second, so a lost one does no
harm. A server that stops reporting is forgotten. A failure here can duplicate messages, but loses
none.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec
from aiormq import Channel

from ciphermq._common.background import restarting
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.cluster.engine.connections import FAILURES, ClusterConnection
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.errors import Refused

_NOTICE: Final = "claims "
"""Begins a report among the servers' notices. Older servers ignore it."""
_REPORT_INTERVAL: Final = 1.0
"""Seconds between two reports."""
_MAX_MISSED: Final = 5
"""Intervals without a report after which a server counts as gone. After a crash, the batches of its
slow queues wait for so long."""
_ANSWER_TIMEOUT: Final = 30.0
"""Seconds to wait for a server that reports and does not answer: it may get no notices."""
_MAX_DONE: Final = 50_000
"""Settled batches that are remembered until RabbitMQ delivers them again, in some 7 MB."""


class _Report(msgspec.Struct, frozen=True, omit_defaults=True):
    """A server's report to the others. Batches are named by their `Origin.key`."""

    server: str
    slow: frozenset[str] = frozenset()
    kept: frozenset[str] = frozenset()
    done: tuple[str, ...] = ()
    """The batches settled since the last report."""
    question: int = 0
    """The number of its latest question."""
    about: frozenset[str] = frozenset()
    """The queues of all its open questions."""
    answered: dict[str, int] = {}
    """The latest question of each other server that this report answers."""


@dataclass
class _OtherServer:
    report: _Report
    missed: int = 0
    asked: int = 0
    answered: int = 0


class Claimant(Protocol):
    """This server's deliveries, as its reports need them."""

    def tick(self) -> None:
        """Note which queues are slow. This is called once in each interval."""

    def claims(self) -> tuple[frozenset[str], frozenset[str]]:
        """Return the slow queues, and the batches that are retained."""

    async def catch_up(self, queues: Collection[str]) -> None:
        """Return once every timeout so far in these queues is known."""

    def review(self) -> None:
        """Act on what `ServerClaims` knows now."""


class ServerClaims:
    """Sends this server's reports, and knows those of the others."""

    def __init__(self, here: Claimant, tasks: EngineTasks) -> None:
        self._here = here
        self._tasks = tasks
        self._name = secrets.token_hex(8)
        self._others: dict[str, _OtherServer] = {}
        self._done: dict[str, None] = {}
        self._unreported: list[str] = []
        self._question = 0
        self._open: dict[int, tuple[str, asyncio.Event]] = {}
        """This server's questions by number: the queue, and an event set when all have answered."""
        self._due = asyncio.Event()
        self._sending = asyncio.Lock()
        self._reporting = False
        """Whether the last report sent to the other servers was non-empty."""
        self._destination: tuple[ClusterConnection, str] | None = None
        self._channel: Channel | None = None

    def start(self, connection: ClusterConnection, exchange: str) -> None:
        """Begin to report to the exchange of the servers' notices."""
        self._destination = connection, exchange
        self._tasks.start(restarting(self._tick))
        self._tasks.start(restarting(self._report_when_due))

    # --- what is known ------------------------------------------------------------------------

    def __bool__(self) -> bool:
        """Whether anything is known of any batch or queue."""
        return bool(self._others or self._done)

    def is_done(self, key: str) -> bool:
        """Whether a batch was settled at any server."""
        return key in self._done

    def is_kept(self, key: str) -> bool:
        """Whether another server keeps a batch."""
        return any(key in each.report.kept for each in self._others.values())

    def is_slow(self, queue: str) -> bool:
        """Whether another server may have had a timeout in a queue."""
        return any(queue in each.report.slow for each in self._others.values())

    async def ask(self, queue: str) -> None:
        """Return when the other servers have reported all their timeouts in a queue until now."""
        if not self.is_slow(queue):
            return
        number = self._question = self._question + 1
        answered = asyncio.Event()
        self._open[number] = queue, answered
        self._due.set()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_TIMEOUT):
                    await answered.wait()
        finally:
            del self._open[number]

    def settled(self, keys: Collection[str]) -> None:
        """Note that batches are settled, though RabbitMQ will deliver them again."""
        self._remember(keys)
        self._unreported += keys
        del self._unreported[:-_MAX_DONE]
        self._due.set()

    def _remember(self, done: Collection[str]) -> None:
        self._done.update(dict.fromkeys(done))
        while len(self._done) > _MAX_DONE:
            del self._done[next(iter(self._done))]

    # --- the others' reports ------------------------------------------------------------------

    def hear(self, notice: str) -> None:
        """Take any notice of a server."""
        if not notice.startswith(_NOTICE):
            return
        try:
            report = msgspec.json.decode(notice.removeprefix(_NOTICE), type=_Report)
        except UNDECODABLE:
            return
        if report.server == self._name:
            return
        self._remember(report.done)
        other = self._others.setdefault(report.server, _OtherServer(report))
        other.report, other.missed = report, 0
        if not (report.slow or report.about):
            del self._others[report.server]
        elif report.about and report.question > other.asked:
            other.asked = report.question
            self._tasks.start(self._answer(other, report))
        self._changed()

    async def _answer(self, other: _OtherServer, report: _Report) -> None:
        await self._here.catch_up(report.about)
        other.answered = max(other.answered, report.question)
        self._due.set()

    def _changed(self) -> None:
        reports = [each.report for each in self._others.values()]
        for number, (queue, answered) in self._open.items():
            slow = (each for each in reports if queue in each.slow)
            if all(each.answered.get(self._name, 0) >= number for each in slow):
                answered.set()
        self._here.review()

    # --- this server's reports ----------------------------------------------------------------

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(_REPORT_INTERVAL)
            self._here.tick()
            # Intervals are counted, not seconds: if this server was stalled, reports wait for it.
            for name, other in list(self._others.items()):
                other.missed += 1
                if other.missed > _MAX_MISSED:
                    del self._others[name]
            self._changed()
            self._due.set()

    async def _report_when_due(self) -> None:
        while True:
            await self._due.wait()
            self._due.clear()
            await self.report()

    async def report(self) -> None:
        """Send a report, if there is anything to say and RabbitMQ takes it."""
        async with self._sending:
            if self._destination is None or not (self._reporting or self._has_news()):
                return
            connection, exchange = self._destination
            if connection.blocked():
                return
            with suppress(Refused, *FAILURES):  # the next interval tries again
                # Without confirms: a confirm waits for the node of each server, and the publisher
                # would take that for a fault of its own node.
                if self._channel is None or self._channel.is_closed:
                    self._channel = await connection.channel()
                report = self._present_report()
                body = _NOTICE.encode() + msgspec.json.encode(report)
                await self._channel.basic_publish(body, exchange=exchange)
                del self._unreported[: len(report.done)]
                self._reporting = bool(report.slow or report.about)

    def _has_news(self) -> bool:
        return bool(self._open or self._unreported or self._here.claims()[0])

    def _present_report(self) -> _Report:
        slow, kept = self._here.claims()
        return _Report(
            server=self._name,
            slow=slow,
            kept=kept,
            done=tuple(self._unreported),
            question=self._question,
            about=frozenset(queue for queue, _ in self._open.values()),
            answered={name: each.answered for name, each in self._others.items() if each.answered},
        )
