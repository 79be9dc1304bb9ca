"""What a server of a cluster reports to operators beyond what one broker does."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from ciphermq.http.metrics import Values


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
