"""Tells the other servers which batches this server still handles after a consumer timeout.

When RabbitMQ's `consumer_timeout` closes a channel, this server *retains* the channel's batches:
its clients keep working on them (see `timeouts`). But RabbitMQ may redeliver such a batch to
another server before this server has even heard of the timeout. To keep the batch from being
handled twice, the servers follow these steps:

1. A server reports the queues in which it has held a delivery for a second or more. These queues
   are called *slow*. A timeout can only occur in a slow queue.
2. A server that gets a redelivery from a slow queue asks the servers that reported the queue
   whether they retain it.
3. Each server that is asked makes a round trip to its node on every channel of that queue, to learn
   of any timeout. It then reports the batches that it retains, and the batches that it has settled
   since.

Each report contains the server's whole state, and is repeated every second, so a lost report does
no harm. A server that stops reporting is forgotten. A failure here can duplicate messages, but
can't lose any.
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
from ciphermq.cluster.engine.nodes.connections import FAILURES, ClusterConnection
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.errors import Refused

_NOTICE: Final = "claims "
"""The prefix of the notices that carry a `_Report`."""
_REPORT_INTERVAL: Final = 1.0
"""Seconds between two of a server's reports to the other servers."""
_MAX_MISSED: Final = 5
"""How many of its periodic reports a server may miss in a row before the others consider it gone.
If a server crashes while its clients work on timed-out batches, the other servers hold back the
redeliveries of those batches for this many report intervals.
"""
_ANSWER_TIMEOUT: Final = 30.0
"""Seconds to wait for another server to say which batches it still handles. The timeout is for a
server that keeps sending reports, but can't receive our question.
"""
_MAX_DONE: Final = 50_000
"""How many settled batches are remembered, to recognise them when RabbitMQ redelivers them. They
take about 7 MB."""


class _Report(msgspec.Struct, frozen=True, omit_defaults=True):
    """A server's report on the batches that a consumer timeout may affect.

    Batches are identified by their `Origin.key`.
    """

    server: str
    slow: frozenset[str] = frozenset()
    kept: frozenset[str] = frozenset()
    done: tuple[str, ...] = ()
    """Batches that the reporting server's clients have settled, but whose acks may not have reached
    RabbitMQ because of a consumer timeout. RabbitMQ may redeliver them. A report has only the
    batches that the server has recorded since its last report.
    """
    question: int = 0
    """The sequence number of the latest question that the reporting server has asked the others.
    See `ServerClaims.ask`.
    """
    about: frozenset[str] = frozenset()
    """The queues about which the reporting server is still waiting for the other servers' answers.
    """
    answered: dict[str, int] = {}
    """For each other server, the number of the latest question from that server which this report
    answers. A server asks such questions to learn which batches the others are still handling.
    """


@dataclass
class _OtherServer:
    report: _Report
    missed: int = 0
    asked: int = 0
    answered: int = 0


class Claimant(Protocol):
    """The interface through which `ServerClaims` learns about this server's own deliveries."""

    def tick(self) -> None:
        """Note the queues in which a delivery has stayed unacked for a long time.

        This is called once in each report interval.
        """

    def claims(self) -> tuple[frozenset[str], frozenset[str]]:
        """Return the two sets that this server reports to the other servers.

        The first has the queues in which a delivery has stayed unacked for a long time. The second
        has the batches that clients here are still working on after RabbitMQ's consumer timeout.
        """

    async def catch_up(self, queues: Collection[str]) -> None:
        """Wait until this server knows of every consumer timeout so far in these queues."""

    def review(self) -> None:
        """Check whether any held-back redelivery can now be acked, or passed to a client.

        A redelivery is held back while another server reports that its client is still working on
        the batch. This is called whenever the other servers' reports may have changed.
        """


class ServerClaims:
    """Exchanges reports with the other servers, so that no batch is handled twice.

    A report says which batches a server's clients are still working on, or have settled, after
    RabbitMQ's consumer timeout.
    """

    def __init__(self, here: Claimant, tasks: EngineTasks) -> None:
        self._here = here
        self._tasks = tasks
        self._name = secrets.token_hex(8)
        self._others: dict[str, _OtherServer] = {}
        self._done: dict[str, None] = {}
        self._unreported: list[str] = []
        self._question = 0
        self._open: dict[int, tuple[str, asyncio.Event]] = {}
        """The questions that this server has asked the others and that are still unanswered, by
        number. Each has the queue that it is about, and an event that is set when the answers are
        complete.
        """
        self._due = asyncio.Event()
        self._sending = asyncio.Lock()
        self._reporting = False
        """Whether this server's last report to the others named any queue. If so, one more report
        must be sent even if it is empty, so that the other servers forget those queues.
        """
        self._destination: tuple[ClusterConnection, str] | None = None
        self._channel: Channel | None = None

    def start(self, connection: ClusterConnection, exchange: str) -> None:
        """Start publishing reports to `exchange`, to which all servers listen."""
        self._destination = connection, exchange
        self._tasks.start(restarting(self._tick))
        self._tasks.start(restarting(self._report_when_due))

    # --- what is known ------------------------------------------------------------------------

    def __bool__(self) -> bool:
        """Return whether a redelivered batch has to be checked against the servers' reports.

        That is the case if another server is sending reports, or if we remember any batch that was
        settled but may be redelivered.
        """
        return bool(self._others or self._done)

    def is_done(self, key: str) -> bool:
        """Return whether any server has settled a batch that RabbitMQ may redeliver."""
        return key in self._done

    def is_kept(self, key: str) -> bool:
        """Return whether another server's client is still working on this batch."""
        return any(key in each.report.kept for each in self._others.values())

    def is_slow(self, queue: str) -> bool:
        """Return whether another server may have hit RabbitMQ's consumer timeout in `queue`.

        That is possible if the server has reported a long-unacked delivery from the queue.
        """
        return any(queue in each.report.slow for each in self._others.values())

    async def ask(self, queue: str) -> None:
        """Ask the other servers about their consumer timeouts in `queue`, and await the answers."""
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
        """Record batches that clients have settled, but that RabbitMQ may redeliver anyway.

        The other servers are told too, so that all of them drop those redeliveries.
        """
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
        """Handle another server's report. Ignore other notices."""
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
            # Forget the servers that have stopped reporting. Measure their silence in runs of this
            # loop rather than in seconds: if our event loop was stalled, their reports are merely
            # waiting to be read.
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
        """Send a report if there is anything to say, unless RabbitMQ is blocking publishes."""
        async with self._sending:
            if self._destination is None or not (self._reporting or self._has_news()):
                return
            connection, exchange = self._destination
            if connection.blocked():
                return
            with suppress(Refused, *FAILURES):  # the next interval tries again
                # Send reports on a channel without confirms. A confirm would wait for the node of
                # every server, and `ConfirmedPublisher` would take that delay for a failure of its
                # own node.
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
