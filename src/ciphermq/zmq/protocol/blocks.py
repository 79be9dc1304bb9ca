"""Frames multipart messages inside the TLS stream. The unit of this framing is a *block*.

::

    block     u32 length | u8 type | body of `length` bytes

    SMALL     1: msgpack, an array of messages, each an array of parts (bin)
    LARGE     2: one message: u16 n | n times u32 length of a part | the parts
    REPLACES  3: 16 bytes, u64: the token of the session that this one replaces, and how many
                 ZeroMQ messages the sender has sent in it. Comes before anything else

Small messages share a block, which msgpack's C code decodes in one call: in Python, decoding a
message would cost more than its encryption.

A large part does not fit into the CPU's caches, so every copy is slow: the sender encrypts it from
the application's own bytes, and OpenSSL decrypts it into the bytes object that the receiving
application gets.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from ciphermq._common.limits import KIB
from ciphermq.errors import FrameTooLarge, MalformedFrame, UnknownFrame
from ciphermq.zmq.protocol import limits
from ciphermq.zmq.protocol.large_messages import (
    COUNT_SIZE,
    LargeReader,
    chunks_of,
    index_of,
    index_size,
    lazy_buffer,
)
from ciphermq.zmq.protocol.packet import TOKEN_SIZE, Buffer

ALPN: Final = "tlszmq/1"
"""The protocol's name in TLS (RFC 7301)."""

SMALL: Final = 1
LARGE: Final = 2
REPLACES: Final = 3

Parts = list[bytes]

_BLOCK: Final = struct.Struct(">IB")
_REPLACED: Final = struct.Struct(f">{TOKEN_SIZE}sQ")
_ENCODER: Final = msgspec.msgpack.Encoder()

MAX_BLOCK_MESSAGES: Final = 65_536
"""Maximum messages that are encoded together in one block.

An empty message takes 3 bytes there, but about 100 in memory, so the number must be limited as well
as the size.
"""

# The decoder enforces these limits as it reads. Checking afterwards would be too late: an empty
# array takes one byte in a block, but 64 bytes in memory.
_DECODER: Final[msgspec.msgpack.Decoder[list[Parts]]] = msgspec.msgpack.Decoder(
    Annotated[
        list[Annotated[Parts, msgspec.Meta(min_length=1, max_length=limits.MAX_PARTS)]],
        msgspec.Meta(max_length=MAX_BLOCK_MESSAGES),
    ]
)

LARGE_FROM: Final = 32 * KIB
"""A message of this size or more is encoded alone, as a LARGE block. Copying it into a block with
other messages would cost more than giving it a TLS record of its own.
"""


def small(messages: Sequence[Sequence[Buffer]]) -> Buffer:
    """Encode several small messages together, as one block of the type SMALL."""
    block = bytearray(_BLOCK.size)
    _ENCODER.encode_into(messages, block, _BLOCK.size)
    _BLOCK.pack_into(block, 0, len(block) - _BLOCK.size, SMALL)
    return block


def large(parts: Sequence[Buffer]) -> Iterator[Buffer]:
    """Encode one large message as a LARGE block, and yield a piece for each TLS write."""
    index = index_of(parts)
    yield _BLOCK.pack(len(index) + sum(map(len, parts)), LARGE) + index
    yield from chunks_of(parts)


class Replaced(NamedTuple):
    """Identifies the old session that a client's new session replaces."""

    token: bytes
    sent: int
    """The number of ZeroMQ messages that the client has sent in the replaced session."""


def replaces(old: Replaced) -> bytes:
    """Return the block with which a client's new session names the session that it replaces."""
    return _BLOCK.pack(_REPLACED.size, REPLACES) + _REPLACED.pack(*old)


