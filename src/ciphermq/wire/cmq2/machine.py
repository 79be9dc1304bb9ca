"""The protocol ``cmq/2`` without sockets: bytes in, frames out; frames in, bytes out.

This module has three parts: the rules for which frames each side may send, and when; the encoding
that `frames` describes; and `Cmq2Machine`, one side of a connection. Each direction of a connection
has its own state, which changes with the frames sent in it and with the other side's HELLO and
CLOSE::

    client   NEW ──HELLO──► OPEN ──CLOSE──► CLOSED
    server   WAITING ··the client's HELLO··► NEW ──HELLO──► OPEN ──CLOSE──► CLOSED
    either   OPEN ··the other's CLOSE··► CLOSING ──CLOSE──► CLOSED

``CLOSING`` restricts only the side that is in it. Frames may cross, so a side that has sent CLOSE
must still accept all that the other could have sent before receiving it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from struct import Struct
from struct import error as StructError  # noqa: N812
from typing import Any, Final, NamedTuple, NoReturn

import msgspec

from ciphermq import limits
from ciphermq.errors import (
    FrameTooLarge,
    LocalProtocolError,
    MalformedFrame,
    RemoteProtocolError,
    UnknownFrame,
)
from ciphermq.wire.cmq2 import frames
from ciphermq.wire.cmq2.frames import (
    AckFrame,
    ConfirmFrame,
    ConfirmKind,
    DeliverFrame,
    Frame,
    FrameType,
    Hello,
    Packed,
    PublishFrame,
    Return,
)


class Role(Enum):
    """A side of the connection."""

    CLIENT = "client"
    SERVER = "server"

    @property
    def peer(self) -> Role:
        """The other side."""
        return Role.SERVER if self is Role.CLIENT else Role.CLIENT


class ConnectionState(Enum):
    """The state of one direction of a connection."""

    WAITING = "waiting"
    """The server's state until the client's HELLO."""
    NEW = "new"
    """HELLO comes next."""
    OPEN = "open"
    CLOSING = "closing"
    """The other side has sent CLOSE: settle what is owed, then send CLOSE."""
    CLOSED = "closed"
    """CLOSE has been sent; nothing follows."""


class FrameRule(NamedTuple):
    """A frame type's class, and the greatest length for each role (0: not allowed)."""

    frame: type[Frame]
    client: int
    server: int


_ASK: Final = limits.MAX_REQUEST_FRAME

