"""The protocol ``cmq/2`` without sockets: bytes in, frames out; frames in, bytes out.

`Cmq2Machine` is one side of a connection. It checks each frame against `rules`, in both directions.
"""

from __future__ import annotations

from typing import Final, NoReturn

from ciphermq.errors import (
    FrameTooLarge,
    LocalProtocolError,
    MalformedFrame,
    RemoteProtocolError,
    UnknownFrame,
)
from ciphermq.protocol.cmq2.codec import (
    DELIVER_FLAGS,
    HEAD,
    LENGTH_SIZE,
    READ_BUFFER,
    Buffer,
    decode,
    encode,
)
from ciphermq.protocol.cmq2.frames import (
    DeliverFrame,
    Frame,
    FrameType,
    Hello,
)
from ciphermq.protocol.cmq2.rules import (
    AFTER_OWN,
    AFTER_PEER,
    FIRST_STATE,
    LENGTHS,
    RULES,
    Role,
)
from ciphermq.protocol.cmq2.sequence import NUMBERED, SequenceNumbers
from ciphermq.protocol.cmq2.slots import (
    RepeatedBatches,
)

VERSION: Final = 2

_CARRY_BATCHES: Final = frozenset({int(FrameType.PUBLISH), int(FrameType.DELIVER)})
_STATE_CHANGING: Final = frozenset({FrameType.HELLO, FrameType.CLOSE})


def new_scratch() -> memoryview:
    """Return a scratch buffer for `Cmq2Machine`. All machines of one thread can share it."""
    return memoryview(bytearray(READ_BUFFER))


