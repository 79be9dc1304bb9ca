"""A message as the move forwards it: raw frames, which can be wrapped.

A message that is set aside or left at the source is wrapped: it keeps its body, and one header
holds its original header, exchange and routing key. So the broker ignores what its own headers ask
for: it doesn't expire and isn't copied.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

import pamqp.base
import pamqp.commands as spec
import pamqp.exceptions
import pamqp.frame
import pamqp.header
import pamqp.heartbeat

from ciphermq.errors import MoveError

FRAME_OVERHEAD: Final = 8
"""Bytes of a frame besides its payload: type, channel, size and end byte."""


_FLAGS_AT: Final = 12
_EXPIRATION, _USER_ID = 1 << 8, 1 << 4
_SIZE: Final = struct.Struct(">Q")
_WRAPPER_HEADER: Final = b"\x0dciphermq-movex"
"""The encoded name of the wrapper's header, and its field type (bytes)."""
_WRAPPED_FLAGS: Final = ((1 << 13) | (1 << 12)).to_bytes(2, "big")
"""The flags of a message with headers and a delivery mode."""
_DURABLE: Final = b"\x02"


class MovedMessage(NamedTuple):
    """A delivery. `header` is the content header's payload, `frames` all frames of the content."""

    tag: int
    exchange: bytes
    routing_key: bytes
    header: bytes
    frames: bytes
    redelivered: bool = False
    """Whether it may have been delivered before."""

    @property
    def size(self) -> int:
        size: int = _SIZE.unpack_from(self.header, 4)[0]
        return size

    @property
    def expires(self) -> bool:
        """Whether the message has a time to live of its own."""
        return bool(self._flags & _EXPIRATION)

    @property
    def has_copies(self) -> bool:
        """Whether the message may have a CC header, which the default exchange would follow."""
        return b"\x02CC" in self.header

    @property
    def user_id(self) -> str | None:
        """The validated user id, if the message has one."""
        if not self._flags & _USER_ID:
            return None
        header = pamqp.header.ContentHeader()
        header.unmarshal(self.header)
        return header.properties.user_id

    @property
    def _flags(self) -> int:
        return int.from_bytes(self.header[_FLAGS_AT : _FLAGS_AT + 2], "big")

    def wrapped(self, frame_max: int) -> MovedMessage:
        """Return the wrapped message. Raises MoveError if its headers are too large for that."""
        rest = b"".join(
            (
                bytes((len(self.exchange),)),
                self.exchange,
                bytes((len(self.routing_key),)),
                self.routing_key,
                self.header,
            )
        )
        table = _WRAPPER_HEADER + len(rest).to_bytes(4, "big") + rest
        header = b"".join(
            (
                self.header[:_FLAGS_AT],
                _WRAPPED_FLAGS,
                len(table).to_bytes(4, "big"),
                table,
                _DURABLE,
            )
        )
        frame = _header_frame(header)
        if len(frame) > frame_max:
            raise MoveError(f"a message has {len(self.header):,} bytes of headers: too many")
        body = self.frames[len(self.header) + FRAME_OVERHEAD :]
        return MovedMessage(self.tag, b"", b"", header, frame + body)

    def unwrapped(self) -> MovedMessage:
        """The original of a wrapped message."""
        start = self.header.find(_WRAPPER_HEADER)
        if start < 0:
            raise MoveError("a message that was set aside is not as a move has written it")
        start += len(_WRAPPER_HEADER)
        size = int.from_bytes(self.header[start : start + 4], "big")
        rest = self.header[start + 4 : start + 4 + size]
        at = 1 + rest[0]
        exchange, key = rest[1:at], rest[at + 1 : at + 1 + rest[at]]
        header = rest[at + 1 + len(key) :]
        body = self.frames[len(self.header) + FRAME_OVERHEAD :]
        return MovedMessage(self.tag, exchange, key, header, _header_frame(header) + body)


def _header_frame(payload: bytes) -> bytes:
    return b"\x02\x00\x01" + len(payload).to_bytes(4, "big") + payload + b"\xce"


def empty() -> MovedMessage:
    """A message without properties or body."""
    header = pamqp.header.ContentHeader(body_size=0, properties=spec.Basic.Properties())
    frame = pamqp.frame.marshal(header, 1)
    return MovedMessage(0, b"", b"", frame[7:-1], frame)
