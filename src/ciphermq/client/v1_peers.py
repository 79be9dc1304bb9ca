"""The type of `Client.v1`, and the hook through which the extension ``ciphermq.v1`` provides it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from ciphermq._common.extensions import Seam
from ciphermq.client.context import ClientContext
from ciphermq.client.sending.publisher import OrderedPublisher
from ciphermq.protocol.message import Payload


class V1Peers(Protocol):
    """Exchanges keys and messages with clients of CipherMQ 1.x.

    Get this object from `Client.v1`. The broker must have `[one_x]` enabled in its configuration.
    Registering and fetching keys work only with the broker's `cmq://` URL. A 1.x key is used
    only after a person has confirmed (pinned) its fingerprint.
    """

    async def register_key(self) -> None:
        """Register this identity's 1.x key with the broker, so that 1.x senders can seal to it.

        The key is signed. `ciphermq sender` uses it until the identity's present certificate
        expires, so register it again after a renewal.

        Raises:
            ConfigError: The identity's `identity.toml` doesn't enable `[one_x]`.
            Refused: The broker refused the key.
            TransportError: The broker is unreachable, or doesn't serve 1.x clients.

        Cancellation:
            The broker may still carry out the request.
        """

    async def public_key(self, client: str) -> bytes:
        """Fetch a client's 1.x key, bypassing the cache, and check its pinned fingerprint.

        Args:
            client: The client id.

        Returns:
            The public key.

        Raises:
            UnknownReceiver: The client has registered no 1.x key.
            KeyNotPinned: Nobody has pinned a fingerprint for the client.
            PinnedKeyChanged: The broker's key is not the pinned one.
            KeyRecordMalformed: The broker's answer is not a key.
            TransportError: The broker is unreachable, or doesn't serve 1.x clients.

        Cancellation:
            Has no effect on the broker.
        """

    async def send(
        self, to: str, payload: Payload, *, exchange: str = "", routing_key: str | None = None
    ) -> str:
        """Seal a message for a 1.x client, and wait until the broker has it on disk.

        The message is signed, which only `ciphermq receiver` verifies. Keys are cached for five
        minutes.

        Args:
            to: The 1.x client that can open the message.
            payload: Bytes, another buffer, or text, which is sent as UTF-8.
            exchange: The exchange to send through; empty for the default exchange.
            routing_key: The routing key. The default is `to`.

        Returns:
            The message's 1.x id.

        Raises:
            ConfigError: The identity's `identity.toml` doesn't set `one_x.dialect`.
            UsageError: The exchange or the routing key has white space.
            UnknownReceiver: The client has registered no 1.x key.
            KeyNotPinned: Nobody has pinned a fingerprint for the client.
            PinnedKeyChanged: The broker's key is not the pinned one.
            KeyRecordMalformed: The broker's answer is not a key.
            Refused: The broker did not store the message.
            TransportError: The key can't be fetched, or no confirmation came. In the latter case
                the message may have been stored.

        Cancellation:
            A message that was already sent may still be stored.
        """

    async def post(
        self, to: str, payload: Payload, *, exchange: str = "", routing_key: str | None = None
    ) -> asyncio.Future[str]:
        """Seal and queue a message for a 1.x client, and wait only while the send window is full.

        Messages that are posted one after the other keep their order.

        Args:
            to: The 1.x client that can open the message.
            payload: Bytes, another buffer, or text, which is sent as UTF-8.
            exchange: The exchange to send through; empty for the default exchange.
            routing_key: The routing key. The default is `to`.

        Returns:
            A future of the message's 1.x id. It fails with the broker's refusal, `WaitTimeout` or
            `ConnectionLost`.

        Raises:
            ConfigError: The identity's `identity.toml` doesn't set `one_x.dialect`.
            UsageError: The exchange or the routing key has white space.
            UnknownReceiver: The client has registered no 1.x key.
            KeyNotPinned: Nobody has pinned a fingerprint for the client.
            PinnedKeyChanged: The broker's key is not the pinned one.
            KeyRecordMalformed: The broker's answer is not a key.
            TransportError: The key can't be fetched, or the window stayed full for `send_timeout`.

        Cancellation:
            Nothing is sent.
        """


V1PeersFactory = Callable[[ClientContext, OrderedPublisher], V1Peers]

V1_PEERS: Final = Seam[V1PeersFactory]("client_peers")
"""The hook with which the extension registers the function that makes a client's `V1Peers`."""
