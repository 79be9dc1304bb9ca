"""The engine that keeps its queues in a RabbitMQ cluster. Start reading at `engine.py`.

Three words are used throughout this package. A *reader* is the AMQP channel on which a server reads
one queue for one client. A *notice* is a short text that a server broadcasts to all servers through
RabbitMQ. The *catalog* is the PostgreSQL database that the servers share.
"""

from __future__ import annotations

from ciphermq.cluster.engine.engine import RabbitEngine
from ciphermq.cluster.engine.nodes.connections import ClusterOptions

__all__ = ["ClusterOptions", "RabbitEngine"]
