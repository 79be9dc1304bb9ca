"""Brokers with 1.x enabled."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from ciphermq.transport.options import LinkOptions
from support.queues import server_rig
from support.queues.engines import (
    blue,
    cluster_cleanup,
    cluster_database,
    engine,
    pytest_generate_tests,
    rabbitmq,
    rabbitmq_shared,
)
from support.queues.server_rig import deployment, rig, start
from v1.helpers.v1_rig import V1Rig

__all__ = [
    "blue",
    "cluster_cleanup",
    "cluster_database",
    "deployment",
    "engine",
    "pytest_generate_tests",
    "rabbitmq",
    "rabbitmq_shared",
    "rig",
    "start",
]


def pytest_asyncio_loop_factories(
    item: pytest.Item,
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Choose the server's usual event loop, except for virtual time, which needs asyncio's."""
    if "virtual_time" in item.fixturenames:
        return {"asyncio": asyncio.new_event_loop}
    return server_rig.pytest_asyncio_loop_factories()


ONE_X: dict[str, Any] = {
    "one_x": {"enabled": True, "tls_1_2": True},
    "access": {"allow_all": True},
}


@pytest.fixture
async def begin(start: Callable[..., Any]) -> AsyncIterator[Callable[..., Any]]:
    rigs: list[V1Rig] = []

    async def begun(options: LinkOptions | None = None, **sections: Any) -> V1Rig:
        rigs.append(V1Rig(await start(options, **(ONE_X | sections))))
        return rigs[-1]

    yield begun
    for each in rigs:
        for lines in each.open:
            await lines.close()


@pytest.fixture
async def v1_rig(begin: Callable[..., Any]) -> V1Rig:
    rig: V1Rig = await begin()
    return rig
