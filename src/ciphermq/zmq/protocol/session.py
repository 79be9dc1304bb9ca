"""Carries one TLS session in ZeroMQ messages, with sequence numbers and flow control.

ZeroMQ keeps the order of messages on a path, but silently drops some: when a socket's queue is
full, a proxy on the way fails, or a connection breaks. TLS tolerates no gap. So messages are
numbered: a duplicate is dropped, and a missing one ends the session with an error. Control messages
(ACK and PING) say how many data messages were sent, so that a missing last message is noticed too.

A flow-control window keeps the queues between the two sides from filling up: each side may have
only so many messages and bytes in flight until the other acknowledges them. The acknowledgement is
in the header of every message. A side also sends a separate acknowledgement once it has processed
half of the window's bytes, or a quarter of its messages. The sender can keep going with the rest of
the window meanwhile.

A REQ socket must get exactly one answer for each of its messages. So the server holds back its data
for such a client until it owes an answer, and sends an empty answer if it has no data.
"""

from __future__ import annotations

import ssl
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from ciphermq._common.limits import KIB, MIB
from ciphermq.errors import ConnectionLost, TransportError, UsageError
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport import tls_errors
from ciphermq.transport.tls_pump import TlsPump
from ciphermq.zmq.protocol import limits
from ciphermq.zmq.protocol.packet import BARE, DELIMITER, Buffer, Envelope, PacketHeader, PacketKind

_JOINED_BELOW: Final = 16 * KIB
"""TLS bytes up to this size are copied into the header's frame, because a separate frame would cost
ZeroMQ more than the copy.
"""

_MAX_REASON: Final = 200
"""The most characters kept of the reason in a RESET message, which is not authenticated."""


def check_context(context: ssl.SSLContext, server_name: str | None = None) -> None:
    """Raise `UsageError` if no TLS session can begin with this context and server name.

    Sockets call this when they are given a context. If the error came only when a session begins,
    in the background, it would not reach the application.
    """
    right = "server_context()" if server_name is None else "client_context() and a server_name"
    if not hasattr(context, "wrap_bio"):  # such as the `zmq.Context` that pyzmq's sockets take
        given = f"{type(context).__module__}.{type(context).__name__}"
        raise UsageError(f"a socket needs a TLS context, not a {given}; give it a {right}")
    try:
        TlsPump(context, server_name=server_name)
    except (ssl.SSLError, ValueError) as error:
        reason = getattr(error, "reason", None) or error
        raise UsageError(f"no TLS session can begin: {reason}; give it a {right}") from None


ZMQ_WINDOW: Final = 8 * MIB
"""The flow-control window: the most bytes that a session may send before the peer has processed
them. The window keeps a fast network busy, and bounds the memory that a stalled peer costs.
"""

ZMQ_WINDOW_MESSAGES: Final = 256
"""The flow-control window, counted in ZeroMQ messages.

A ROUTER silently drops messages above its high-water mark, which is 1000 for each peer by default.
"""


