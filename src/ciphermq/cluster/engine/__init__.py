"""The engine that keeps its queues in a RabbitMQ cluster. Start reading at `engine.py`."""

from __future__ import annotations

from ciphermq.cluster.engine.connections import ClusterOptions
from ciphermq.cluster.engine.engine import RabbitEngine

__all__ = ["ClusterOptions", "RabbitEngine"]
