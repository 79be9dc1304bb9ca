"""A RabbitMQ and a PostgreSQL for the tests of the engine on both."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Iterator

import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import ClusterOptions
from ciphermq.server.catalog.postgres_pool import PostgresPool
from ciphermq.server.settings import DatabaseSection
from support.postgres import PASSWORD, USER, Postgres, required_binaries
from support.rabbitmq import Node, Vhost, blue, newer, rabbitmq, rabbitmq_alone, rabbitmq_shared

__all__ = ["blue", "newer", "rabbitmq", "rabbitmq_alone", "rabbitmq_shared"]


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    with Postgres(required_binaries()) as running:
        yield running


@pytest.fixture
async def topology(postgres: Postgres) -> AsyncIterator[PostgresTopology]:
    """What the servers of one test share."""
    name = f"test_{secrets.token_hex(8)}"
    await postgres.execute(f"CREATE DATABASE {name}")
    where = {"host": "127.0.0.1", "port": postgres.port, "user": USER, "password": PASSWORD}
    pool = PostgresPool(DatabaseSection.model_validate({**where, "dbname": name}))
    await pool.start()
    yield PostgresTopology(pool)
    await pool.stop()


@pytest.fixture
def vhost(blue: Node) -> Iterator[Vhost]:
    with blue.vhost() as vhost:
        yield vhost


def options(vhost: Vhost, /, **changes: object) -> ClusterOptions:
    """How an engine finds this virtual host."""
    node = vhost.node
    found = {
        "nodes": (("127.0.0.1", node.port),),
        "vhost": vhost.name,
        "user": node.user,
        "password": node.password,
    }
    return ClusterOptions(**{**found, **changes})
