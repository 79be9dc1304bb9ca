"""One AMQP connection whose messages are encrypted for the broker, and decrypted for the client.

This module does no I/O. Some steps must wait for key records or a hardware token. When that
happens, the object `client` or `broker`, which handles that side's frames, stops and puts a
blocking function into its attribute `work`. The caller runs that function in a thread, and
afterwards calls `resume_client` or `resume_broker`.
"""

from __future__ import annotations

from ciphermq.errors import AmqpFault, CipherMQError
from ciphermq.proxy import limits
from ciphermq.proxy.sealing.channels import Channels
from ciphermq.proxy.sealing.delivering import BrokerStream
from ciphermq.proxy.sealing.publishing import ClientStream
from ciphermq.proxy.sealing.rules import VhostRules


class SealedConnection:
    """Both directions of a sealed connection. After each call, the caller sends the frames in
    `to_broker` and `to_client`, and empties both lists.
    """

    def __init__(
        self, rules: VhostRules, frame_max: int, channel_max: int, broker_frame_max: int = 0
    ) -> None:
        """Create the state of a connection that has just been opened.

        `frame_max` is the limit that the client has agreed to. `channel_max` is the broker's limit
        on this connection. `broker_frame_max` is the broker's frame size, if that is lower than the
        client's.
        """
        self.to_broker: list[bytes] = []
        self.to_client: list[bytes] = []
        frame_max = min(frame_max or limits.AMQP_FRAME, limits.AMQP_FRAME)
        channels = Channels(
            rules, self.to_broker, self.to_client, broker_frame_max or frame_max, channel_max
        )
        self.client = channels.client = ClientStream(channels)
        self.broker = channels.broker = BrokerStream(channels, frame_max)

    @property
    def fault(self) -> AmqpFault | None:
        """The framing error in either direction, or None.

        If there is one, the caller must send the frames that are ready, and end the session.
        """
        return self.broker.fault or self.client.fault

    def from_client(self, data: bytes) -> None:
        """Handle bytes from the client."""
        self.client.feed(data)

    def from_broker(self, data: bytes) -> None:
        """Handle bytes from the broker."""
        self.broker.feed(data)
        self._resume_waiting_client()

    def resume_client(self, error: CipherMQError | None = None) -> None:
        """Continue with the client's frames after the blocking `client.work` has run.

        `error` is the exception that it raised, if any.
        """
        self.client.resume(error)

    def resume_broker(self, error: CipherMQError | None = None) -> None:
        """Continue with the broker's frames after the blocking `broker.work` has run.

        `error` is the exception that it raised, if any.
        """
        self.broker.resume(error)
        self._resume_waiting_client()

    def _resume_waiting_client(self) -> None:
        """Retry the client's next frame, in case it was waiting for something from the broker."""
        if self.client.waits and self.client.work is None:
            self.client.resume()
