"""The embedded engine under a system clock that is corrected, stepped or suspended."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from ciphermq._common.clock import RetentionClock, now_ms
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.embedded import EmbeddedEngine
from support.queues.clock_jumps import HOUR, MINUTE, YEAR, Jumps, Start, starter, timers_have_run
from support.queues.engine_kit import SMALL, Payload, SetClocks, batch, consume, fetch, publish
from support.waiting import until_async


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
        await until_async(lambda: engine.queue("q").messages_ready == 1, "the end of the delay")
        clocks.set(0)
        assert engine.queue("q").messages_delayed == 1
        assert await fetch(engine) == []
        _, consumer = await consume(engine)
        clocks.set(HOUR)
        await until_async(lambda: len(consumer.got) == 1, "the delayed batch")

    async def test_timers_catch_up_after_a_suspension(
        self, start: Start, caplog: pytest.LogCaptureFixture
    ) -> None:
        engine = await start(clocks := SetClocks())
        _, consumer = await consume(engine)
        await publish(engine, batch(due_ms=clocks.true() + HOUR))
        await timers_have_run(engine, clocks)
        clocks.suspend(HOUR)
        await until_async(lambda: len(consumer.got) == 1, "the delayed batch")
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
        assert await payload.chunks(engine) == 2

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
