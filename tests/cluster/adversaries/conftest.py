"""An honest server and honest clients on a RabbitMQ and a PostgreSQL that the adversary runs."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from ciphermq.client import Client
from support.cluster_kit import Cluster
from support.deployment import Deployment, make_deployment
from support.postgres import Postgres, required_binaries
from support.rabbitmq import Node, blue, rabbitmq, rabbitmq_shared

__all__ = ["blue", "rabbitmq", "rabbitmq_shared"]


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    with Postgres(required_binaries()) as running:
        yield running


@pytest.fixture
def deployment(tmp_path: Path) -> Deployment:
    return make_deployment(tmp_path, ["alice", "bob", "mallory"])


@pytest.fixture
async def cluster(deployment: Deployment, postgres: Postgres, blue: Node) -> AsyncIterator[Cluster]:
    """A server with a virtual host and a database of its own."""
    database = f"test_{secrets.token_hex(8)}"
    await postgres.execute(f"CREATE DATABASE {database}")
    with blue.vhost() as vhost:
        server = Cluster(deployment, vhost, postgres, database)
        await server.start()
        try:
            yield server
        finally:
            await server.stop()


@pytest.fixture
async def bob(cluster: Cluster) -> AsyncIterator[Client]:
    """The receiver, with an inbox."""
    async with cluster.client("bob") as client:
        await client.register_key()
        yield client
