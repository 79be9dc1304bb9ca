"""The interfaces of the parts that the cluster extension adds. A single broker has none of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from ciphermq.http.metrics import Values
from ciphermq.server.certificates.tls_reload import TlsReloader


class ClusterMonitor(Protocol):
    """Monitors the shared store of a cluster's queues, such as RabbitMQ."""

    @property
    def cluster_id(self) -> str:
        """A name that all servers of this cluster have, and no other server."""

    def shared_batches(self, queue: str) -> int:
        """Return how many of a queue's batches are waiting in RabbitMQ.

        All servers of the cluster share these batches, so each server includes them in the queue's
        `messages_ready`.
        """

    def warnings(self) -> list[str]:
        """Return a sentence for each fault that an operator must correct."""

    def metrics(self) -> Mapping[str, Values]:
        """Return the cluster's metrics, keyed by their names in `monitoring.metrics`."""

    async def watch(self) -> None:
        """Keep warnings and metrics current, until cancelled."""


class ClusterHealth(Protocol):
    """Says when a server's clients should use another server."""

    def outage(self) -> str | None:
        """Return why this server has long been unable to reach its queues, or else None."""

    async def lacks_catalog_alone(self) -> bool:
        """Whether this server can't use the catalog, and another server says that it can."""


class CrlSharing(Protocol):
    """Exchanges CRLs with other servers, so that each uses the newest."""

    async def compare(self) -> None:
        """Adopt the other servers' newer CRLs, and offer this server's. Failures are logged."""

    async def watch(self) -> None:
        """Call `compare` regularly, until cancelled."""


MakeCrlSharing = Callable[
    [TlsReloader, Callable[[], int], Callable[[], Awaitable[None]]], CrlSharing
]
"""A factory for `CrlSharing`.

It takes the server's `TlsReloader`, its clock, and a callback to run when a newer CRL is in use.
"""


class StoreIds(Protocol):
    """Keeps the store id that clients see when the queues move to another engine."""

    async def prepare(self) -> None:
        """Inspect both engines' state. Called after the catalog's start, before the engine's."""

    async def reported(self, own: str) -> str:
        """Return the id to report in place of the store's `own`. Called once a move has started."""


class EngineMove(Protocol):
    """Moves messages from the former engine into the current one while clients are served."""

    on_begun: Callable[[], Awaitable[None]] | None
    """Awaited by `start` once the move can no longer be refused, and before any message moves."""
    on_emptied: Callable[[], None]
    """Called when the former engine has no more to give, before the move is reported complete."""

    async def copy_catalog(self) -> None:
        """Copy the entries that the server's catalog lacks. Called once the catalog has started."""

    async def start(self, on_failure: Callable[[Exception], None]) -> None:
        """Start the move. Called after the engine has started, before clients can connect.

        `on_failure` is called if the move can't continue until the server is restarted.
        """

    async def finish_queues(self) -> None:
        """Wait for the partly moved queues to reach the new engine, and begin no other queue.

        This is called when an operator asks for another move, usually back to the former engine,
        while this move is still running. Waiting avoids leaving a queue's messages split between
        the two engines. The wait ends early if the move stalls. Clients are still served during
        this call, and `stop` is called next.
        """

    async def stop(self) -> None:
        """Stop the move. The server's next start resumes it.

        Called before the engine stops, and also after a failed start.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterParts:
    """The optional parts of a server. Each can be present without the others."""

    monitor: ClusterMonitor | None = None
    crl_sharing: MakeCrlSharing | None = None
    move: EngineMove | None = None
    health: ClusterHealth | None = None
    store_ids: StoreIds | None = None
