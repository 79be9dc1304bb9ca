"""The conformance suite for what operators ask of an engine: ages, pauses, single dead letters."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from ciphermq._common.clock import now_ms
from ciphermq.errors import AccessRefused, NotFound, SenderNotAllowed
from ciphermq.protocol.ids import new_batch_id
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.engine.interface import Engine, OldestSealed, PublishRequest
from support.engine_conformance import Make
from support.engine_kit import Payload, batch, consume, fetch, fetch_soon, publish
from support.waiting import until_async

HOUR = 3_600_000


def sealed_at(at_ms: int, due_ms: int = 0) -> PublishRequest:
    return batch(batch_id=new_batch_id(at_ms), due_ms=due_ms)


class OperatorConformance:
    """The suite. An engine's tests define the fixture `make`, as for `EngineConformance`."""

    @pytest.fixture
    async def engine(self, make: Make) -> AsyncIterator[Engine]:
        engine = make()
        await engine.start()
        await engine.declare_queue(QueueSpec("q"))
        yield engine
        await engine.stop()

    async def test_an_unacked_or_retried_message_has_an_age(self, engine: Engine) -> None:
        _, consumer = await consume(engine)
        await publish(engine, batch(due_ms=now_ms() + HOUR))
        assert engine.oldest_message_ms("q") == 0
        await publish(engine, batch())
        await until_async(lambda: bool(consumer.got), "a delivery")
        (got,) = consumer.got
        await until_async(lambda: engine.oldest_message_ms("q") == got.published_ms, "its age")
        await engine.nack(consumer, got.tag, None, requeue=True, tried=False, delay_ms=HOUR)
        assert engine.oldest_message_ms("q") == got.published_ms
        # A cluster publishes the batch again at a pause, with the rest of its back-off.
        await engine.set_paused("q", paused=True)
        await engine.set_paused("q", paused=False)
        await until_async(lambda: engine.queue_state("q").retried == 1, "a retry")
        assert 0 < engine.oldest_message_ms("q") <= got.published_ms
        assert "another delivery attempt" in engine.queue_state("q").held_up_by

    async def test_a_delay_is_no_part_of_the_age(self, engine: Engine) -> None:
        _, consumer = await consume(engine)
        await publish(engine, batch(due_ms=(due_ms := now_ms() + 100)))
        await until_async(lambda: bool(consumer.got), "a delivery")
        await until_async(lambda: engine.oldest_message_ms("q") >= due_ms, "its age")

    async def test_the_oldest_sealing_time_is_found_anywhere(self, engine: Engine) -> None:
        assert await engine.oldest_sealed(["q"], 0) == [OldestSealed(0, True)]
        await publish(engine, sealed_at(3000), sealed_at(1000), sealed_at(2000))
        assert await engine.oldest_sealed(["q"], 1001) == [OldestSealed(2000, True)]
        _, consumer = await consume(engine)
        await until_async(lambda: len(consumer.got) == 3, "the deliveries")
        assert await engine.oldest_sealed(["q"], 0) == [OldestSealed(1000, True)]
        for got, reason in zip(consumer.got[1:], (SenderNotAllowed.code, "tries"), strict=True):
            await engine.nack(consumer, got.tag, None, requeue=False, reason=reason)
        found = await engine.oldest_sealed(["q", "dead.q"], 0)
        assert found == [OldestSealed(3000, True), OldestSealed(2000, True)]
        await publish(engine, sealed_at(500, due_ms=now_ms() + HOUR))
        expected = (
            OldestSealed(500, True) if engine.guarantees.counts else OldestSealed(3000, False)
        )
        assert await engine.oldest_sealed(["q"], 0) == [expected]

    async def test_chunks_count_for_the_sealing_time(self, engine: Engine) -> None:
        payload = Payload()
        (chunk,) = await payload.store(engine, 1)
        sealed_ms = int.from_bytes(chunk.header.batch_id[:6], "big")
        await until_async(lambda: now_ms() > sealed_ms, "a later time")
        await publish(engine, payload.part(0, "q"))
        (found,) = await engine.oldest_sealed(["q"], 0)
        assert found.at_ms == sealed_ms if engine.guarantees.counts else not found.complete

    async def test_a_pause_outlasts_declarations_updates_and_a_restart(self, make: Make) -> None:
        await (engine := make()).start()
        try:
            await engine.declare_queue(QueueSpec("q"))
            _, consumer = await consume(engine, credit=1)
            await publish(engine, *(sent := [batch(), batch()]))
            await until_async(lambda: bool(consumer.got), "a delivery")
            await engine.set_paused("q", paused=True)
            await engine.ack(consumer, consumer.got[0].tag, None)
            await engine.declare_queue(QueueSpec("q"))
            await engine.update_queue("q", {"max_tries": 3})
            assert consumer.ended == []
            await engine.stop()
            await (engine := make()).start()
            await engine.declare_queue(QueueSpec("q"))
            _, consumer = await consume(engine)
            await publish(engine, last := batch())
            assert await fetch(engine) == consumer.got == []
            assert "paused" in engine.queue_state("q").held_up_by
            await engine.set_paused("q", paused=False)
            await until_async(lambda: len(consumer.got) == 2, "the rest")
            assert consumer.ids() == [sent[1].header.batch_id, last.header.batch_id]
        finally:
            await engine.stop()

    async def test_one_dead_letter_is_read_redriven_or_dropped(self, make: Make) -> None:
        def refuse(_target: QueueSpec) -> None:
            raise AccessRefused("no")

        await (engine := make()).start()
        try:
            await engine.declare_queue(QueueSpec("q"))
            await publish(engine, other := batch(), sent := batch(count=4))
            first = int.from_bytes(sent.header.batch_id, "big")
            with pytest.raises(NotFound):
                await engine.drop_dead("q", first)  # it is no dead letter
            owner = object()
            for got in await engine.fetch("q", client="r", owner=owner, messages=5):
                await engine.nack(owner, got.tag, None, requeue=False)
            found, sealed = await engine.read_dead("dead.q", first + 2)
            assert (found.live, bytes(sealed)) == (0b1111, bytes(sent.sealed))
            with pytest.raises(AccessRefused):
                await engine.redrive_dead("dead.q", first, refuse)
            await engine.redrive_dead("dead.q", first + 2)
            await engine.drop_dead("dead.q", first + 1)
            for gone in (first + 1, first + 2, first + 4):
                with pytest.raises(NotFound):
                    await engine.redrive_dead("dead.q", gone)
            await engine.stop()
            await (engine := make()).start()
            left = {each.batch_id: each.live for each in await engine.peek("dead.q", batches=9)}
            assert left == {other.header.batch_id: 1, sent.header.batch_id: 0b1001}
            assert (await fetch_soon(engine, "q")).live == 0b100
        finally:
            await engine.stop()