class Cmq2Machine:
    """One side of a connection, without sockets or clocks.

    There are two ways to pass received bytes::

        receive_data(data)                            any part of the stream
        get_buffer() → fill it → buffer_updated(n)    as `asyncio.BufferedProtocol` does

    Bytes first go into a scratch buffer, which is split into frames. Once the type and length of an
    incomplete frame have been checked, the frame gets a buffer of exactly its length. The rest of
    the frame is read straight into that buffer, which becomes the frame's body. So a large batch
    isn't copied, and idle connections hold no buffer. Machines of one loop can share the scratch
    buffer, since none keeps anything in it between calls.

    If the peer breaks the protocol, `fault` holds the error. `events` still returns the valid
    frames that came before the error, and all later bytes are ignored.
    """

    def __init__(self, role: Role, scratch: memoryview | None = None) -> None:
        self.role = role
        self.ours = FIRST_STATE[role]
        """The state of this side, which decides which frames it may send."""
        self.theirs = FIRST_STATE[role.peer]
        """The state of the peer, which decides which frames it may send."""
        self.fault: RemoteProtocolError | None = None
        """The error if the peer has broken the protocol, else None. Later bytes are ignored."""
        self._scratch = new_scratch() if scratch is None else scratch
        self._head = b""
        self._kind = 0
        self._body: bytearray | None = None
        self._filled = 0
        self._events: list[Frame] = []
        self._numbering = SequenceNumbers()
        self._repeats: RepeatedBatches | None = None
        """The cache of batches that a DELIVER may omit, or None unless the client's HELLO has
        `takes_repeats`.
        """
        self._note_states()

    # --- frames in, bytes out ---------------------------------------------------------------

    def send(self, frame: Frame) -> list[Buffer]:
        """Encode `frame`, and return a list of buffers that the caller must write in order.

        Raises `LocalProtocolError` if this side may not send the frame now.
        """
        kind = frame.TYPE
        most = self._sendable.get(kind)
        if most is None:
            raise LocalProtocolError(
                f"a {self.role.value} whose direction is {self.ours.value} may not send {kind.name}"
            )
        buffers = encode(frame)
        length = sum(map(len, buffers)) - LENGTH_SIZE
        if length > most:
            raise LocalProtocolError(f"a {kind.name} frame of {length} bytes; at most {most}")
        if isinstance(frame, NUMBERED) and (wrong := self._numbering.check(frame)):
            raise LocalProtocolError(wrong)
        if isinstance(frame, DeliverFrame) and frame.bitmap and self._repeats is not None:
            return self._repeats.encode(frame)
        if kind in _STATE_CHANGING:
            self._note_repeats(frame, self.role)
            self.ours = AFTER_OWN[self.ours, kind]
            # Our HELLO changes at once which frames we accept from the peer. Our CLOSE does not,
            # because the peer may send more frames before the CLOSE reaches it.
            if kind is FrameType.HELLO:
                self.theirs = AFTER_PEER.get((self.theirs, kind), self.theirs)
            self._note_states()
        return buffers

    # --- bytes in, frames out ---------------------------------------------------------------

    @property
    def mid_frame(self) -> bool:
        """Whether only a part of the next frame has been received."""
        return self._body is not None or bool(self._head)

    def receive_data(self, data: Buffer) -> None:
        """Process the next bytes of the stream."""
        rest = memoryview(data)
        while rest:
            buffer = self.get_buffer()
            size = min(len(buffer), len(rest))
            buffer[:size] = rest[:size]
            self.buffer_updated(size)
            rest = rest[size:]

    def get_buffer(self) -> memoryview:
        """Return a non-empty buffer for the next bytes. Call `buffer_updated` after filling it."""
        if self._body is not None:
            return memoryview(self._body)[self._filled :]
        return self._scratch[len(self._head) :]

    def buffer_updated(self, size: int) -> None:
        """Process the `size` bytes that were written to the start of `get_buffer`'s buffer."""
        if self.fault is not None:
            return
        try:
            if self._body is not None:
                self._fill(self._body, size)
            else:
                self._split_frames(size)
        except RemoteProtocolError as fault:
            self.fault = fault
            self._body, self._head = None, b""

    def events(self) -> list[Frame]:
        """Return the frames that were completed since the last call, oldest first."""
        events, self._events = self._events, []
        return events

    def release(self) -> None:
        """Free an incomplete frame and the cached batches, because the stream has ended."""
        self._body = self._repeats = None
        if self.fault is not None:
            # The error's traceback and causes refer to the frame that broke the protocol.
            self.fault.__traceback__ = self.fault.__cause__ = self.fault.__context__ = None

    def _fill(self, body: bytearray, size: int) -> None:
        self._filled += size
        if self._filled == len(body):
            self._body = None
            self._take(self._kind, memoryview(body).toreadonly())

    def _split_frames(self, size: int) -> None:
        """Decode every complete frame in the scratch buffer, and save any incomplete rest."""
        scratch, at, end = self._scratch, 0, size
        if head := self._head:
            scratch[: len(head)] = head
            self._head, end = b"", len(head) + size
        while end - at >= HEAD.size:
            length, kind = HEAD.unpack_from(scratch, at)
            # Check the length before allocating any memory for the frame.
            if not 1 <= length <= self._receivable.get(kind, 0):
                self._refuse(kind, length)
            start, stop = at + HEAD.size, at + LENGTH_SIZE + length
            if stop > end:
                self._kind, self._filled = kind, end - start
                self._body = bytearray(length - 1)
                self._body[: self._filled] = scratch[start:end]
                return
            body = scratch[start:stop]
            # The decoded frame keeps a view of its sealed batch, but the next read overwrites the
            # scratch buffer. So copy the body of a frame that carries a batch.
            if kind in _CARRY_BATCHES:
                body = memoryview(bytes(body))
            self._take(kind, body)
            at = stop
        if at < end:
            self._head = bytes(scratch[at:end])

    def _refuse(self, kind: int, length: int) -> NoReturn:
        """Raise the error that says why a frame of this type and length is not allowed now."""
        most = self._receivable.get(kind)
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
        if isinstance(frame, DeliverFrame) and self._repeats is not None:
            frame = self._repeats.complete(frame, body[DELIVER_FLAGS])
        if frame.TYPE in _STATE_CHANGING:
            if isinstance(frame, Hello) and frame.version != VERSION:
                raise RemoteProtocolError(
                    f"the {self.role.peer.value} speaks version {frame.version} of the protocol; "
                    f"this side speaks version {VERSION}"
                )
            self._note_repeats(frame, self.role.peer)
            self.theirs = AFTER_OWN[self.theirs, frame.TYPE]
            self.ours = AFTER_PEER.get((self.ours, frame.TYPE), self.ours)
            self._note_states()
        self._events.append(frame)

    def _note_repeats(self, frame: Frame, sender: Role) -> None:
        if sender is Role.CLIENT and isinstance(frame, Hello) and frame.takes_repeats:
            self._repeats = RepeatedBatches()

    def _note_states(self) -> None:
        """Cache the frame types and lengths that each direction allows in its current state."""
        self._sendable = LENGTHS[self.role, self.ours]
        self._receivable = LENGTHS[self.role.peer, self.theirs]
