"""An honest server and honest clients on a RabbitMQ and a PostgreSQL that the adversary runs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from ciphermq import Client
from ciphermq.server.settings import DatabaseSection
from cluster.adversaries.honest_server import Cluster
from support.queues.deployment import Deployment, make_deployment
from support.rabbit.rabbitmq import Vhost
from support.sql.postgres import Postgres


@pytest.fixture
def deployment(tmp_path: Path) -> Deployment:
    return make_deployment(tmp_path, ["alice", "bob", "mallory"])


@pytest.fixture
async def cluster(
    deployment: Deployment, vhost: Vhost, postgres: Postgres, database: DatabaseSection
) -> AsyncIterator[Cluster]:
    """A server with a virtual host and a database of its own."""
    server = Cluster(deployment, vhost, postgres, database.dbname)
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
