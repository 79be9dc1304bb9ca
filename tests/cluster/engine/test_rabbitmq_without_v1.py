"""A server without the extension for 1.x, beside one that has stored messages of 1.x."""

from __future__ import annotations

import pytest

from ciphermq._common import extensions
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.errors import NotInstalled
from ciphermq.protocol.topology import QueueSpec
from support.engine_kit import batch, publish, receive, until, v1_message
from support.rabbitmq import Vhost
from support.servers_kit import running


@pytest.mark.needs("v1")
async def test_a_message_of_1x_stays_in_rabbitmq(
    vhost: Vhost, topology: PostgresTopology, caplog: pytest.LogCaptureFixture
) -> None:
    old, sealed = v1_message("m-1"), batch()
    async with running(vhost, topology) as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, old)
        await publish(engine, sealed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(extensions, "registrations", dict)
        async with running(vhost, topology) as engine:
            consumer = await receive(engine, 1)
            assert consumer.ids() == [sealed.header.batch_id]
            engine.release(consumer)
            await until(lambda: not engine._readers.of("q"), "the end of the reader")
            with pytest.raises(NotInstalled):
                await engine.publish(old)
    assert [each for each in caplog.records if each.levelname == "ERROR"]
    async with running(vhost, topology) as engine:
        assert (await receive(engine, 1)).ids()[0] == old.header.batch_id
