"""Runs a test on the embedded engine and on the cluster engine.

In a file with ``pytestmark = pytest.mark.both_engines``, each test that uses the fixture `engine`,
as `broker` does, runs twice: ``[embedded]`` and ``[cluster]``. A test that starts its own broker
passes the fixture on: ``running_broker(deployment, on=engine)``.

``@pytest.mark.differs("order")``
    Only on the embedded engine, because of this row of the table "What differs from one broker" in
    docs/guides/cluster.md. Where only one assertion differs, ask ``broker.differs("order")``.
``@pytest.mark.embedded_only("why")``
    The test looks into the embedded engine, or its subject is not the engine. `client_only` and
    `short_timeouts` are the usual reasons.

``-k cluster`` selects the runs on the cluster, and ``-k "not cluster"`` needs no RabbitMQ.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from support.broker import TIMEOUT, Broker
from support.postgres import Postgres, required_binaries
from support.rabbitmq import blue, rabbitmq, rabbitmq_shared

__all__ = [
    "blue",
    "cluster_database",
    "engine",
    "pytest_generate_tests",
    "rabbitmq",
    "rabbitmq_shared",
]

Engine = Callable[..., Broker]

client_only = pytest.mark.embedded_only("its subject is the client's own work")
short_timeouts = pytest.mark.embedded_only("a busy machine's RabbitMQ would miss its timeouts")

_CLUSTER_TIMEOUT = 400
"""A test may first wait for the node's start, or for a test that has the node for itself."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    marks = {mark.name for mark in metafunc.definition.iter_markers()}
    if "both_engines" in marks and "engine" in metafunc.fixturenames:
        cluster = pytest.param(
            "cluster", marks=[pytest.mark.timeout(_CLUSTER_TIMEOUT), pytest.mark.needs("cluster")]
        )
        kinds = ["embedded"] if marks & {"differs", "embedded_only"} else ["embedded", cluster]
        metafunc.parametrize("engine", kinds, indirect=True)


@pytest.fixture(scope="session")
def cluster_database() -> Iterator[Postgres]:
    """A PostgreSQL for this process, whose tests use it one after the other."""
    postgres = Postgres(required_binaries())
    # Hashing the password for each connection would take more time than most tests.
    postgres.write(postgres.data / "pg_hba.conf", "host all all 127.0.0.1/32 trust\n")
    with postgres:
        yield postgres


@pytest.fixture
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    """What makes this test's brokers. A cluster has an empty virtual host and an empty schema."""
    if getattr(request, "param", "embedded") == "embedded":
        yield Broker
        return
    from support.cluster_broker import ClusterBroker

    monkeypatch = request.getfixturevalue("monkeypatch")
    # `peek`, `purge` and `redrive` wait a second for RabbitMQ, which a stalled machine can miss.
    monkeypatch.setattr("ciphermq.cluster.engine.browser._IDLE_TIMEOUT", TIMEOUT)
    monkeypatch.setattr("ciphermq.cluster.engine.browser._POLLS", 1000)
    postgres = request.getfixturevalue("cluster_database")
    with request.getfixturevalue("blue").vhost() as vhost:
        yield partial(ClusterBroker, vhost, postgres)
        _empty(postgres)


def _empty(postgres: Postgres) -> None:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(postgres.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public"))