class TlsSession:
    """One side of a TLS session. Every error is a `TransportError`, and ends the session."""

    def __init__(
        self,
        pump: TlsPump,
        kind: PacketKind,
        token: bytes,
        *,
        role: Role,
        where: str,
        before: Sequence[bytes] = (DELIMITER,),
        now: float,
    ) -> None:
        """Create the session. `kind` is the kind of its data messages: DATA, REQUEST or BARE.

        `where` names the peer in errors. `before` holds the ZeroMQ frames that precede the header
        in each message: the routing envelope, if any, and the empty delimiter.
        """
        self.pump = pump
        self.kind = kind
        self.strict = kind is not PacketKind.DATA
        """Whether one side is a REQ socket, which alternates requests and answers."""
        self.token = token
        self.role = role
        self.where = where
        self.heard = now
        """When the last message arrived from the peer."""
        self.began = now
        self.confirmed = False
        """Whether a message has arrived from the peer since this side finished its handshake. In
        TLS 1.3, a client finishes its handshake before the server has checked the client's
        certificate. So the client knows that it was accepted only when the server's next message
        arrives.
        """
        self.error: TransportError | None = None
        """Why the session has ended."""
        self.peer_certificate = b""
        """The peer's certificate in DER, or empty until the handshake is finished."""
        self.before = before
        """The frames that precede the header in every message of this session."""
        self._chunks: list[bytes] = []
        self._out = 0
        self._sizes: deque[int] = deque()
        self._in_flight = 0
        self._in = 0
        self._processed = 0
        self._reported = 0
        self._unprocessed_bytes = 0
        self._unreported_bytes = 0
        self._answers_owed = 0
        self._ack_due = False
        self._ack_kind = PacketKind.ACK
        """The kind of the next message without data. It is ACK, or PING after `ask_soon`."""

    # --- state --------------------------------------------------------------------------------

    @property
    def established(self) -> bool:
        """Whether this side has finished its handshake."""
        return self.pump.established

    @property
    def has_capacity(self) -> bool:
        """Whether flow control allows more data to be sent before the peer acknowledges some."""
        return self._in_flight < ZMQ_WINDOW and len(self._sizes) < ZMQ_WINDOW_MESSAGES

    @property
    def untaken(self) -> int:
        """Bytes sent that the peer has not acknowledged."""
        return self._in_flight

    @property
    def sent(self) -> int:
        """Number of messages with data sent so far."""
        return self._out

    @property
    def acknowledged(self) -> int:
        """Number of messages that the peer has acknowledged."""
        return self._out - len(self._sizes)

    @property
    def owes(self) -> int:
        """How many of the peer's messages this server has yet to answer, if the peer is a REQ.

        With a well-behaved peer this is at most 1, because a REQ socket waits for each answer.
        """
        return self._answers_owed

    @property
    def records(self) -> int:
        """The number of TLS records sent or received, whichever is greater."""
        return max(self.pump.records_in, self.pump.records_out)

    # --- incoming -----------------------------------------------------------------------------

    def accept(self, head: PacketHeader, size: int, now: float) -> bool:
        """Process the header of a message that has `size` TLS bytes.

        Return True if the message has data to decrypt, and False if it is a duplicate or only a
        control message. Raises `ConnectionLost` when an earlier message is missing, or when the
        message exceeds the flow-control window.
        """
        self.heard = now
        self.confirmed = self.established
        if head.kind is not PacketKind.BARE:
            self._acknowledge(head.processed)
            self.check_number(head.number)
        if head.kind is PacketKind.PING:
            self._ack_due = True
        if head.kind > PacketKind.REQUEST or (
            head.kind is not PacketKind.BARE and head.number < self._in
        ):
            return False
        self._in += 1
        self._unprocessed_bytes += size
        # Enforce the flow-control window. Otherwise a peer could make this side store any amount of
        # data.
        most = limits.MAX_ZMQ_MESSAGE if self.strict else ZMQ_WINDOW
        many = self._in - self._processed > 2 * ZMQ_WINDOW_MESSAGES
        if many or self._unprocessed_bytes > most + ZMQ_WINDOW:
            raise self.fail(
                ConnectionLost(
                    f"the {self.role.peer.value} at {self.where} sends more than its window allows"
                )
            )
        if self.role is Role.SERVER and self.strict:
            self._answers_owed += 1
        return True

    def check_number(self, number: int) -> None:
        """Raise `ConnectionLost` if some of the peer's messages are missing.

        `number` is how many messages the peer says that it has sent.
        """
        if number > self._in:
            raise self.fail(
                ConnectionLost(
                    f"the {self.role.peer.value} at {self.where} has sent {number} messages of "
                    f"which {self._in} have come: a hop on the way lost or reordered some"
                )
            )

    def _acknowledge(self, processed: int) -> None:
        while self._sizes and self.acknowledged < processed:
            self._in_flight -= self._sizes.popleft()

    def feed(self, data: Buffer) -> None:
        """Pass TLS the bytes of the message that `accept` has just accepted, if it has any."""
        if len(data):
            self.pump.receive(data)

    def do_handshake(self) -> bool:
        """Continue the handshake; returns whether it is finished."""
        try:
            done = self.pump.handshake()
        except ssl.SSLError as error:
            raise self.fail(tls_errors.explain(error, self.role.peer, self.where)) from error
        finally:
            self.gather()
        if done:
            self.peer_certificate = self.pump.peer_certificate
        return done

    def fill(self, buffer: memoryview) -> int:
        """Decrypt as much received data as fits into `buffer`, and return its size."""
        try:
            return self.pump.fill(buffer)
        except ssl.SSLError as error:
            self.gather()
            raise self.fail(tls_errors.explain(error, self.role.peer, self.where)) from error

    def take(self) -> None:
        """Mark all messages received so far as processed, so that they can be acknowledged."""
        self._processed = self._in
        self._unreported_bytes += self._unprocessed_bytes
        self._unprocessed_bytes = 0

    def take_one(self, size: int) -> None:
        """Mark one more message, of `size` TLS bytes, as processed."""
        self._processed += 1
        self._unreported_bytes += size
        self._unprocessed_bytes -= size

    # --- outgoing -----------------------------------------------------------------------------

    def write(self, data: Buffer) -> None:
        """Encrypt `data` for the next message."""
        self.pump.write(data)

    def end(self) -> None:
        """Send close_notify with the next message."""
        self.pump.end()
        self.gather()

    def ask(self) -> list[Buffer]:
        """Return a PING, a control message that asks the peer to answer with an ACK."""
        return [
            *self.before,
            PacketHeader(PacketKind.PING, self.token, self._out, self._report_processed()).encode(),
        ]

    def fail(self, error: TransportError) -> TransportError:
        """End the session with `error`, unless it has already failed. Return the first error."""
        if self.error is None:
            self.error = error
        return self.error

    def reset(self, body: Iterable[Buffer]) -> TransportError:
        """Handle a RESET from a peer that has no such session; return the resulting error."""
        encoded = bytes(next(iter(body), b""))[: 4 * _MAX_REASON]
        reason = encoded.decode(errors="replace")[:_MAX_REASON]
        said = "".join(char if char.isprintable() else "?" for char in reason)
        return self.fail(
            ConnectionLost(
                f"the {self.role.peer.value} at {self.where} has dropped this session: {said}"
            )
        )

    def gather(self) -> None:
        """Collect OpenSSL's output for the next message."""
        if data := self.pump.outgoing():
            self._chunks.append(data)

    def message(self) -> list[Buffer] | None:
        """Return the next ZeroMQ message to send, or None if there is nothing to send.

        The message has all data that was written since the previous message. If the peer is a REQ
        client, the result is None unless that client is waiting for an answer.
        """
        if self.strict and self.role is Role.SERVER and not self._answers_owed:
            return None
        self.gather()
        if self._chunks:
            return self._data()
        if self.kind is not PacketKind.DATA:
            return None
        return self._ack_message() if self.due else None

    @property
    def due(self) -> bool:
        """Whether the session has TLS bytes, an acknowledgement or a PING to send."""
        return (
            bool(self._chunks)
            or self._ack_due
            or self._unreported_bytes >= ZMQ_WINDOW // 2
            or self._processed - self._reported >= ZMQ_WINDOW_MESSAGES // 4
        )

    def greet(self) -> None:
        """Schedule an ACK, which tells the client that the server has accepted its session."""
        self._ack_due = True

    def ask_soon(self) -> None:
        """Schedule a PING after the data that is ready, so that the peer acknowledges at once."""
        self._ack_due = True
        self._ack_kind = PacketKind.PING

    def reset_notice(self, reason: str) -> list[Buffer]:
        """Return the RESET which tells the peer that this side has dropped the session."""
        head = PacketHeader(PacketKind.RESET, self.token, self._out, 0).encode()
        return [*self.before, head, reason.encode()[: 4 * _MAX_REASON]]

    def tell_soon(self) -> None:
        """Schedule an ACK if any processed message is unacknowledged, even a single one."""
        self._ack_due |= self._processed > self._reported

    def alert(self) -> list[Buffer] | None:
        """Return the message with a failed session's TLS alert, or None if none can be sent now."""
        self.gather()
        return self.message() if self._chunks else None

    def tell(self) -> list[Buffer] | None:
        """Return an ACK if some processed messages are not acknowledged yet, and otherwise None."""
        return self._ack_message() if self._processed > self._reported else None

    def answer(self) -> list[Buffer]:
        """Return a reply for a REQ client when the application has no answer for it.

        A REQ socket needs a reply to every message. This reply is empty, unless there are TLS bytes
        to send, such as those of the handshake.
        """
        if self._chunks:
            return self._data()
        self._answers_owed -= 1
        if self.kind is PacketKind.BARE:
            return [*self.before, b""]
        return self._ack_message()

    def _ack_message(self) -> list[Buffer]:
        head = PacketHeader(self._ack_kind, self.token, self._out, self._report_processed())
        self._ack_due = False
        self._ack_kind = PacketKind.ACK
        return [*self.before, head.encode()]

    def _report_processed(self) -> int:
        self._reported = self._processed
        self._unreported_bytes = 0
        return self._processed

    def _data(self) -> list[Buffer]:
        chunks, self._chunks = self._chunks, []
        if self._answers_owed:
            self._answers_owed -= 1
        if self.kind is PacketKind.BARE:
            return [*self.before, chunks[0] if len(chunks) == 1 else b"".join(chunks)]
        number, size = self._out, sum(map(len, chunks))
        self._out += 1
        if self.strict:  # a REQ needs no flow control: it alternates requests and answers
            self._processed = self._in
        else:
            self._sizes.append(size)
            self._in_flight += size
        head = PacketHeader(self.kind, self.token, number, self._report_processed()).encode()
        at = small = 0
        while at < len(chunks) and small + len(chunks[at]) < _JOINED_BELOW:
            small += len(chunks[at])
            at += 1
        if at:
            head = b"".join((head, *chunks[:at]))
        return [*self.before, head, *chunks[at:]]


def reset_message(envelope: Envelope, head: PacketHeader, reason: str) -> list[Buffer]:
    """Return a message that tells a peer that its session is unknown or has ended.

    `head` is the header of the peer's message, and identifies the session.
    """
    if head is BARE:
        return [*envelope, DELIMITER, b""]
    answer = PacketHeader(PacketKind.RESET, head.token, head.number, 0).encode()
    return [*envelope, DELIMITER, answer, reason.encode()[: 4 * _MAX_REASON]]
