"""What every engine does when the system's clock is corrected, stepped or suspended."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.engine.interface import Engine
from support.queues.engine_kit import Payload, SetClocks, batch, consume, fetch, fetch_soon, publish
from support.waiting import until_async

MINUTE = 60_000
HOUR = 60 * MINUTE
YEAR = 366 * 24 * HOUR

Start = Callable[[SetClocks], Awaitable[Engine]]


async def starter(make: Callable[[SetClocks], Engine]) -> AsyncIterator[Start]:
    """Starts engines on the same storage, one after the other."""
    running: list[Engine] = []

    async def start(clocks: SetClocks) -> Engine:
        if running:
            await running.pop().stop()
        running.append(engine := make(clocks))
        await engine.start()
        await engine.declare_queue(QueueSpec("q"))
        return engine

    yield start
    await running.pop().stop()


async def timers_have_run(engine: Engine, clocks: SetClocks) -> None:
    """Wait for a short delay to end, and so for every timer that is due before it."""
    await engine.declare_queue(QueueSpec("marker"))
    await publish(engine, batch("marker", due_ms=clocks.broker.time_of_day() + 300))
    await fetch_soon(engine, "marker")


class Jumps:
    """What holds for every engine."""

    @pytest.mark.parametrize("wrong_ms", [HOUR, -HOUR])
    async def test_deadlines_follow_a_corrected_clock(self, start: Start, wrong_ms: int) -> None:
        clocks = SetClocks(wrong_ms)
        engine = await start(clocks)
        clocks.set(0)
        clocks.broker.hear(clocks.true())
        now = clocks.true()
        lives, soon = batch(expires_ms=now + 10 * MINUTE), batch(due_ms=now + 200)
        await publish(engine, batch(due_ms=now + 30 * MINUTE), batch(expires_ms=now), lives, soon)
        _, consumer = await consume(engine)
        await until_async(lambda: len(consumer.got) >= 2, "two deliveries")
        assert consumer.ids() == [lives.header.batch_id, soon.header.batch_id]
        assert now <= consumer.got[0].published_ms <= clocks.true()
        dead = (await fetch_soon(engine, "dead.q")).dead
        assert dead is not None
        assert now <= dead.at_ms <= clocks.true()

    async def test_a_year_ahead_and_back_loses_nothing(self, start: Start) -> None:
        engine = await start(clocks := SetClocks())
        await engine.declare_queue(QueueSpec("short", ttl_ms=HOUR))
        await engine.declare_queue(QueueSpec("held"))
        first, payload = batch(expires_ms=clocks.true() + HOUR), Payload()
        await publish(engine, first, batch("short"), batch("held"))
        await payload.store(engine, 2)
        _, holder = await consume(engine, "held")
        await until_async(lambda: len(holder.got) == 1, "a delivery")
        clocks.set(YEAR)
        clocks.broker.hear(clocks.true())  # time from a client with a correct clock
        await timers_have_run(engine, clocks)
        assert (await publish(engine, first))[0].duplicate
        assert len(await fetch(engine, "short")) == 1
        clocks.set(0)
        await timers_have_run(engine, clocks)
        assert [each.batch_id for each in await fetch(engine)] == [first.header.batch_id]
        assert (await publish(engine, first))[0].duplicate
        assert await payload.chunks(engine) == 2
        assert len(holder.got) == 1
        assert engine.dead_by_reason() == {}

    async def test_a_step_counts_for_expiry_when_a_client_agrees(self, start: Start) -> None:
        engine = await start(clocks := SetClocks())
        await engine.declare_queue(QueueSpec("held"))
        first = batch(expires_ms=clocks.true() + HOUR)
        await publish(engine, first, batch("held"))
        _, holder = await consume(engine, "held")
        await until_async(lambda: len(holder.got) == 1, "a delivery")
        clocks.set(2 * HOUR)
        clocks.broker.hear(clocks.true() + 2 * HOUR)
        assert await fetch(engine) == []
        assert (await fetch_soon(engine, "dead.q")).batch_id == first.header.batch_id
        # Ack timeouts and deduplication are on the steady clock.
        await timers_have_run(engine, clocks)
        assert len(holder.got) == 1
        assert (await publish(engine, first))[0].duplicate
