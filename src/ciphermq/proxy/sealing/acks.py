"""Acknowledgements on one channel: the client's, and the proxy's own for refused messages.

The proxy refuses a delivery that fails verification: it copies the message to another queue, and
acknowledges the original itself. A delivery can be acknowledged only on its own channel, so the
proxy has to use the client's channel, without the client noticing:

- A refused message is acknowledged when its copy is stored. Until then the proxy holds any
  `multiple` acknowledgement from the client that would cover it, and any later methods that must
  not overtake that acknowledgement.
- On a transacted channel an acknowledgement takes effect at a commit. If the client's transaction
  is empty, the proxy sends a Commit itself, and hides the answer from the client. Otherwise the
  proxy's acknowledgement joins the client's transaction, and is sent again after a rollback. So
  the refused message counts against the prefetch limit until that transaction ends.
- RabbitMQ closes the connection if any method arrives while it is processing a commit. So the proxy
  sends nothing between the client's Commit and its answer.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from ciphermq.proxy.sealing import frames

_MULTIPLE: Final = 1
"""The `multiple` bit of Ack and Nack."""
_SETTLING: Final = frozenset({frames.ACK, frames.NACK, frames.REJECT})
_ENDING: Final = frozenset({frames.TX_COMMIT, frames.TX_ROLLBACK})


class ChannelAcks:
    """Orders the acks and rejects that the client and the proxy both send on one channel."""

    __slots__ = (
        "_commits", "_dirty", "_held", "_number", "_ready", "_refused", "_to_broker",
        "_uncommitted", "closed", "transacted",
    )  # fmt: skip

    def __init__(self, number: int, to_broker: list[bytes]) -> None:
        """Create the state of channel `number`. Frames for the broker are appended to
        `to_broker`.
        """
        self.transacted = False
        self.closed = False
        """Whether the channel is closed or closing: nothing more is sent on it."""
        self._number = number
        self._to_broker = to_broker
        self._refused: set[int] = set()
        """The tags of deliveries that the proxy has withheld, and not yet acked or rejected."""
        self._ready: list[tuple[int, bytes]] = []
        """The proxy's Ack or Reject frames that can be sent now, each with its delivery tag."""
        self._held: deque[bytes] = deque()
        """The client's methods that are being held back, in order.

        The first of them, such as a `multiple` Ack, would also affect a message that the proxy has
        withheld from the client and is still copying to another queue.
        """
        self._dirty = False
        """Whether the client has published or acknowledged in the present transaction."""
        self._uncommitted: list[bytes] = []
        """The proxy's own acks that have joined the client's current transaction.

        They must be sent again if the client rolls back.
        """
        self._commits: deque[bool] = deque()
        """For each unanswered Commit, whether the client (and not the proxy) sent it."""

    # --- the client -------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether the client's acks need no special handling, so the caller may skip `send`."""
        return not (self._refused or self._held or self.transacted)

    @property
    def holds_transaction_end(self) -> bool:
        """Whether the client's Commit or Rollback is being held back.

        A later Publish must then wait too, or it would join the wrong transaction.
        """
        return any(payload[:4] in _ENDING for payload in self._held)

    @property
    def holds_close(self) -> bool:
        """Whether the client's Close is being held back. The broker has not seen it, and won't
        answer it.
        """
        return any(payload[:4] == frames.CHANNEL_CLOSE for payload in self._held)

    def send(self, payload: bytes) -> None:
        """Forward a method of the client to the broker, or hold it back if it must wait.

        The method is an Ack, Nack, Reject, Recover, Commit, Rollback or Close. It must wait if it
        would affect a refused message that the proxy is still copying, or if earlier methods are
        waiting.

        This class holds back none of the client's other frames, because a client might not read its
        socket until it has sent them.
        """
        if self._held or (self._refused and self._covers_refused(payload)):
            self._held.append(payload)
        else:
            self._forward(payload)

    def published(self) -> None:
        """Note that the client has published in the current transaction."""
        self._dirty = True

    def _covers_refused(self, payload: bytes) -> bool:
        name = payload[:4]
        if name in (frames.ACK, frames.NACK) and payload[12] & _MULTIPLE:
            tag = int.from_bytes(payload[4:12], "big")
            return not tag or tag > min(self._refused)
        return name in (frames.RECOVER, frames.RECOVER_ASYNC)

    def _forward(self, payload: bytes) -> None:
        name = payload[:4]
        self._to_broker.append(frames.method(self._number, name, payload[4:]))
        if name == frames.CHANNEL_CLOSE:
            self.closed = True
        elif name in _SETTLING:
            self._dirty = self.transacted
        elif name in _ENDING:
            own, self._uncommitted, self._dirty = self._uncommitted, [], False
            if name == frames.TX_COMMIT:
                self._commits.append(True)
            elif own:
                self._send_own(own)

    # --- the proxy --------------------------------------------------------------------------------

    def refuse(self, tag: int) -> None:
        """Record that the delivery `tag` is withheld from the client.

        The caller acks or rejects the delivery later, with `settle`.
        """
        self._refused.add(tag)

    def settle(self, tag: int, name: bytes, *, requeue: bool = False) -> None:
        """Ack or reject a delivery that the proxy has withheld from the client.

        `name` says which of the two methods to send. The method may have to wait, for example while
        a Commit is unanswered.
        """
        arguments = tag.to_bytes(8, "big") + bytes([requeue])
        self._ready.append((tag, frames.method(self._number, name, arguments)))
        self._flush()

    def committed(self) -> bool:
        """Handle the broker's CommitOk. Return whether it answers a Commit of the client."""
        clients = self._commits.popleft() if self._commits else True
        self._flush()
        return clients

    def _flush(self) -> None:
        if self.closed or any(self._commits):
            return
        if self._ready:
            ready, self._ready = self._ready, []
            self._refused.difference_update(tag for tag, _ in ready)
            self._send_own([frame for _, frame in ready])
        held = self._held
        while held and not (self._refused and self._covers_refused(held[0])):
            self._forward(held.popleft())

    def _send_own(self, own: list[bytes]) -> None:
        self._to_broker += own
        if self._dirty:
            self._uncommitted += own
        elif self.transacted:
            self._to_broker.append(frames.method(self._number, frames.TX_COMMIT))
            self._commits.append(False)
