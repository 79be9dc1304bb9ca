"""The engine on a real RabbitMQ and a real PostgreSQL."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from support.engine_conformance import EngineConformance, Make
from support.rabbitmq import Node, Vhost
from support.rabbitmq_kit import options

pytestmark = pytest.mark.extended


class TestRabbitMQ(EngineConformance):
    """Everything that the engine guarantees."""

    @pytest.fixture
    def make(self, vhost: Vhost, topology: PostgresTopology) -> Make:
        return lambda: RabbitEngine(options(vhost), topology)


if "NEWER_RABBITMQ" in os.environ:  # support/newer_rabbitmq.py says how to get it

    class TestNewerRabbitMQ(TestRabbitMQ):
        """The same on RabbitMQ 4."""

        @pytest.fixture
        def vhost(self, newer: Node) -> Iterator[Vhost]:
            with newer.vhost() as vhost:
                yield vhost
