"""The age of what waits in RabbitMQ: right at every server, and without touching a message."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine, declarations
from ciphermq.cluster.engine.monitoring import backlog
from ciphermq.cluster.engine.monitoring.backlog import Backlog
from ciphermq.cluster.engine.peers.notices import EVERYTHING
from ciphermq.protocol.topology import QueueSpec
from cluster.helpers.rabbitmq_kit import options
from support.queues.engine_kit import SetClocks, batch, fetch_soon, publish_at_last
from support.rabbit.rabbitmq import Vhost
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

HOUR = 3_600_000


class ObservedQueue:
    """One server's `Backlog`, whose clock the counts set."""

    def __init__(self, *counts: tuple[int, int]) -> None:
        self.now_ms = 0
        self.backlog = Backlog(lambda: self.now_ms)
        for second, batches in counts:
            self.now_ms = second * 1000
            self.backlog.counted("q", batches)

    @property
    def since(self) -> int:
        return self.backlog.since_ms("q") // 1000

    def tell(self, other: ObservedQueue) -> None:
        for notice in self.backlog.notices():
            other.backlog.on_notice(notice)


@pytest.mark.parametrize(
    ("counts", "since"),
    [
        pytest.param([(5, 0), (10, 0)], 0, id="empty"),
        pytest.param([(5, 0), (10, 0), (15, 1), (900, 7)], 10, id="last seen empty"),
        pytest.param([(5, 3), (900, 3)], 5, id="there at the start"),
        pytest.param([(5, 3), (900, 0), (901, 0), (905, 3)], 5, id="a slow leader says 0"),
        pytest.param([(5, 3), (900, 0), (905, 0), (910, 3)], 905, id="drained"),
    ],
)
def test_a_backlogs_age_is_derived_from_counts_alone(
    counts: list[tuple[int, int]], since: int
) -> None:
    assert ObservedQueue(*counts).since == since


def test_a_new_queue_counts_from_its_declaration_and_not_from_its_first_count() -> None:
    queue = ObservedQueue()
    for second in (5, 10):
        queue.now_ms = second * 1000
        queue.backlog.listed(["old"])
    queue.now_ms = 60_000
    for name in ("old", "q"):
        queue.backlog.counted(name, 1)
    assert (queue.since, queue.backlog.since_ms("old")) == (10, 60_000)


def test_a_server_that_starts_or_reconnects_learns_the_age() -> None:
    old, new = ObservedQueue((5, 0), (10, 0), (900, 1)), ObservedQueue((900, 1))
    new.tell(old)
    old.tell(new)
    assert (old.since, new.since) == (10, 10)
    new.tell(old)
    assert old.backlog.notices() == new.backlog.notices() == [], "nothing changes, nothing is sent"
    old.backlog.emptied("q")
    old.backlog.notices()  # lost
    new.backlog.on_notice(EVERYTHING)
    new.tell(old)
    old.tell(new)
    assert new.since == 900


def test_bad_notices_hide_no_backlog() -> None:
    queue = ObservedQueue((5, 0), (10, 0), (900, 1))
    for notice in ("backlog ", "backlog [1]", 'backlog {"q": "x"}', 'backlog {"q": -1}', "queue q"):
        queue.backlog.on_notice(notice)
    assert queue.since == 10
    queue.backlog.on_notice(f'backlog {{"q": {10**15}}}')
    assert queue.since == 900


@pytest.fixture
def clocks() -> SetClocks:
    return SetClocks()


@pytest.fixture
async def servers(
    vhost: Vhost, topology: PostgresTopology, clocks: SetClocks, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[list[RabbitEngine]]:
    monkeypatch.setattr(backlog, "_SHARE_INTERVAL", 0.05)
    monkeypatch.setattr(declarations, "_COUNT_INTERVAL", 0.3)
    engines = [RabbitEngine(options(vhost), topology, clock=clocks.broker) for _ in range(2)]
    for engine in engines:
        await engine.start()
    await engines[0].declare_queue(QueueSpec("q"))
    yield engines
    for engine in engines:
        await engine.stop()


async def all_report(servers: list[RabbitEngine], holds: Callable[[int, int], bool]) -> None:
    """Wait until the ready messages and the age in whole hours are right at every server."""
    deadline = asyncio.get_running_loop().time() + TIMEOUT
    while True:
        now_ms = servers[0].clock.time_of_day()
        found = [
            (info.messages_ready, (now_ms - (info.oldest_ms or now_ms)) // HOUR)
            for engine in servers
            if (info := engine.queue("q")) is not None
        ]
        if len(found) == len(servers) and all(holds(*each) for each in found):
            return
        assert asyncio.get_running_loop().time() < deadline, found
        await asyncio.sleep(0.05)


async def test_the_age_follows_a_slow_receiver_at_another_server(
    servers: list[RabbitEngine], clocks: SetClocks
) -> None:
    here = servers[0]
    sent = []
    for batches in (1, 2):
        for _ in range(batches):
            sent.append(batch())
            await publish_at_last(here, sent[-1])
        await all_report(servers, lambda ready, _: ready == len(sent))
        clocks.passed_ms += HOUR
    await all_report(servers, lambda *found: found == (3, 2))
    for request in sent[:2]:
        delivery = await fetch_soon(here, "q")
        assert (delivery.batch_id, delivery.redelivered) == (request.header.batch_id, False)
    await all_report(servers, lambda *found: found == (1, 1))

    await here.purge("q")
    await publish_at_last(here, batch())
    await all_report(servers, lambda *found: found == (1, 0))


async def test_what_has_expired_no_longer_counts(
    servers: list[RabbitEngine], clocks: SetClocks
) -> None:
    here = servers[0]
    await publish_at_last(here, batch())
    await all_report(servers, lambda ready, _: ready == 1)
    clocks.passed_ms += HOUR
    # RabbitMQ lets a message expire only at the head of its queue, so the queue is never empty.
    await publish_at_last(here, batch(expires_ms=here.clock.time_of_day() + 500))
    await publish_at_last(here, batch())
    await all_report(servers, lambda *found: found == (3, 1))
    await fetch_soon(here, "q")
    await all_report(servers, lambda *found: found == (1, 0))
