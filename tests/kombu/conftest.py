"""A broker for each test, and Kombu connections to it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kombu_connections import Connect

import ciphermq.kombu  # noqa: F401 - a test may import too little of Kombu
from ciphermq import sync
from ciphermq.kombu import arguments
from ciphermq.server.settings import AccessRule
from kombu import Connection
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment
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
    "blue",
    "cluster_cleanup",
    "cluster_database",
    "engine",
    "pytest_generate_tests",
    "rabbitmq",
    "rabbitmq_shared",
]


@pytest.fixture(autouse=True)
def no_warning_was_logged() -> None:
    """A process logs each ignored argument once, also if a test runs on two engines."""
    arguments._warn_once.cache_clear()


@pytest.fixture(scope="session")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return make_deployment(tmp_path_factory.mktemp("kombu"), ["shop", "bob", "web", "worker"])


@pytest.fixture
def deployment(template: Deployment, tmp_path: Path) -> Deployment:
    return template.copy(tmp_path / "deployment")


@pytest.fixture
def broker(deployment: Deployment, engine: Engine) -> Iterator[Broker]:
    rule = AccessRule(
        clients=("web", "worker"),
        actions=("publish", "consume", "configure"),
        objects=("queue:shared.*", "exchange:shared.*"),
    )
    with background_broker(deployment, on=engine, access={"rules": (rule,)}) as broker:
        yield broker


@pytest.fixture
def connect(deployment: Deployment, broker: Broker) -> Iterator[Connect]:
    made: list[Connection] = []

    def connect(
        identity: str = "shop", path: str = "", options: str = "", **more: Any
    ) -> Connection:
        """`options` are added to the URL, `more` are transport options."""
        url = f"{broker.url}/{path}?identity={deployment.identity(identity)}{options}"
        made.append(Connection(url, transport_options=more))
        return made[-1]

    yield connect
    for connection in made:
        connection.release()


@pytest.fixture
def dead_letters(deployment: Deployment, broker: Broker) -> Callable[[str], list[tuple[str, str]]]:
    """The reason and the text of each dead letter of a queue, as the broker has them."""

    def of(queue: str) -> list[tuple[str, str]]:
        with sync.connect(broker.url, identity=deployment.identity("admin")) as admin:
            rows = admin.peek(f"dead.{queue}")
        return [(row["dead"]["reason"], row["dead"].get("detail", "")) for row in rows]

    return of
