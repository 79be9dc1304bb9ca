"""A test that ends with an open aiormq connection leaves no task behind for the next test."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import aiormq
import pytest

from ciphermq.cluster.engine.nodes.connections import ClusterConnection
from cluster.helpers.rabbitmq_kit import options
from support.rabbit.rabbitmq import Vhost
from support.suite import aiormq_tasks

pytestmark = pytest.mark.extended


@pytest.fixture
def loops() -> Iterator[list[asyncio.AbstractEventLoop]]:
    """A list for the test's event loop, which is checked after pytest-asyncio has closed it."""
    noted: list[asyncio.AbstractEventLoop] = []
    yield noted
    for loop in noted:
        assert loop.is_closed()
        assert not asyncio.all_tasks(loop)


@pytest.mark.parametrize("count", [1, 2])
async def test_a_tests_loop_closes_without_tasks_of_its_open_connections(
    loops: list[asyncio.AbstractEventLoop], vhost: Vhost, count: int
) -> None:
    loops.append(asyncio.get_running_loop())
    for _ in range(count):
        await aiormq.connect(vhost.node.url(vhost.name))


def test_an_open_connection_of_the_product_fails_its_own_test(vhost: Vhost) -> None:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(ClusterConnection(options(vhost), "test").open())
        with pytest.raises(pytest.fail.Exception, match="RabbitMQ open"):
            aiormq_tasks.end(runner.get_loop(), grace=0.01)
        assert not asyncio.all_tasks(runner.get_loop())
