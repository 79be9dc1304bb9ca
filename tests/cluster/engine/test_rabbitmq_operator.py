"""Ages, pauses and single dead letters in a cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.engine.browsing import browser, excerpts, scan
from ciphermq.cluster.engine.monitoring import ages
from ciphermq.cluster.engine.peers import roll_call
from ciphermq.cluster.engine.reading import pausing, reader
from ciphermq.errors import PreconditionFailed, ResourceLimit
from ciphermq.server.engine.interface import Engine, OldestSealed
from cluster.helpers.rabbitmq_kit import options
from support.queues.engine_conformance import Make
from support.queues.engine_kit import batch, consume, fetch, publish
from support.queues.operator_conformance import HOUR, OperatorConformance, sealed_at
from support.rabbit.rabbitmq import Vhost
from support.waiting import until_async

pytestmark = pytest.mark.extended


class TestRabbitMQOperator(OperatorConformance):
    @pytest.fixture
    def make(self, vhost: Vhost, topology: PostgresTopology) -> Make:
        return lambda: RabbitEngine(options(vhost), topology)

    @pytest.fixture(autouse=True)
    def small_windows(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(scan, "_MAX_WINDOW", 40)
        monkeypatch.setattr(excerpts, "_MAX_BYTES", 80_000)
        monkeypatch.setattr(reader, "_MAX_PREFETCH", 32)

    @pytest.fixture
    async def other(
        self, engine: Engine, make: Make, monkeypatch: pytest.MonkeyPatch
    ) -> AsyncIterator[Engine]:
        monkeypatch.setattr(ages, "_SHARE_INTERVAL", 0.1)
        monkeypatch.setattr(pausing, "_POLL_INTERVAL", 0.1)
        await (other := make()).start()
        yield other
        await other.stop()

    async def test_what_another_server_holds_counts(self, engine: Engine, other: Engine) -> None:
        _, consumer = await consume(other)
        await publish(engine, sealed_at(1000))
        await until_async(lambda: bool(consumer.got), "a delivery")
        (got,) = consumer.got
        assert await engine.oldest_sealed(["q"], 0) == [OldestSealed(1000, True)]
        await until_async(lambda: engine.oldest_message_ms("q") == got.published_ms, "its age")
        await other.ack(consumer, got.tag, None)
        await until_async(lambda: engine.oldest_message_ms("q") == 0, "no age")

    async def test_a_long_queue_has_no_complete_sealing_time(self, engine: Engine) -> None:
        await publish(engine, *(batch() for _ in range(101)))
        assert await engine.oldest_sealed(["q"], 0) == [OldestSealed(0, False)]

    async def test_a_pause_holds_at_another_server_and_keeps_the_order(
        self, engine: RabbitEngine, other: Engine, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        number, consumer = await consume(other, credit=8)
        await publish(engine, *(sent := [batch(count=8) for _ in range(20)]))
        await until_async(lambda: bool(consumer.got), "a delivery")
        await engine.set_paused("q", paused=True)
        other.add_credit(number, 1000)
        assert await fetch(other) == []
        await until_async(lambda: engine.queue("q").batches == 19, "the prefetched batches' return")
        assert len(consumer.got) == 1
        monkeypatch.setattr(engine._notices, "send", lambda _: None)  # as during an alarm
        await engine.set_paused("q", paused=False)
        await until_async(lambda: len(consumer.got) == 20, "the rest")
        assert consumer.ids() == [each.header.batch_id for each in sent]

    async def test_a_silent_server_prevents_a_pause_and_a_complete_answer(
        self, engine: Engine, other: RabbitEngine, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        assert (await other._roll_call.ask("pause", [])).complete
        other._roll_call.subjects.clear()
        monkeypatch.setattr(roll_call, "_ANSWER_TIMEOUT", 0.5)
        with pytest.raises(PreconditionFailed):
            await engine.set_paused("q", paused=True)
        assert not engine.queue("q").spec.paused
        assert await engine.oldest_sealed(["q"], 0) == [OldestSealed(0, False)]

    async def test_a_batch_that_is_delayed_during_a_survey_counts(
        self, engine: RabbitEngine
    ) -> None:
        async def delay(_question: roll_call.RollQuestion) -> dict[str, int]:
            await publish(engine, sealed_at(1000, due_ms=now_ms() + HOUR))
            return {}

        engine._roll_call.subjects["sealed"] = delay
        assert await engine.oldest_sealed(["q"], 0) == [OldestSealed(0, False)]

    async def test_a_survey_that_has_waited_too_long_is_skipped(
        self, engine: Engine, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(ages, "_LONGEST_WAIT", -1)
        assert await engine.oldest_sealed(["q"], 0) == [OldestSealed(0, False)]

    async def test_the_search_for_a_dead_letter_ends(
        self, engine: Engine, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        await publish(engine, batch(), last := batch())
        for got in await engine.fetch("q", client="r", owner=(owner := object()), messages=2):
            await engine.nack(owner, got.tag, None, requeue=False)
        monkeypatch.setattr(browser, "_SEARCH_TIMEOUT", -1)
        with pytest.raises(ResourceLimit, match="first 1 of the 2 batches"):
            await engine.drop_dead("dead.q", int.from_bytes(last.header.batch_id, "big"))
        assert len(await engine.peek("dead.q", batches=9)) == 2