RULES: Final[Mapping[FrameType, FrameRule]] = {
    FrameType.HELLO: FrameRule(frames.Hello, _ASK, _ASK),
    FrameType.OK: FrameRule(frames.Ok, _ASK, limits.MAX_ANSWER_FRAME),
    FrameType.ERROR: FrameRule(frames.Error, 0, _ASK),
    FrameType.PUBLISH: FrameRule(frames.PublishFrame, limits.MAX_FRAME, 0),
    FrameType.CONFIRM: FrameRule(frames.ConfirmFrame, 0, 10),
    FrameType.RETURN: FrameRule(frames.Return, 0, _ASK),
    FrameType.DELIVER: FrameRule(frames.DeliverFrame, 0, limits.MAX_FRAME),
    FrameType.ACK: FrameRule(frames.AckFrame, 19 + limits.MAX_BATCH_MESSAGES // 8, 0),
    FrameType.NACK: FrameRule(frames.Nack, _ASK, 0),
    FrameType.DECLARE: FrameRule(frames.Declare, _ASK, 0),
    FrameType.DELETE: FrameRule(frames.Delete, _ASK, 0),
    FrameType.BIND: FrameRule(frames.Bind, _ASK, 0),
    FrameType.UNBIND: FrameRule(frames.Unbind, _ASK, 0),
    FrameType.CONSUME: FrameRule(frames.Consume, _ASK, 0),
    FrameType.CANCEL: FrameRule(frames.Cancel, _ASK, 0),
    FrameType.CREDIT: FrameRule(frames.Credit, _ASK, 0),
    FrameType.FETCH: FrameRule(frames.Fetch, _ASK, 0),
    FrameType.PURGE: FrameRule(frames.Purge, _ASK, 0),
    FrameType.PEEK: FrameRule(frames.Peek, _ASK, 0),
    FrameType.REDRIVE: FrameRule(frames.Redrive, _ASK, 0),
    FrameType.LIST: FrameRule(frames.List, _ASK, 0),
    FrameType.STATUS: FrameRule(frames.Status, _ASK, 0),
    FrameType.TRACE: FrameRule(frames.Trace, _ASK, 0),
    FrameType.KEY_PUT: FrameRule(frames.KeyPut, limits.MAX_GROUP_RECORD + _ASK, 0),
    FrameType.KEY_GET: FrameRule(frames.KeyGet, _ASK, 0),
    FrameType.CRL_GET: FrameRule(frames.CrlGet, _ASK, 0),
    FrameType.CRL_PUT: FrameRule(frames.CrlPut, limits.MAX_CRL + _ASK, 0),
    FrameType.AUDIT_HEAD: FrameRule(frames.AuditHead, _ASK, 0),
    FrameType.PING: FrameRule(frames.Ping, _ASK, _ASK),
    FrameType.RECONNECT: FrameRule(frames.Reconnect, 0, _ASK),
    FrameType.CLOSE: FrameRule(frames.Close, _ASK, _ASK),
    FrameType.CANCELLED: FrameRule(frames.Cancelled, 0, _ASK),
    FrameType.CHECK_ACCESS: FrameRule(frames.CheckAccess, _ASK, 0),
    FrameType.PAGE: FrameRule(frames.Page, _ASK, 0),
    FrameType.UPDATE: FrameRule(frames.Update, _ASK, 0),
    FrameType.READ_PIECE: FrameRule(frames.ReadPiece, _ASK, 0),
}

_GREETING: Final = {FrameType.HELLO, FrameType.CLOSE}
_EVERYTHING: Final = set(FrameType) - {FrameType.HELLO}

_MAY_SEND: Final[Mapping[tuple[Role, ConnectionState], set[FrameType]]] = {
    (Role.CLIENT, ConnectionState.NEW): _GREETING,
    (Role.CLIENT, ConnectionState.OPEN): _EVERYTHING,
    (Role.CLIENT, ConnectionState.CLOSING): {
        FrameType.ACK,
        FrameType.NACK,
        FrameType.OK,
        FrameType.CLOSE,
    },
    (Role.SERVER, ConnectionState.WAITING): {FrameType.ERROR, FrameType.CLOSE},
    (Role.SERVER, ConnectionState.NEW): _GREETING | {FrameType.ERROR},
    (Role.SERVER, ConnectionState.OPEN): _EVERYTHING,
    (Role.SERVER, ConnectionState.CLOSING): {
        FrameType.CONFIRM,
        FrameType.RETURN,
        FrameType.OK,
        FrameType.ERROR,
        FrameType.CLOSE,
    },
}


def _lengths(role: Role, state: ConnectionState) -> dict[int, int]:
    allowed = _MAY_SEND.get((role, state), set())
    lengths = {
        int(kind): rule.client if role is Role.CLIENT else rule.server
        for kind, rule in RULES.items()
        if kind in allowed
    }
    return {kind: length for kind, length in lengths.items() if length}


LENGTHS: Final[Mapping[tuple[Role, ConnectionState], Mapping[int, int]]] = {
    (role, state): _lengths(role, state) for role in Role for state in ConnectionState
}
"""What `role` may send in `state`: allowed frame types with their greatest length."""

FIRST_STATE: Final[Mapping[Role, ConnectionState]] = {
    Role.CLIENT: ConnectionState.NEW,
    Role.SERVER: ConnectionState.WAITING,
}

AFTER_OWN: Final[Mapping[tuple[ConnectionState, FrameType], ConnectionState]] = {
    (ConnectionState.NEW, FrameType.HELLO): ConnectionState.OPEN,
    **{(state, FrameType.CLOSE): ConnectionState.CLOSED for state in ConnectionState},
}
"""The state of a direction after one of its frames; other frames don't change it."""

AFTER_PEER: Final[Mapping[tuple[ConnectionState, FrameType], ConnectionState]] = {
    (ConnectionState.WAITING, FrameType.HELLO): ConnectionState.NEW,
    **{
        (state, FrameType.CLOSE): ConnectionState.CLOSING
        for state in (ConnectionState.WAITING, ConnectionState.NEW, ConnectionState.OPEN)
    },
}
"""The state of a direction after a frame in the other direction."""


# Nothing here copies a sealed batch: `encode` returns it unchanged after a few bytes of header, and
# `decode` returns a view of its input.


Buffer = bytes | bytearray | memoryview

HEAD: Final = Struct("!IB")
"""Length of type and body, then type."""

LENGTH_SIZE: Final = 4

_PUBLISH: Final = Struct("!QB")
_CONFIRM: Final = Struct("!BQ")
_DELIVER: Final = Struct("!IQIBQ")
_ACK: Final = Struct("!QQH")
_U16: Final = Struct("!H")
_U64: Final = Struct("!Q")

_HEAD_PUBLISH: Final = Struct("!IBQB")
_HEAD_CONFIRM: Final = Struct("!IBBQ")
_HEAD_DELIVER: Final = Struct("!IBIQIBQ")
_HEAD_ACK: Final = Struct("!IBQQH")

_FLAG: Final = 1
"""`restart` in PUBLISH, `redelivered` in DELIVER."""
_DUE: Final = 2
"""In PUBLISH: the time `due_ms` is before the sealed batch."""
_REPEAT: Final = 2
"""In DELIVER: the sealed batch is left out, see `RepeatedBatches`."""
_DELIVER_FLAGS: Final = 16
"""Where the flags are in the body of a DELIVER."""


# --- to bytes -------------------------------------------------------------------------------


def _encode_publish(frame: PublishFrame) -> list[Buffer]:
    sealed = frame.sealed
    length = 1 + _PUBLISH.size + len(sealed)
    if frame.due_ms:
        flags = frame.restart | _DUE
        head = _HEAD_PUBLISH.pack(length + _U64.size, FrameType.PUBLISH, frame.seq, flags)
        return [head + _U64.pack(frame.due_ms), sealed]
    return [_HEAD_PUBLISH.pack(length, FrameType.PUBLISH, frame.seq, frame.restart), sealed]


def _encode_confirm(frame: ConfirmFrame) -> list[Buffer]:
    length = 1 + _CONFIRM.size
    return [_HEAD_CONFIRM.pack(length, FrameType.CONFIRM, frame.kind, frame.number)]


def _encode_deliver(frame: DeliverFrame, flags: int = 0) -> list[Buffer]:
    bitmap, dead, sealed = frame.bitmap, frame.dead, b"" if flags & _REPEAT else frame.sealed
    length = 1 + _DELIVER.size + 4 + len(bitmap) + len(dead) + len(sealed)
    head = _HEAD_DELIVER.pack(
        length,
        FrameType.DELIVER,
        frame.consumer,
        frame.tag,
        frame.redeliveries,
        frame.redelivered | flags,
        frame.published_ms,
    )
    return [
        b"".join((head, _U16.pack(len(bitmap)), bitmap, _U16.pack(len(dead)), dead)),
        sealed,
    ]


def _encode_ack(frame: AckFrame) -> list[Buffer]:
    bitmap = frame.bitmap
    length = 1 + _ACK.size + len(bitmap)
    return [_HEAD_ACK.pack(length, FrameType.ACK, frame.number, frame.tag, len(bitmap)) + bitmap]


_COPIED: Final = limits.READ_BUFFER
"""Smaller frames are made of one piece."""

_pack: Final = msgspec.msgpack.Encoder().encode


def _encode_packed(frame: Packed) -> list[Buffer]:
    body = _pack(frame)
    kind: FrameType = frame.TYPE  # type: ignore[attr-defined]
    head = HEAD.pack(1 + len(body), kind)
    # The answer to READ_PIECE has a megabyte.
    return [head + body] if len(body) < _COPIED else [head, body]


_ENCODERS: Final[Mapping[FrameType, Callable[[Any], list[Buffer]]]] = {
    FrameType.PUBLISH: _encode_publish,
    FrameType.CONFIRM: _encode_confirm,
    FrameType.DELIVER: _encode_deliver,
    FrameType.ACK: _encode_ack,
}


def encode(frame: Frame) -> list[Buffer]:
    """The frame's bytes in pieces. A sealed batch is the last piece, unchanged.

    Raises `LocalProtocolError` for a member that can't be encoded.
    """
    try:
        return _ENCODERS.get(frame.TYPE, _encode_packed)(frame)
    except (StructError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise LocalProtocolError(f"a {frame.TYPE.name} frame can't be encoded: {error}") from error


# --- from bytes -----------------------------------------------------------------------------


def _decode_publish(body: memoryview) -> PublishFrame:
    seq, flags = _PUBLISH.unpack_from(body)
    if flags & _DUE:
        (due_ms,) = _U64.unpack_from(body, _PUBLISH.size)
        at = _PUBLISH.size + _U64.size
        return PublishFrame(seq, bool(flags & _FLAG), body[at:], due_ms)
    return PublishFrame(seq, bool(flags & _FLAG), body[_PUBLISH.size :])


def _decode_confirm(body: memoryview) -> ConfirmFrame:
    kind, number = _CONFIRM.unpack(body)
    return ConfirmFrame(ConfirmKind(kind), number)


def _prefixed(body: memoryview, at: int, member: str) -> tuple[bytes, int]:
    """The bytes after the u16 length at `at`, and the position after them."""
    if len(body) < at + 2:
        raise ValueError(f"it ends before the length of `{member}`")
    start = at + 2
    end = start + _U16.unpack_from(body, at)[0]
    if end > len(body):
        raise ValueError(f"`{member}` runs past its end")
    return bytes(body[start:end]), end


def _decode_deliver(body: memoryview) -> DeliverFrame:
    consumer, tag, redeliveries, flags, published_ms = _DELIVER.unpack_from(body)
    bitmap, at = _prefixed(body, _DELIVER.size, "bitmap")
    dead, at = _prefixed(body, at, "dead")
    redelivered = bool(flags & _FLAG)
    return DeliverFrame(
        consumer, tag, redeliveries, redelivered, published_ms, bitmap, dead, body[at:]
    )


def _decode_ack(body: memoryview) -> AckFrame:
    number, tag, size = _ACK.unpack_from(body)
    if len(body) != _ACK.size + size:
        raise ValueError(f"`bitmap` of {size} bytes doesn't end where the frame does")
    return AckFrame(number, tag, bytes(body[_ACK.size :]))


_DECODERS: Final[Mapping[int, Callable[[memoryview], Any]]] = {
    **{
        int(kind): msgspec.msgpack.Decoder(rule.frame).decode
        for kind, rule in RULES.items()
        if issubclass(rule.frame, Packed)
    },
    FrameType.PUBLISH: _decode_publish,
    FrameType.CONFIRM: _decode_confirm,
    FrameType.DELIVER: _decode_deliver,
    FrameType.ACK: _decode_ack,
}


def decode(kind: int, body: memoryview) -> Frame:
    """The frame of a known type with this body; a sealed batch in it is a view of `body`.

    Raises `MalformedFrame` naming the frame, and the member where there is one.
    """
    try:
        frame: Frame = _DECODERS[kind](body)
    except (StructError, ValueError, OverflowError, RecursionError) as error:
        # ValueError: msgspec's own errors and bad UTF-8. RecursionError: nested too deeply.
        name = FrameType(kind).name
        raise MalformedFrame(f"a malformed {name} frame of {len(body)} bytes: {error}") from error
    return frame


VERSION: Final = 2

_CARRY_BATCHES: Final = frozenset({int(FrameType.PUBLISH), int(FrameType.DELIVER)})
_MOVING: Final = frozenset({FrameType.HELLO, FrameType.CLOSE})


def new_scratch() -> memoryview:
    """A buffer for `Cmq2Machine`; all machines of one thread can share it."""
    return memoryview(bytearray(limits.READ_BUFFER))


class Cmq2Machine:
    """One side of a connection, without sockets or clocks.

    There are two ways to pass received bytes::

        receive_data(data)                            any part of the stream
        get_buffer() → fill it → buffer_updated(n)    as `asyncio.BufferedProtocol` does

    Bytes first go into a scratch buffer, which is split into frames. An incomplete frame gets a
    buffer of exactly its length, after its type and length were checked; the rest of it is read
    straight into that buffer, which becomes the frame's body. So a large batch isn't copied, and
    idle connections hold no buffer. Machines of one loop can share the scratch buffer, since none
    keeps anything in it between calls.

    If the peer breaks the protocol, `fault` has the error, after the valid frames before it. No
    frame follows.
    """

    def __init__(self, role: Role, scratch: memoryview | None = None) -> None:
        self.role = role
        self.ours = FIRST_STATE[role]
        """State of the direction in which this side sends."""
        self.theirs = FIRST_STATE[role.peer]
        """State of the direction in which this side receives."""
        self.fault: RemoteProtocolError | None = None
        """How the peer broke the protocol. No frame follows it."""
        self._scratch = new_scratch() if scratch is None else scratch
        self._head = b""
        self._kind = 0
        self._body: bytearray | None = None
        self._filled = 0
        self._events: list[Frame] = []
        self._numbering = SequenceNumbers()
        self._repeats: RepeatedBatches | None = None
        """None unless the client's HELLO has `takes_repeats`."""
        self._note_states()

    # --- frames in, bytes out ---------------------------------------------------------------

    def send(self, frame: Frame) -> list[Buffer]:
        """The bytes of `frame` in pieces, to be sent in this order.

        Raises `LocalProtocolError` if this side may not send it now.
        """
        kind = frame.TYPE
        most = self._sendable.get(kind)
        if most is None:
            raise LocalProtocolError(
                f"a {self.role.value} whose direction is {self.ours.value} may not send {kind.name}"
            )
        pieces = encode(frame)
        length = sum(map(len, pieces)) - LENGTH_SIZE
        if length > most:
            raise LocalProtocolError(f"a {kind.name} frame of {length} bytes; at most {most}")
        if isinstance(frame, NUMBERED) and (wrong := self._numbering.check(frame)):
            raise LocalProtocolError(wrong)
        if isinstance(frame, DeliverFrame) and frame.bitmap and self._repeats is not None:
            return self._repeats.encode(frame)
        if kind in _MOVING:
            self._note_repeats(frame, self.role)
            self.ours = AFTER_OWN[self.ours, kind]
            if kind is FrameType.HELLO:  # the peer may not know of a CLOSE yet
                self.theirs = AFTER_PEER.get((self.theirs, kind), self.theirs)
            self._note_states()
        return pieces

    # --- bytes in, frames out ---------------------------------------------------------------

    @property
    def mid_frame(self) -> bool:
        """Whether a frame is incomplete."""
        return self._body is not None or bool(self._head)

    def receive_data(self, data: Buffer) -> None:
        """Process the next bytes of the stream."""
        rest = memoryview(data)
        while rest:
            room = self.get_buffer()
            size = min(len(room), len(rest))
            room[:size] = rest[:size]
            self.buffer_updated(size)
            rest = rest[size:]

    def get_buffer(self) -> memoryview:
        """Buffer for the next bytes; never empty. Call `buffer_updated` after writing into it."""
        if self._body is not None:
            return memoryview(self._body)[self._filled :]
        return self._scratch[len(self._head) :]

    def buffer_updated(self, size: int) -> None:
        """`size` bytes were written to the start of the buffer from `get_buffer`."""
        if self.fault is not None:
            return
        try:
            if self._body is not None:
                self._fill(self._body, size)
            else:
                self._cut(size)
        except RemoteProtocolError as fault:
            self.fault = fault
            self._body, self._head = None, b""

    def events(self) -> list[Frame]:
        """The frames completed since the last call, oldest first."""
        events, self._events = self._events, []
        return events

    def _fill(self, body: bytearray, size: int) -> None:
        self._filled += size
        if self._filled == len(body):
            self._body = None
            self._take(self._kind, memoryview(body).toreadonly())

    def _cut(self, size: int) -> None:
        """Decode every complete frame in the scratch buffer, and keep the rest."""
        scratch, head = self._scratch, self._head
        scratch[: len(head)] = head
        at, end = 0, len(head) + size
        self._head = b""
        while end - at >= HEAD.size:
            length, kind = HEAD.unpack_from(scratch, at)
            # Checked before any memory is allocated for the frame.
            if not 1 <= length <= self._takeable.get(kind, 0):
                self._refuse(kind, length)
            start, stop = at + HEAD.size, at + LENGTH_SIZE + length
            if stop > end:
                self._kind, self._filled = kind, end - start
                self._body = bytearray(length - 1)
                self._body[: self._filled] = scratch[start:end]
                return
            body = scratch[start:stop]
            if kind in _CARRY_BATCHES:
                body = memoryview(
                    bytes(body)
                )  # a batch is used longer than the scratch buffer's content
            self._take(kind, body)
            at = stop
        self._head = bytes(scratch[at:end])

    def _refuse(self, kind: int, length: int) -> NoReturn:
        """Raise why a frame of this type and length may not come now."""
        most = self._takeable.get(kind)
        if kind not in RULES:
            raise UnknownFrame(f"a frame of unknown type {kind}, {length} bytes long")
        name, peer = FrameType(kind).name, self.role.peer.value
        if most is None:
            raise RemoteProtocolError(
                f"a {peer} whose direction is {self.theirs.value} may not send {name}"
            )
        if length < 1:
            raise MalformedFrame(f"a {name} frame of length 0, which doesn't even hold its type")
        raise FrameTooLarge(f"a {name} frame of {length} bytes; at most {most} are allowed")

    def _take(self, kind: int, body: memoryview) -> None:
        frame = decode(kind, body)
        if isinstance(frame, NUMBERED) and (wrong := self._numbering.check(frame)):
            raise MalformedFrame(wrong)
        if isinstance(frame, Hello) and frame.version != VERSION:
            raise RemoteProtocolError(
                f"the {self.role.peer.value} speaks version {frame.version} of the protocol; "
                f"this side speaks version {VERSION}"
            )
        if isinstance(frame, DeliverFrame) and self._repeats is not None:
            frame = self._repeats.complete(frame, body[_DELIVER_FLAGS])
        if frame.TYPE in _MOVING:
            self._note_repeats(frame, self.role.peer)
            self.theirs = AFTER_OWN[self.theirs, frame.TYPE]
            self.ours = AFTER_PEER.get((self.ours, frame.TYPE), self.ours)
            self._note_states()
        self._events.append(frame)

    def _note_repeats(self, frame: Frame, sender: Role) -> None:
        if sender is Role.CLIENT and isinstance(frame, Hello) and frame.takes_repeats:
            self._repeats = RepeatedBatches()

    def _note_states(self) -> None:
        """Cache what the current states allow."""
        self._sendable = LENGTHS[self.role, self.ours]
        self._takeable = LENGTHS[self.role.peer, self.theirs]


_SLOT_SHIFT: Final = 4
"""The upper four bits of a DELIVER's flags are the number of a slot."""
_SLOTS: Final = 16
_MOST_SLOT_BYTES: Final = 8 * limits.MIB
"""Of the batches with dead letters that a server remembers for one connection."""


class RepeatedBatches:
    """Sends a sealed batch once for several deliveries of parts of it.

    A seal can't be divided. Without this, a batch of 1,000 dead letters with a reason each would
    cross the connection 1,000 times. The client keeps the batch of each DELIVER that has a bitmap,
    in a slot that the server chooses, so a connection that gets only whole batches keeps nothing.
    Dead letters of several batches may alternate, and share all slots but one. Other parts follow
    each other, and have slot 0.
    """

    def __init__(self) -> None:
        self._slots: dict[int, Buffer] = {}
        """At the server, the least recently used first."""

    def encode(self, frame: DeliverFrame) -> list[Buffer]:
        """Return the bytes of a DELIVER with a bitmap, without its batch if the client has that."""
        slots, sealed = self._slots, frame.sealed
        slot = next((slot for slot, kept in slots.items() if _is_same(kept, sealed)), None)
        flags = 0 if slot is None else _REPEAT
        if slot is None:
            slot = self._free_slot(len(sealed)) if frame.dead else 0
        slots.pop(slot, None)
        slots[slot] = sealed
        return _encode_deliver(frame, flags | slot << _SLOT_SHIFT)

    def _free_slot(self, size: int) -> int:
        """Return a slot for dead letters, after forgetting batches to make room for `size`."""
        slots = self._slots
        used = [slot for slot in slots if slot]
        while used and (
            len(used) == _SLOTS - 1
            or size + sum(len(slots[slot]) for slot in used) > _MOST_SLOT_BYTES
        ):
            del slots[used.pop(0)]
        return next(slot for slot in range(1, _SLOTS) if slot not in slots)

    def complete(self, frame: DeliverFrame, flags: int) -> DeliverFrame:
        """Return a received DELIVER with its batch; raise `MalformedFrame` if there is none."""
        slot = flags >> _SLOT_SHIFT
        if not flags & _REPEAT:
            if frame.bitmap:
                self._slots[slot] = frame.sealed
            return frame
        if frame.sealed or slot not in self._slots:
            raise MalformedFrame("a DELIVER repeats a batch, and has one or names an empty slot")
        return msgspec.structs.replace(frame, sealed=self._slots[slot])


def _is_same(one: Buffer, other: Buffer) -> bool:
    if one is other:
        return True
    # Batches end with their signatures. Views are compared item by item, which takes a hundred
    # times as long as for `bytes`.
    return len(one) == len(other) and one[-64:] == other[-64:] and bytes(one) == bytes(other)


# Publishes and acks are numbered for each connection, from 1 without gaps, so an answer needs only
# a number. Both sides run the same check: the sender's finds its own mistakes, the receiver's finds
# the peer's. So neither side gets an answer to something that it never sent.


NUMBERED: Final = (PublishFrame, AckFrame, ConfirmFrame, Return)


class SequenceNumbers:
    """The numbers used on one connection, and those answered so far."""

    def __init__(self) -> None:
        self._asked = {ConfirmKind.PUBLISH: 0, ConfirmKind.ACK: 0}
        self._confirmed = {ConfirmKind.PUBLISH: 0, ConfirmKind.ACK: 0}

    def check(self, frame: PublishFrame | AckFrame | ConfirmFrame | Return) -> str:
        """Record `frame`; returns what is wrong with its number, or ""."""
        if isinstance(frame, PublishFrame):
            kind, number = ConfirmKind.PUBLISH, frame.seq
        elif isinstance(frame, AckFrame):
            kind, number = ConfirmKind.ACK, frame.number
        elif isinstance(frame, Return):
            return self._answer("RETURN", ConfirmKind.PUBLISH, frame.seq)
        else:
            wrong = self._answer("CONFIRM", frame.kind, frame.number)
            if not wrong:
                self._confirmed[frame.kind] = frame.number
            return wrong
        expected = self._asked[kind] + 1
        if number != expected:
            return f"{kind.name} number {number}, but {expected} is next"
        self._asked[kind] = number
        return ""

    def _answer(self, name: str, kind: ConfirmKind, number: int) -> str:
        first, last = self._confirmed[kind] + 1, self._asked[kind]
        if first <= number <= last:
            return ""
        waiting = f"{first} to {last} are waiting" if first <= last else "nothing is waiting"
        return f"{name} of {kind.name} number {number}, but {waiting}"
