"""What a server of a cluster reports to operators beyond what one broker does."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from ciphermq._common.http.metrics import Values


class ClusterMonitor(Protocol):
    """Watches the system in which several servers share their queues."""

    @property
    def cluster_id(self) -> str:
        """A name that all servers of this cluster have, and no other server."""

    def shared_batches(self, queue: str) -> int:
        """Return the part of a queue's `messages_ready` that every server counts."""

    def warnings(self) -> list[str]:
        """Return a sentence for each fault that an operator must correct."""

    def metrics(self) -> Mapping[str, Values]:
        """Return values by the names of `ciphermq.server.metrics.FAMILIES`."""

    async def watch(self) -> None:
        """Keep warnings and metrics current, until cancelled."""


def store_warnings(engine: Mapping[str, Any], catalog: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each fault that the stats of an engine and a catalog show."""
    found = []
    if catalog.get("available") == 0:
        found.append("PostgreSQL is unreachable or read-only: the log has the reason")
    if count := engine.get("queues_recreated"):
        found.append(
            f"Queues that were gone from RabbitMQ and have lost their messages: {count}. "
            "The log names them"
        )
    if count := engine.get("repairs_refused"):
        found.append(
            f"Missing queues or exchanges that RabbitMQ refuses to declare again: {count}. "
            "The log has their names and the reason"
        )
    if engine.get("notices_refused"):
        found.append(
            "This server gets no notices of what other servers change: the log has the reason"
        )
    return found