class PartsReader:
    """Parses the decrypted stream of a TLS session into the application's messages.

    The caller writes plaintext into `free_space`, and then calls `filled`. The methods raise
    `MalformedFrame`, `UnknownFrame`, or `FrameTooLarge` for a block of more than `most` bytes.
    """

    def __init__(self, scratch: memoryview, most: int) -> None:
        """Create a reader. `most` is the largest allowed block, in bytes.

        All sessions of a socket share the buffer `scratch`, so the reader leaves no data in it
        between calls.
        """
        self._scratch = scratch
        self._most = most
        self._block = memoryview(b"")
        self._size = 0
        self._buffered = 0
        self._large: LargeReader | None = None
        self.replaced: Replaced | None = None
        """The peer's request that this session replace an older one, or None. The caller resets
        this to None when it has handled the request.
        """
        self._had_block = False

    @property
    def announced(self) -> int:
        """The declared size in bytes of the large message that is arriving, or 0 if none is."""
        return 0 if self._large is None else self._large.size

    def free_space(self) -> memoryview:
        """Return the buffer into which to decrypt the next bytes. It always has some room."""
        if self._large is not None:
            return self._large.free_space()
        if self._size:
            return self._block[self._buffered :]
        return self._scratch

    def filled(self, size: int) -> list[Parts]:
        """Note that `size` bytes were written into `free_space`. Return the messages that they
        complete.
        """
        if self._large is not None:
            parts = self._large.filled(size)
            if parts is None:
                return []
            self._large = None
            return [parts]
        if not self._size:
            return self._split(self._scratch[:size])
        self._buffered += size
        if self._buffered < self._size:
            return []
        block, self._block, self._size = self._block, memoryview(b""), 0
        return self._split(block)

    def _split(self, data: memoryview) -> list[Parts]:
        """Return the messages in `data`, and buffer any incomplete block at its end."""
        found: list[Parts] = []
        at, end = 0, len(data)
        while at < end:
            if end - at < _BLOCK.size:
                self._buffer_incomplete(data[at:], _BLOCK.size)
                break
            length, kind = _BLOCK.unpack_from(data, at)
            if length > self._most:
                raise FrameTooLarge(f"a block of {length} bytes, and {self._most} are allowed")
            body = at + _BLOCK.size
            if kind == LARGE:
                at += self._begin_large(found, data[at:], length)
                continue
            if body + length > end:
                self._buffer_incomplete(data[at:], _BLOCK.size + length)
                break
            at = body + length
            found += self._messages(kind, data[body:at])
        return found

    def _buffer_incomplete(self, start: memoryview, size: int) -> None:
        """Copy the start of an incomplete block into a buffer of `size` bytes."""
        # A lazy buffer takes memory only as it is filled. `bytearray(size)` would take all of it at
        # once.
        self._block = lazy_buffer(size).getbuffer()
        self._block[: len(start)] = start
        self._size = size
        self._buffered = len(start)

    def _begin_large(self, found: list[Parts], data: memoryview, length: int) -> int:
        """Read the start of a large message; returns how many bytes of `data` were used."""
        if length < COUNT_SIZE:
            raise MalformedFrame("a block of a large message without its index")
        body = data[_BLOCK.size :]
        need = index_size(body) if len(body) >= COUNT_SIZE else COUNT_SIZE
        if need > length:
            raise MalformedFrame("a block of a large message whose index is cut off")
        if len(body) < need:
            self._buffer_incomplete(data, _BLOCK.size + need)
            return len(data)
        self._had_block = True
        reader = LargeReader(body[:need], length - need)
        parts, taken = reader.take(body[need:])
        if parts is None:
            self._large = reader
        else:
            found.append(parts)
        return _BLOCK.size + need + taken

    def _messages(self, kind: int, body: memoryview) -> list[Parts]:
        begun, self._had_block = self._had_block, True
        if kind == SMALL:
            try:
                return _DECODER.decode(body)
            except msgspec.MsgspecError as error:
                raise MalformedFrame(f"a block of small messages: {error}") from None
        if kind == REPLACES and len(body) == _REPLACED.size:
            if begun:
                raise MalformedFrame("a session replaces another, and has said something before")
            self.replaced = Replaced(*_REPLACED.unpack(body))
            return []
        raise UnknownFrame(f"a block of the type {kind} with {len(body)} bytes is not known here")
