"""The cluster support that the 1.x extension registers with the engine."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from ciphermq.cluster.engine.peers.notices import RESEND
from ciphermq.cluster.engine.v1_support import EngineAccess, V1Support
from ciphermq.cluster.v1.publishes import V1Publishes
from ciphermq.cluster.v1.resending import V1Resends
from ciphermq.cluster.v1.sharing import share_sealed
from ciphermq.server.engine.interface import Published, PublishRequest


class ClusterV1:
    """Implements `V1Support`."""

    def __init__(self, engine: EngineAccess) -> None:
        self._engine = engine
        self._publishes = V1Publishes(
            engine.shared.v1_published,
            engine.publish,
            engine.publisher,
            engine.clock.retention,
            engine.broker.state.bounds.dedup_window_ms,
        )
        self._resends = V1Resends(engine.broker, engine.notices, engine.clock.steady, engine.wake)

    def publish(self, publish: PublishRequest) -> Awaitable[Published]:
        """Publish a message, unless any server has stored it before."""
        return self._publishes.publish(publish)

    def resend(self, client: str, batch_id: bytes) -> bool:
        """Redeliver a client's message, and return True if this server holds it.

        Otherwise ask the other servers to redeliver it, and return False.
        """
        return self._resends.request(client, batch_id)

    def on_notice(self, notice: str) -> None:
        """Handle another server's request to redeliver a 1.x message. Ignore other notices."""
        if notice.startswith(RESEND):
            self._resends.on_notice(notice)

    async def watch(self) -> None:
        """Requeue the sealed messages that clients of 1.x can't take, until cancelled."""
        engine = self._engine
        await share_sealed(engine.readers, engine.is_shared, engine.requeue_sealed)


MAKE_SUPPORT: Final[Callable[[EngineAccess], V1Support]] = ClusterV1
