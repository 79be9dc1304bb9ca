"""What the cluster extension adds to a server. A single broker has none of these parts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from ciphermq._common.http.metrics import Values
from ciphermq.server.tls_reload import TlsReloader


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


class ClusterHealth(Protocol):
    """Says when a server's clients should use another server."""

    def outage(self) -> str | None:
        """Return why this server has been without its queues for long; None if it has not."""

    async def lacks_catalog_alone(self) -> bool:
        """Whether this server can't use the catalog, and another server says that it can."""


class CrlSharing(Protocol):
    """Exchanges CRLs with other servers, so that each uses the newest."""

    async def compare(self) -> None:
        """Adopt the other servers' newer CRLs, and offer this server's. Failures are logged."""

    async def watch(self) -> None:
        """Compare regularly, until cancelled."""


MakeCrlSharing = Callable[
    [TlsReloader, Callable[[], int], Callable[[], Awaitable[None]]], CrlSharing
]
"""Takes the server's TLS state, its clock, and a callback for when a newer CRL is in use."""


class EngineMove(Protocol):
    """Brings messages from another engine to the server's, while it serves clients."""

    async def copy_catalog(self) -> None:
        """Copy what the server's catalog lacks; called when that is started."""

    async def start(self, on_failure: Callable[[Exception], None]) -> None:
        """Begin; called when the engine is started, before clients can connect.

        `on_failure` is called if the move can't go on before the next start.
        """

    async def finish_queues(self) -> None:
        """Finish the queues that are partly moved, so that the move can be reversed cleanly.

        Called while clients go on; `stop` follows.
        """

    async def stop(self) -> None:
        """Stop, before the engine does, also after a failed start. The next start goes on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterParts:
    """The optional parts of a server. Each can be present without the others."""

    monitor: ClusterMonitor | None = None
    crl_sharing: MakeCrlSharing | None = None
    move: EngineMove | None = None
    health: ClusterHealth | None = None
