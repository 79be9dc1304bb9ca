"""A message that is being moved between brokers, kept as its raw frames.

A message that has to wait in a temporary queue is *wrapped*: it keeps its body, and a single header
holds its original properties, exchange and routing key. So the broker doesn't act on the original
properties: the message doesn't expire, and is not copied to other queues.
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

from ciphermq.amqp.field_table import read_long, read_short
from ciphermq.errors import AmqpFault, MoveError

FRAME_OVERHEAD: Final = 8
"""Bytes of a frame besides its payload: type, channel, size and end byte."""


_FLAGS_AT: Final = 12
_HEADERS, _EXPIRATION, _USER_ID = 1 << 13, 1 << 8, 1 << 4
_BEFORE_USER_ID: Final = tuple(1 << bit for bit in range(15, 4, -1))
_FIXED_SIZES: Final = {1 << 12: 1, 1 << 11: 1, 1 << 6: 8}
"""The sizes in bytes of the fixed-size properties: delivery mode, priority and timestamp.

Each key is the property's bit in the content header's property flags.
"""
_SIZE: Final = struct.Struct(">Q")
_WRAPPER_HEADER: Final = b"\x0dciphermq-movex"
"""The first bytes of the header ``ciphermq-move``: its name, and its field type ``x`` (a byte
array).

While a message waits in a temporary queue, this header holds its original properties.
"""
_WRAPPED_FLAGS: Final = ((1 << 13) | (1 << 12)).to_bytes(2, "big")
"""The property flags of a message whose only properties are headers and a delivery mode."""
_DURABLE: Final = b"\x02"
_NOT_WRAPPED: Final = "a message that was set aside is not as a move has written it"


class MovedMessage(NamedTuple):
    """A delivered message. `header` is the payload of its content header, and `frames` holds its
    header and body frames.
    """

    tag: int
    exchange: bytes
    routing_key: bytes
    header: bytes
    frames: bytes
    redelivered: bool = False
    """Whether the broker may have delivered the message before."""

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
        """Whether the message may have a CC header.

        The default exchange would copy such a message to the queues that the header names.
        """
        return b"\x02CC" in self.header

    @property
    def user_id(self) -> str | None:
        """The message's AMQP property ``user_id``, or None if the message has none.

        Raises `AmqpFault` (502) if the content header ends before the end of that property.

        The properties before the user id are skipped, not decoded, because pamqp refuses many
        values that RabbitMQ accepts, such as a correlation id that is not UTF-8.
        """
        flags, at = self._flags, _FLAGS_AT + 2
        if not flags & _USER_ID:
            return None
        for flag in _BEFORE_USER_ID:
            if not flags & flag:
                continue
            if flag in _FIXED_SIZES:
                at += _FIXED_SIZES[flag]
            else:
                _, at = (read_long if flag == _HEADERS else read_short)(self.header, at)
        return read_short(self.header, at)[0].decode(errors="replace")

    @property
    def _flags(self) -> int:
        return int.from_bytes(self.header[_FLAGS_AT : _FLAGS_AT + 2], "big")

    def wrapped(self, frame_max: int) -> MovedMessage:
        """Return a copy of the message that is safe to store in a temporary queue.

        The original properties, exchange and routing key are packed into a single header, so that
        the broker doesn't act on them, for example by letting the message expire. Raises
        `MoveError` if the new header frame would exceed `frame_max`.
        """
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
        """Undo `wrapped`, and return the original message.

        Raises `MoveError` if this message is not a result of `wrapped`.
        """
        try:
            start = self.header.index(_WRAPPER_HEADER, _FLAGS_AT) + len(_WRAPPER_HEADER)
            rest, _ = read_long(self.header, start)
            exchange, at = read_short(rest, 0)
            key, at = read_short(rest, at)
        except ValueError, AmqpFault:
            raise MoveError(_NOT_WRAPPED) from None
        header = rest[at:]
        # The unpacked content header must announce the same body size as the wrapped message has.
        # Otherwise the target would take the next message's frames as part of this message.
        if len(header) < _FLAGS_AT + 2 or header[:_FLAGS_AT] != self.header[:_FLAGS_AT]:
            raise MoveError(_NOT_WRAPPED)
        body = self.frames[len(self.header) + FRAME_OVERHEAD :]
        return MovedMessage(self.tag, exchange, key, header, _header_frame(header) + body)


def _header_frame(payload: bytes) -> bytes:
    return b"\x02\x00\x01" + len(payload).to_bytes(4, "big") + payload + b"\xce"


def empty() -> MovedMessage:
    """Return a message without properties or body."""
    header = pamqp.header.ContentHeader(body_size=0, properties=spec.Basic.Properties())
    frame = pamqp.frame.marshal(header, 1)
    return MovedMessage(0, b"", b"", frame[7:-1], frame)
