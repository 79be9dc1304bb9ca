"""The cluster engine under a system clock that is corrected, stepped or suspended."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.packing import pack
from ciphermq.server.broker.queues import Queue, QueueEntry, StoredBatch
from cluster.helpers.rabbitmq_kit import options
from support.queues.clock_jumps import HOUR, YEAR, Jumps, Start, starter, timers_have_run
from support.queues.engine_kit import SetClocks, batch, fetch
from support.rabbit.rabbitmq import Vhost

pytestmark = pytest.mark.extended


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
        fields = (int.from_bytes(sent.header.batch_id), "sender", "q", 1, sent.header.expires_ms)
        stored = StoredBatch(1, *fields, pack(clocks.true(), len(sent.sealed)))
        await engine.incoming.put(QueueEntry(stored, Queue(1, QueueSpec("q")), 1, 1), sent.sealed)
        await timers_have_run(engine, clocks)
        assert [each.batch_id for each in await fetch(engine)] == [sent.header.batch_id]
