"""A deployment with two clients, a broker that runs, and connections to it."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from ciphermq._common import limits
from support.queues.broker import Broker, running_broker
from support.queues.clients import alice, bob, deployment, join, template
from support.queues.deployment import Deployment
from support.queues.engines import (
    Engine,
    blue,
    cluster_cleanup,
    cluster_database,
    engine,
    pytest_generate_tests,
    rabbitmq,
    rabbitmq_shared,
)

__all__ = [
    "alice",
    "blue",
    "bob",
    "broker",
    "cluster_cleanup",
    "cluster_database",
    "deployment",
    "engine",
    "join",
    "pytest_generate_tests",
    "rabbitmq",
    "rabbitmq_shared",
    "short_backoff",
    "template",
]


@pytest.fixture
async def broker(deployment: Deployment, engine: Engine) -> AsyncIterator[Broker]:
    async with running_broker(deployment, on=engine) as broker:
        yield broker


@pytest.fixture
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Redeliver a nacked message soon, for tests whose order doesn't depend on the delay."""
    monkeypatch.setattr(limits, "NACK_BACKOFF_INITIAL", 0.05)
