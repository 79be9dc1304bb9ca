"""The extension point through which the engine loads its support for CipherMQ 1.x clients."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, NoReturn, Protocol

from ciphermq._common.extensions import Seam
from ciphermq._common.installed import missing_extension
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine.peers.notices import ServerNotices
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.cluster.engine.reading.reader import QueueReader, QueueReaders
from ciphermq.server.broker import Broker
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.interface import Published, PublishRequest

_PURPOSE: Final = "a message of CipherMQ 1.x"


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineAccess:
    """The parts of a running engine that the support for 1.x uses."""

    broker: Broker
    shared: PostgresTopology
    notices: ServerNotices
    publisher: ConfirmedPublisher
    readers: QueueReaders
    clock: BrokerClock
    publish: Callable[[PublishRequest], Awaitable[Published]]
    """Sends a message to RabbitMQ."""
    wake: Callable[[], None]
    """Starts a round of deliveries to clients."""
    is_shared: Callable[[QueueReader], bool]
    """Whether other clients consume a reader's queue, too."""
    requeue_sealed: Callable[[QueueReader], Awaitable[None]]
    """Requeues those of a reader's prefetched batches that are not in the 1.x format and that no
    client holds.
    """


class V1Support(Protocol):
    """Handles the messages of 1.x for one engine."""

    def publish(self, publish: PublishRequest) -> Awaitable[Published]:
        """Publish a message, unless any server has stored it before."""

    def resend(self, client: str, batch_id: bytes) -> bool:
        """Redeliver a client's message, and return True if this server holds it.

        Otherwise ask the other servers to redeliver it, and return False.
        """

    def on_notice(self, notice: str) -> None:
        """Handle a server's notice about 1.x messages. Ignore other notices."""

    async def watch(self) -> None:
        """Do the background work, until cancelled."""


class _WithoutV1:
    """The `V1Support` of an installation without the extension."""

    def publish(self, publish: PublishRequest) -> NoReturn:
        raise missing_extension(_PURPOSE, "v1")

    def resend(self, client: str, batch_id: bytes) -> NoReturn:
        raise missing_extension(_PURPOSE, "v1")

    def on_notice(self, notice: str) -> None:
        pass

    async def watch(self) -> None:
        pass


_SEAM: Final = Seam[Callable[[EngineAccess], V1Support]]("cluster_protocols")


def v1_support(engine: EngineAccess) -> V1Support:
    """Return the support for 1.x. Without its extension, return one that raises `NotInstalled`."""
    make = _SEAM.find("v1", needed_by=_PURPOSE)
    return _WithoutV1() if make is None else make(engine)
