"""Two applications with a sealing proxy each, and RabbitMQ between them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from ciphermq.amqp.records import export_records
from support.queues.deployment import make_deployment
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import Node, Vhost
from support.rabbit.sealed_amqp import Company


class Shop:
    """The shop seals orders for the billing service. Each has a proxy of its own."""

    def __init__(self, home: Path, node: Node) -> None:
        self.node = node
        self.deployment = make_deployment(home, clients=["shop", "billing", "eve"])
        self.keys = home / "keys"
        for name in ("shop", "billing", "eve"):
            export_records(self.deployment.load(name), self.keys)
        self.proxies: dict[str, Proxy] = {}
        self.ports: dict[str, int] = {}

    def start(self, name: str) -> Proxy:
        proxy = self.proxies[name] = Proxy().__enter__()
        proxy("SEAL", "IDENTITY", str(self.deployment.identity(name)), str(self.keys))
        proxy.farm("here", self.node)
        proxy("MAP", "DEFAULT", "here")
        self.ports[name] = proxy.listen()
        return proxy

    def stop(self) -> None:
        for proxy in self.proxies.values():
            proxy.__exit__(None, None, None)

    def rules(self, vhost: str, *options: str) -> None:
        """What the shop publishes anywhere is for billing, and billing takes it."""
        self.proxies["shop"]("SEAL", "PUBLISH", f"orders {vhost}", vhost, "*", "#", "TO", "billing")
        self.proxies["billing"]("SEAL", "CONSUME", vhost, "*", f"orders {vhost}", "shop", *options)

    @contextmanager
    def channel(self, name: str | None, vhost: str) -> Iterator[BlockingChannel]:
        """A channel through that application's proxy, or to RabbitMQ itself."""
        url = self.node.url(vhost, port=None if name is None else self.ports[name])
        connection = pika.BlockingConnection(pika.URLParameters(url))
        try:
            yield connection.channel()
        finally:
            if connection.is_open:
                connection.close()


@pytest.fixture(scope="module")
def proxies(tmp_path_factory: pytest.TempPathFactory, rabbitmq) -> Iterator[Shop]:
    shop = Shop(tmp_path_factory.mktemp("shop"), rabbitmq.start("blue"))
    try:
        shop.start("shop")
        shop.start("billing")
        yield shop
    finally:
        shop.stop()


@pytest.fixture
def shop(proxies: Shop, blue: Node) -> Shop:
    return proxies


@pytest.fixture
def vhost(blue: Node) -> Iterator[Vhost]:
    with blue.vhost() as made:
        yield made


@pytest.fixture(scope="module")
def company(tmp_path_factory: pytest.TempPathFactory) -> Company:
    return Company(tmp_path_factory.mktemp("company"))
