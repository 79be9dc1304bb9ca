"""RabbitMQ and PostgreSQL fixtures for the tests of the cluster engine, which uses both."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import ClusterOptions
from ciphermq.server.catalog.postgres_pool import PostgresPool
from ciphermq.server.settings import DatabaseSection
from support.rabbit.rabbitmq import Node, Vhost
from support.sql.postgres import PASSWORD, USER, Postgres, shared_postgres


@pytest.fixture
def postgres() -> Postgres:
    return shared_postgres()


@pytest.fixture
def database(postgres: Postgres) -> DatabaseSection:
    """An empty database for one test."""
    # In a thread, so that the test's own event loop stays the current one.
    with ThreadPoolExecutor(1) as thread:
        name = thread.submit(asyncio.run, postgres.scratch_database()).result()
    where = {"host": "127.0.0.1", "port": postgres.port, "user": USER, "password": PASSWORD}
    return DatabaseSection.model_validate({**where, "dbname": name})


@pytest.fixture
async def topology(database: DatabaseSection) -> AsyncIterator[PostgresTopology]:
    """What the servers of one test share."""
    pool = PostgresPool(database)
    await pool.start()
    yield PostgresTopology(pool)
    await pool.stop()


@pytest.fixture
def vhost(blue: Node) -> Iterator[Vhost]:
    with blue.vhost() as vhost:
        yield vhost


def options(vhost: Vhost, /, **changes: object) -> ClusterOptions:
    """Return the options with which an engine finds this virtual host."""
    node = vhost.node
    found = {
        "nodes": (("127.0.0.1", node.port),),
        "vhost": vhost.name,
        "user": node.user,
        "password": node.password,
    }
    return ClusterOptions(**{**found, **changes})
