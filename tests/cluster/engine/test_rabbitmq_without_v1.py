"""A server without the extension for 1.x, beside one that has stored messages of 1.x."""

from __future__ import annotations

import pytest

from ciphermq._common import extensions
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.errors import NotInstalled
from ciphermq.protocol.topology import QueueSpec
from cluster.helpers.servers_kit import running
from support.queues.engine_kit import batch, consume, publish, receive, v1_message
from support.rabbit.rabbitmq import Vhost
from support.waiting import until_async

pytestmark = pytest.mark.extended


@pytest.mark.needs("v1")
async def test_messages_of_1x_stay_in_rabbitmq(
    vhost: Vhost, topology: PostgresTopology, caplog: pytest.LogCaptureFixture
) -> None:
    """They hold up no sealed batch, though they are more than the consumer's credit."""
    old, sealed = [v1_message(f"m-{number}") for number in range(10)], batch()
    async with running(vhost, topology) as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, *old)
        await publish(engine, sealed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(extensions, "registrations", dict)
        async with running(vhost, topology) as engine:
            _, consumer = await consume(engine, credit=2)
            await until_async(lambda: bool(consumer.got), "the sealed batch")
            assert consumer.ids() == [sealed.header.batch_id]
            engine.release(consumer)
            await until_async(lambda: not engine._readers.of("q"), "the end of the reader")
            with pytest.raises(NotInstalled):
                await engine.publish(old[0])
    assert [each for each in caplog.records if each.levelname == "ERROR"]
    async with running(vhost, topology) as engine:
        consumer = await receive(engine, len(old) + 1)
        assert set(consumer.ids()) == {each.header.batch_id for each in [*old, sealed]}
