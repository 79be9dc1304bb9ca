"""Runs a test on the embedded engine and on the cluster engine.

In a file with ``pytestmark = pytest.mark.both_engines``, each test that uses the fixture `engine`,
as `broker` does, runs twice: ``[embedded]`` and ``[cluster]``. A test that starts its own broker
passes the fixture on: ``running_broker(deployment, on=engine)``.

``@pytest.mark.differs("order")``
    Only on the embedded engine, because of this row of the table "What differs from one broker" in
    docs/extensions/cluster.md. If only one assertion differs, ask
    ``broker.differs("order")``.
``@pytest.mark.embedded_only("why")``
    The test looks into the embedded engine, or its subject is not the engine. `client_only` and
    `short_timeouts` are the usual reasons.

``-k cluster`` selects the runs on the cluster, and ``-k "not cluster"`` needs no RabbitMQ.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from support.queues.broker import Broker
from support.rabbit.rabbitmq import blue, rabbitmq, rabbitmq_shared
from support.sql.postgres import Postgres, required_binaries
from support.suite import leftovers
from support.waiting import TIMEOUT

__all__ = [
    "blue",
    "cluster_cleanup",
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

_DELETE_ROWS = """
DO $$
DECLARE name text;
BEGIN
    FOR name IN SELECT tablename FROM pg_tables
        WHERE schemaname = 'public' AND tablename <> 'ciphermq_schema'
    LOOP
        EXECUTE format('DELETE FROM %I', name);
    END LOOP;
END $$"""
"""Deleting a test's few rows costs less than dropping the tables and creating them again."""


# Without `tryfirst`, the engine's place in a test's id would depend on when pytest has loaded the
# conftest, and so on the command line. An id that a whole run prints could then not be run alone.
@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    marks = {mark.name for mark in metafunc.definition.iter_markers()}
    if "both_engines" in marks and "engine" in metafunc.fixturenames:
        needs = [pytest.mark.needs("cluster"), pytest.mark.extended]
        cluster = pytest.param("cluster", marks=[pytest.mark.timeout(_CLUSTER_TIMEOUT), *needs])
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
        # The last test's check would otherwise come after this fixture has stopped the server.
        leftovers.run_due_checks()


@pytest.fixture(scope="session")
def cluster_cleanup() -> Iterator[Callable[[Callable[[], None]], None]]:
    """Runs a clean-up while the next test begins. Its error is raised at the end of the run."""
    started: list[Future[None]] = []
    with ThreadPoolExecutor(1) as pool:
        yield lambda work: started.append(pool.submit(work))
    for each in started:
        each.result()


@pytest.fixture
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    """The factory for this test's brokers. A cluster gets an empty virtual host and empty
    tables."""
    if getattr(request, "param", "embedded") == "embedded":
        yield Broker
        return
    from support.queues.cluster_broker import ClusterBroker

    monkeypatch = request.getfixturevalue("monkeypatch")
    # `peek`, `purge` and `redrive` wait a second for RabbitMQ, which a stalled machine can miss.
    monkeypatch.setattr("ciphermq.cluster.engine.browsing.browser._IDLE_TIMEOUT", TIMEOUT)
    monkeypatch.setattr("ciphermq.cluster.engine.administration._POLLS", 1000)
    postgres = request.getfixturevalue("cluster_database")
    leftovers.check_after_this_test(postgres.new_leftovers)
    in_background = request.getfixturevalue("cluster_cleanup")
    made: list[Broker] = []

    def make(*arguments: object, **options: object) -> Broker:
        made.append(ClusterBroker(vhost, postgres, *arguments, **options))
        return made[-1]

    with ExitStack() as stack:
        vhost = stack.enter_context(request.getfixturevalue("blue").vhost())
        yield make
        # RabbitMQ takes as long to delete a virtual host as most tests take to run.
        in_background(stack.pop_all().close)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(postgres.execute(_DELETE_ROWS))
    assert made, "this test has not run on the cluster: start its broker with `on=engine`"
