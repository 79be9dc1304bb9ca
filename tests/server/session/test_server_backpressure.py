"""Backpressure from a slow disk, and from clients that don't read."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from ciphermq.protocol.cmq2.frames import (
    Consume,
    Declare,
    List,
)
from ciphermq.server.backpressure import Backpressure, ReadPause
from ciphermq.server.sessions.session import Session
from ciphermq.transport.options import LinkOptions
from support.queues.server_rig import Rig, batch
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


class SlowDisk:
    """As much of an engine as `Backpressure` sees."""

    def __init__(self) -> None:
        self.pending_bytes = 0
        self.low_water: list[Callable[[], None]] = []

    def on_low_water(self, callback: Callable[[], None]) -> None:
        self.low_water.append(callback)


def test_publishers_are_paused_until_the_low_water_mark() -> None:
    disk, calls = SlowDisk(), []
    flow = Backpressure(disk, high_water=100)  # type: ignore[arg-type]
    first = ReadPause(lambda: calls.append("stop 1"), lambda: calls.append("go 1"))
    second = ReadPause(lambda: calls.append("stop 2"), lambda: calls.append("go 2"))
    disk.pending_bytes = 100
    flow.check(first)
    assert calls == []
    disk.pending_bytes = 101
    flow.check(first)
    flow.check(first)
    flow.check(second)
    assert calls == ["stop 1", "stop 2"]
    assert len(disk.low_water) == 1
    assert flow.stops == 2
    flow.forget(second)
    disk.low_water.pop()()
    assert calls == ["stop 1", "stop 2", "go 1"]
    flow.check(first)
    assert calls[-1] == "stop 1"
    assert len(disk.low_water) == 1


def test_reading_resumes_when_the_last_reason_is_released() -> None:
    calls: list[str] = []
    pause = ReadPause(lambda: calls.append("stop"), lambda: calls.append("go"))
    pause.hold("one")
    pause.hold("other")
    pause.hold("one")
    pause.release("one")
    pause.release("one")
    assert calls == ["stop"]
    pause.release("other")
    pause.release("none")
    assert calls == ["stop", "go"]


async def test_a_flood_is_held_back_and_loses_nothing(
    start: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = await start()
    monkeypatch.setattr(rig.broker.server.context.backpressure, "_high_water", 300_000)
    alice, _ = await rig.client("alice"), await rig.registered("bob")
    sent = [batch(to="bob", size=100_000) for _ in range(60)]
    for sealed in sent:
        last = alice.publish(sealed)
    assert await alice.settled(last) == ""
    assert rig.broker.server.context.backpressure.stops > 0
    assert rig.broker.engine.queue("bob").messages_ready == 60


async def test_too_many_requests_at_once_are_answered_all(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.server.sessions.session.MAX_REQUESTS_IN_FLIGHT", 4)
    alice = await rig.client("alice")
    asked = [alice.asking(List, what="queues") for _ in range(200)]
    assert await asyncio.gather(*asked) == [[]] * 200


async def test_a_slow_reader_is_given_no_more_than_the_connection_holds(rig: Rig) -> None:
    alice, bob = await rig.client("alice"), await rig.registered("bob")
    for _ in range(40):
        assert await alice.send(batch(to="bob", size=500_000)) == ""
    await bob.ask(Consume, queue="bob", credit=1000)
    await bob.until(lambda: bob.deliveries)
    bob.link.pause_reading()
    await asyncio.sleep(0.3)
    unread = rig.broker.engine.queue("bob").messages_ready
    assert unread > 0
    bob.link.resume_reading()
    await bob.until(lambda: len(bob.deliveries) == 40)


def is_held_back(session: Session) -> bool:
    """Whether the broker has stopped reading, and has requests that wait for its write buffer.

    The buffer need not stay above `max_unsent`, since the kernel may take a part of it later.
    """
    connection = session.connection
    reads = not (connection._paused or connection._stopped)
    return not (reads or connection.writable or session.idle)


@pytest.mark.parametrize("at_once", [20, 300])
async def test_backpressure_on_a_client_that_reads_no_answers(start, at_once: int) -> None:
    options = LinkOptions(linger=0.3, write_high_water=100_000, max_unsent=500_000)
    rig = await start(options)
    alice = await rig.client("alice")
    for number in range(200):
        await alice.ask(Declare, queue={"name": f"{number:03}" + "x" * 200})
    (channel,) = rig.broker.server.listener.established
    (session,) = rig.broker.server.context.sessions
    alice.link.pause_reading()
    answers = []
    while not is_held_back(session):
        answers += [alice.asking(List, what="queues") for _ in range(at_once)]  # 80 kB each
        await asyncio.sleep(0.002)
        assert channel.unsent < 1_500_000
    alice.link.resume_reading()
    for answer in answers:
        async with asyncio.timeout(TIMEOUT):
            assert len(await answer) == 200


async def test_a_client_that_leaves_under_backpressure_is_forgotten(start) -> None:
    options = LinkOptions(linger=0.3, write_high_water=10_000, max_unsent=50_000)
    rig = await start(options)
    alice = await rig.client("alice")
    for number in range(100):
        await alice.ask(Declare, queue={"name": f"{number:03}" + "x" * 200})
    alice.link.pause_reading()
    (session,) = rig.broker.server.context.sessions
    while not is_held_back(session):
        for _ in range(20):
            alice.asking(List, what="queues")
        await asyncio.sleep(0.002)
    alice.link.abort()
    async with asyncio.timeout(TIMEOUT):
        while not session.idle:
            await asyncio.sleep(0.01)
