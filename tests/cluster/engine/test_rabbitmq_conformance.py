"""The engine on a real RabbitMQ and a real PostgreSQL."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from cluster.helpers.rabbitmq_kit import options
from support.queues.engine_conformance import EngineConformance, Make
from support.rabbit.rabbitmq import Node, Vhost

pytestmark = pytest.mark.extended


class TestRabbitMQ(EngineConformance):
    """Everything that the engine guarantees."""

    @pytest.fixture
    def make(self, vhost: Vhost, topology: PostgresTopology) -> Make:
        return lambda: RabbitEngine(options(vhost), topology)


if "NEWER_RABBITMQ" in os.environ:  # support/rabbit/newer_rabbitmq.py says how to get it

    class TestNewerRabbitMQ(TestRabbitMQ):
        """The same on RabbitMQ 4."""

        @pytest.fixture
        def vhost(self, newer: Node) -> Iterator[Vhost]:
            with newer.vhost() as vhost:
                yield vhost
