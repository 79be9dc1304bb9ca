"""Both engines under a system clock that is corrected, stepped or suspended."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from ciphermq._common.clock import RetentionClock, now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.queues import Queue, QueueEntry, StoredBatch, pack
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.engine.interface import Engine
from support.engine_kit import (
    SMALL,
    Payload,
    SetClocks,
    batch,
    consume,
    fetch,
    fetch_soon,
    publish,
    until,
)
from support.rabbitmq import Vhost
from support.rabbitmq_kit import blue, options, postgres, rabbitmq, rabbitmq_shared, topology, vhost

__all__ = ["blue", "postgres", "rabbitmq", "rabbitmq_shared", "topology", "vhost"]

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
        await until(lambda: len(consumer.got) >= 2, "two deliveries")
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
        await until(lambda: len(holder.got) == 1, "a delivery")
        clocks.set(YEAR)
        clocks.broker.hear(clocks.true())  # a client whose clock is right
        await timers_have_run(engine, clocks)
        assert (await publish(engine, first))[0].duplicate
        assert len(await fetch(engine, "short")) == 1
        clocks.set(0)
        await timers_have_run(engine, clocks)
        assert [each.batch_id for each in await fetch(engine)] == [first.header.batch_id]
        assert (await publish(engine, first))[0].duplicate
        assert await payload.pieces(engine) == 2
        assert len(holder.got) == 1
        assert engine.dead_by_reason() == {}

    async def test_a_step_counts_for_expiry_when_a_client_agrees(self, start: Start) -> None:
        engine = await start(clocks := SetClocks())
        await engine.declare_queue(QueueSpec("held"))
        first = batch(expires_ms=clocks.true() + HOUR)
        await publish(engine, first, batch("held"))
        _, holder = await consume(engine, "held")
        await until(lambda: len(holder.got) == 1, "a delivery")
        clocks.set(2 * HOUR)
        clocks.broker.hear(clocks.true() + 2 * HOUR)
        assert await fetch(engine) == []
        assert (await fetch_soon(engine, "dead.q")).batch_id == first.header.batch_id
        # Ack timeouts and deduplication are on the steady clock.
        await timers_have_run(engine, clocks)
        assert len(holder.got) == 1
        assert (await publish(engine, first))[0].duplicate


class TestRabbitMQ(Jumps):
    @pytest.fixture
    async def start(self, vhost: Vhost, topology: PostgresTopology) -> AsyncIterator[Start]:
        async for each in starter(
            lambda clocks: RabbitEngine(options(vhost), topology, clock=clocks.broker)
        ):
            yield each

    async def test_a_move_at_a_start_with_a_wrong_clock_lets_nothing_expire(
        self, start: Start
    ) -> None:
        (clocks := SetClocks(YEAR)).broker.pause_expiry()
        engine = await start(clocks)
        sent = batch(expires_ms=clocks.true() + HOUR)
        facts = (int.from_bytes(sent.header.batch_id), "sender", "q", 1, sent.header.expires_ms)
        stored = StoredBatch(1, *facts, pack(clocks.true(), len(sent.sealed)))
        await engine.incoming.put(QueueEntry(stored, Queue(1, QueueSpec("q")), 1, 1), sent.sealed)
        await timers_have_run(engine, clocks)
        assert [each.batch_id for each in await fetch(engine)] == [sent.header.batch_id]


class TestEmbedded(Jumps):
    @pytest.fixture
    async def start(self, tmp_path: Path) -> AsyncIterator[Start]:
        async for each in starter(
            lambda clocks: EmbeddedEngine(tmp_path, options=SMALL, clock=clocks.broker)
        ):
            yield each

    async def test_a_delay_follows_a_step_in_both_directions(self, start: Start) -> None:
        engine = await start(clocks := SetClocks())
        await publish(engine, batch(due_ms=clocks.true() + HOUR))
        clocks.set(YEAR)
        await until(lambda: engine.queue("q").messages_ready == 1, "the end of the delay")
        clocks.set(0)
        assert engine.queue("q").messages_delayed == 1
        assert await fetch(engine) == []
        _, consumer = await consume(engine)
        clocks.set(HOUR)
        await until(lambda: len(consumer.got) == 1, "the delayed batch")

    async def test_timers_catch_up_after_a_suspension(
        self, start: Start, caplog: pytest.LogCaptureFixture
    ) -> None:
        engine = await start(clocks := SetClocks())
        _, consumer = await consume(engine)
        await publish(engine, batch(due_ms=clocks.true() + HOUR))
        await timers_have_run(engine, clocks)
        clocks.suspend(HOUR)
        await until(lambda: len(consumer.got) == 1, "the delayed batch")
        assert "clock jumped" in caplog.text

    async def test_a_start_with_a_wrong_clock_loses_nothing(self, start: Start) -> None:
        engine = await start(clocks := SetClocks())
        # So many that some are in pages.
        lives = [batch(expires_ms=clocks.true() + HOUR) for _ in range(200)]
        await publish(engine, *lives, batch(due_ms=clocks.true() + HOUR))
        await (payload := Payload()).store(engine, 2)
        clocks = SetClocks(YEAR)
        clocks.broker.pause_expiry()
        engine = await start(clocks)
        clocks.broker.hear(clocks.true())
        await timers_have_run(engine, clocks)
        clocks.set(0)
        clocks.broker.hear(clocks.true())
        await timers_have_run(engine, clocks)
        assert len(await fetch(engine, messages=1000)) == len(lives)
        assert engine.queue("q").messages_delayed == 1
        assert await payload.pieces(engine) == 2

    async def test_stored_times_are_those_of_the_corrected_clock(self, start: Start) -> None:
        engine = await start(clocks := SetClocks(-YEAR))
        clocks.set(0)
        clocks.broker.hear(clocks.true())
        await engine.declare_queue(QueueSpec("short", ttl_ms=HOUR))
        sent = [batch("short") for _ in range(600)]  # enough for a checkpoint
        await publish(engine, *sent)
        engine = await start(SetClocks())
        assert (await publish(engine, sent[0]))[0].duplicate
        assert len(await fetch(engine, "short", 1000)) == len(sent)


def test_a_small_step_is_confirmed_only_by_a_client_that_is_nearer_to_it() -> None:
    clocks = SetClocks()
    clocks.set(4 * MINUTE)
    for client_ms in (0, clocks.true(), clocks.true() + HOUR):
        clocks.broker.hear(client_ms)
        assert clocks.broker.unconfirmed_ms > 3 * MINUTE
    clocks.broker.hear(clocks.true() + 4 * MINUTE)
    assert clocks.broker.unconfirmed_ms == 0


@pytest.mark.parametrize(("days", "confirmed"), [(6, True), (8, False)])
def test_a_client_on_this_machine_ends_the_pause_and_confirms_a_week_at_most(
    days: int, confirmed: bool
) -> None:
    clocks = SetClocks()
    clocks.broker.pause_expiry()
    clocks.set(days * 24 * HOUR)
    clocks.broker.hear(clocks.true() + days * 24 * HOUR, elsewhere=lambda: False)
    assert not clocks.broker.expiry_paused
    assert (clocks.broker.unconfirmed_ms == 0) == confirmed


def test_each_jump_forwards_needs_a_confirmation_of_its_own() -> None:
    clocks = SetClocks()
    clocks.set(HOUR)
    clocks.broker.hear(clocks.true() + HOUR)
    clocks.set(0)
    clocks.set(HOUR)
    assert clocks.broker.unconfirmed_ms > HOUR - MINUTE


def test_a_hello_counts_while_the_clock_ticks_between_readings() -> None:
    ticks = itertools.count(YEAR).__next__
    clock = BrokerClock(ticks, ticks, ticks)
    for ahead_ms in (-50, 50):
        clock.pause_expiry()
        clock.hear(ticks() + ahead_ms)
        assert not clock.expiry_paused


def test_a_process_that_is_stopped_between_two_readings_sees_no_jump() -> None:
    readings = iter([0, 1000, 9000])
    clock = BrokerClock(lambda: next(readings), lambda: 1000, lambda: 0)
    clock.check()
    assert (clock.jumps, clock.offset_ms) == (0, 0)


@pytest.mark.parametrize("wrong_ms", [YEAR, -YEAR])
def test_retention_is_by_the_earlier_clock(monkeypatch: pytest.MonkeyPatch, wrong_ms: int) -> None:
    retention, before = RetentionClock(), now_ms()
    monkeypatch.setattr("ciphermq._common.clock.now_ms", lambda: before + wrong_ms)
    assert abs(retention() - before - min(0, wrong_ms)) < HOUR
