"""Senders learn that RabbitMQ has lost a queue, whichever server notices it."""

from __future__ import annotations

import pytest

from ciphermq.cluster.engine.peers import losses
from ciphermq.protocol.topology import QueueSpec
from cluster.helpers.servers_kit import eventually, running

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def frequent_polls(monkeypatch):
    monkeypatch.setattr(losses, "_POLL_INTERVAL", 0.1)


async def test_all_servers_report_each_loss_except_that_of_dead_letters(
    first, second, operator, vhost, topology
):
    reported = []
    first.on_loss(reported.append)
    second.on_loss(reported.append)
    for name, count in ("dead.q", 0), ("q", 2), ("q", 4):
        await first.declare_queue(QueueSpec("q"))
        await first.declare_queue(QueueSpec(name))
        await operator.queue_delete(name)
        await first.declare_queue(QueueSpec(name))
        await eventually(lambda count=count: len(reported) == count)
        assert first._losses._noted + second._losses._noted == count // 2
    assert reported[0] == reported[1] != reported[2] == reported[3]
    async with running(vhost, topology) as later:
        assert later._losses._last == reported[3]
