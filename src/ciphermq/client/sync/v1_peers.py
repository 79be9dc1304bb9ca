"""The blocking version of `V1Peers`."""

from __future__ import annotations

import concurrent.futures

from ciphermq.client import v1_peers
from ciphermq.client.sync.loop import Loop, result_of
from ciphermq.protocol.message import Payload


class V1Peers:
    """Exchanges keys and messages with clients of CipherMQ 1.x.

    Get this object from `Client.v1`. The broker must have `[one_x]` enabled in its configuration.
    Registering and fetching keys work only with the broker's `cmq://` URL. A 1.x key is not signed,
    so it is used only after a person has confirmed (pinned) its fingerprint.
    """

    def __init__(self, loop: Loop, peers: v1_peers.V1Peers) -> None:
        self._loop = loop
        self._peers = peers

    def register_key(self) -> None:
        """Register this identity's 1.x key with the broker, so that 1.x senders can seal to it.

        Raises:
            ConfigError: The identity's `identity.toml` doesn't enable `[one_x]`.
            Refused: The broker refused the key.
            TransportError: The broker is unreachable, or doesn't serve 1.x clients.

        Cancellation:
            The broker may still carry out the request.
        """
        self._loop.run(self._peers.register_key())

    def public_key(self, client: str) -> bytes:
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
        return self._loop.run(self._peers.public_key(client))

    def send(
        self, to: str, payload: Payload, *, exchange: str = "", routing_key: str | None = None
    ) -> str:
        """Seal a message for a 1.x client, and wait until the broker has it on disk.

        The receiver can't verify who sent it. Keys are cached for five minutes.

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
        return self._loop.run(
            self._peers.send(to, payload, exchange=exchange, routing_key=routing_key)
        )

    def post(
        self, to: str, payload: Payload, *, exchange: str = "", routing_key: str | None = None
    ) -> concurrent.futures.Future[str]:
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
            The message may have been queued.
        """
        answer = self._loop.run(
            self._peers.post(to, payload, exchange=exchange, routing_key=routing_key)
        )
        return self._loop.start(result_of(answer))
