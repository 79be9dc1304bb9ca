"""A vhost to move."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.rabbit.moving import Site
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import Node, RabbitMQ, newer

__all__ = ["crossing", "crossing_alone", "newer", "site"]


def _between(nodes: RabbitMQ, proxy: Proxy) -> tuple[Proxy, int]:
    for name in ("blue", "green"):
        proxy.farm(name, nodes.start(name))
    return proxy, proxy.listen()


@pytest.fixture(scope="session")
def crossing(rabbitmq: RabbitMQ) -> Iterator[tuple[Proxy, int]]:
    """One proxy for all moves, which knows both farms; and the port it listens on."""
    with Proxy() as proxy:
        yield _between(rabbitmq, proxy)


@pytest.fixture(scope="session")
def crossing_alone(rabbitmq: RabbitMQ) -> Iterator[tuple[Proxy, int]]:
    """Like `crossing`, in front of the nodes of `rabbitmq_alone`."""
    with Proxy() as proxy:
        with rabbitmq.alone() as nodes:
            found = _between(nodes, proxy)
        yield found


@pytest.fixture
def site(crossing: tuple[Proxy, int], blue: Node, green: Node, tmp_path: Path) -> Iterator[Site]:
    """A vhost at blue."""
    with blue.vhost() as vhost:
        made = Site(*crossing, vhost, green, tmp_path / "state")
        try:
            yield made
        finally:
            made.close()
