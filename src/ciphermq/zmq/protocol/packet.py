"""The format of a ZeroMQ message: routing envelope, header, TLS bytes.

::

    envelope    zero or more frames: the route to the receiver. ROUTERs add and remove them
    delimiter   one empty frame
    header      a frame that begins with 34 bytes, big-endian:
                  u8   mark     0xC3: no TLS record begins with it
                  u8   kind     1 DATA, 2 REQUEST, 3 ACK, 4 PING, 5 RESET
                  16   token    identifies the session: chosen by its client at random
                  u64  number   DATA and REQUEST: this message's sequence number, from 0;
                                ACK and PING: how many numbered messages the sender has sent
                  u64  processed: how many of the peer's numbered messages the sender has processed
    body        the rest of that frame and any number of frames: joined, the TLS bytes of a DATA
                or REQUEST, or the reason of a RESET

Like TCP's header, this one is not protected. An attacker who can change it can end or delay a
session, as by dropping messages, but can't insert data.

A message whose frame after the delimiter does not begin with the byte 0xC3 is `BARE`: that one
frame is TLS bytes, as in the published example of TLS over ZeroMQ, whose clients are REQ sockets.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from ciphermq.errors import RemoteProtocolError

Buffer = bytes | bytearray | memoryview
Envelope = tuple[bytes, ...]

MARK: Final = 0xC3
TOKEN_SIZE: Final = 16
_HEAD: Final = struct.Struct(f">BB{TOKEN_SIZE}sQQ")
HEAD_SIZE: Final = _HEAD.size
DELIMITER: Final = b""


class PacketKind(IntEnum):
    """The kind of a ZeroMQ message, as its header states it."""

    BARE = 0
    """A message that has only TLS bytes, without our header. Its client is a REQ socket, so each
    message needs exactly one answer.
    """
    DATA = 1
    REQUEST = 2
    """Like DATA, but in a REQ socket's session. The server must answer each of the client's
    messages exactly once, even if it has no data to send.
    """
    ACK = 3
    """Only a header, which acknowledges messages."""
    PING = 4
    """Asks whether the peer is there. The answer is ACK."""
    RESET = 5
    """Says that the session does not exist, or has ended."""


_KINDS: Final = {kind.value: kind for kind in PacketKind if kind is not PacketKind.BARE}


class PacketHeader(NamedTuple):
    """The header's fields."""

    kind: PacketKind
    token: bytes = b""
    number: int = 0
    processed: int = 0

    def encode(self) -> bytes:
        """Return the header's 34 bytes."""
        return _HEAD.pack(MARK, self.kind, self.token, self.number, self.processed)


BARE: Final = PacketHeader(PacketKind.BARE)


class Packet(NamedTuple):
    """A parsed ZeroMQ message."""

    envelope: Envelope
    head: PacketHeader
    body: Sequence[Buffer]


MAX_HOPS: Final = 16
"""Maximum frames in a routing envelope, which has one frame for each hop.

More hops than this indicate a loop.
"""

MAX_HOP_SIZE: Final = 255
"""Maximum size of a frame in a routing envelope. ZeroMQ's own routing ids are never longer than
this. A limit is needed because a server stores the envelope before the client is authenticated.
"""


def parse(frames: Sequence[Buffer]) -> Packet:
    """Parse a message. Raises `RemoteProtocolError` if it is invalid."""
    at = 0
    for frame in frames:
        if not len(frame):
            break
        if len(frame) > MAX_HOP_SIZE:
            raise RemoteProtocolError(
                f"a routing id of {len(frame)} bytes: ZeroMQ's have at most {MAX_HOP_SIZE}"
            )
        at += 1
        if at > MAX_HOPS:
            raise RemoteProtocolError(f"a message went over more than {MAX_HOPS} hops")
    else:
        raise RemoteProtocolError("a message has no empty frame behind its routing envelope")
    envelope = tuple(map(bytes, frames[:at])) if at else ()
    body = frames[at + 1 :]
    if not body:
        raise RemoteProtocolError("a message has nothing behind its routing envelope")
    first = body[0]
    if len(first) < HEAD_SIZE or first[0] != MARK:
        if len(body) != 1:
            raise RemoteProtocolError("a message has no header, and more than one frame")
        return Packet(envelope, BARE, body)
    _, number_of_kind, token, number, processed = _HEAD.unpack_from(first)
    kind = _KINDS.get(number_of_kind)
    if kind is None:
        raise RemoteProtocolError(f"a message is of the unknown kind {number_of_kind}")
    rest = body[1:]
    if len(first) > HEAD_SIZE:
        rest = [memoryview(first)[HEAD_SIZE:], *rest]
    return Packet(envelope, PacketHeader(kind, token, number, processed), rest)


def format_envelope(envelope: Envelope) -> str:
    """Return a routing envelope as readable text."""
    return "/".join(
        frame.decode() if frame.isascii() and frame.decode().isprintable() else frame.hex()
        for frame in envelope
    )
