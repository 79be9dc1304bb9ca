"""Redelivers a CipherMQ 1.x message on request, from whichever server holds it.

The request comes from the client that sent the message.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from ciphermq.cluster.engine.peers.notices import RESEND, ServerNotices
from ciphermq.errors import NotFound, Refused
from ciphermq.server.broker import Broker


class V1Resends:
    """Handles requests to redeliver a 1.x message, from clients and from other servers."""

    def __init__(
        self,
        broker: Broker,
        notices: ServerNotices,
        clock: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        """Connect to the engine's other parts. `wake` starts a round of deliveries."""
        self._broker = broker
        self._notices = notices
        self._clock = clock
        self._wake = wake

    def request(self, client: str, batch_id: bytes) -> bool:
        """Redeliver a client's message, and return True if this server holds it.

        Otherwise ask the other servers to redeliver it, and return False.
        """
        try:
            self._broker.requeue(client, batch_id, self._clock())
        except NotFound:
            self._notices.send(f"{RESEND}{client} {batch_id.hex()}")
            return False
        self._wake()
        return True

    def on_notice(self, notice: str) -> None:
        """Handle another server's request to redeliver a 1.x message, if this server holds it."""
        client, batch_id = notice.removeprefix(RESEND).split()
        with suppress(Refused):
            self._broker.requeue(client, bytes.fromhex(batch_id), self._clock())
            self._wake()
