"""Messages of several parts inside TLS, in blocks.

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

import contextlib
import io
import itertools
import mmap
import struct
import sys
from collections.abc import Iterator, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from ciphermq.errors import FrameTooLarge, MalformedFrame, UnknownFrame
from ciphermq.limits import KIB
from ciphermq.wire.tlszmq import limits
from ciphermq.wire.tlszmq.packet import TOKEN_SIZE, Buffer

ALPN: Final = "tlszmq/1"
"""The protocol's name in TLS (RFC 7301)."""

SMALL: Final = 1
LARGE: Final = 2
REPLACES: Final = 3

Parts = list[bytes]

_BLOCK: Final = struct.Struct(">IB")
_REPLACED: Final = struct.Struct(f">{TOKEN_SIZE}sQ")
_ENCODER: Final = msgspec.msgpack.Encoder()

SMALL_MOST: Final = 65_536
"""Most messages in one block. An empty message has 3 bytes, and takes some 100 in memory, so the
number must be limited as well as the size."""

# The decoder checks these limits as it reads: a block of empty arrays has one byte for each, which
# would take 64 in memory before a later check.
_DECODER: Final[msgspec.msgpack.Decoder[list[Parts]]] = msgspec.msgpack.Decoder(
    Annotated[
        list[Annotated[Parts, msgspec.Meta(min_length=1, max_length=limits.MAX_PARTS)]],
        msgspec.Meta(max_length=SMALL_MOST),
    ]
)

LARGE_FROM: Final = 32 * KIB
"""Size of a message from which copying it costs more than a TLS record of its own."""


def small(messages: Sequence[Sequence[Buffer]]) -> Buffer:
    """A block of small messages."""
    block = bytearray(_BLOCK.size)
    _ENCODER.encode_into(messages, block, _BLOCK.size)
    _BLOCK.pack_into(block, 0, len(block) - _BLOCK.size, SMALL)
    return block


def large(parts: Sequence[Buffer]) -> Iterator[Buffer]:
    """A block of one large message, in pieces for one TLS write each."""
    index = index_of(parts)
    yield _BLOCK.pack(len(index) + sum(map(len, parts)), LARGE) + index
    yield from pieces_of(parts)


class Replaced(NamedTuple):
    """A session that another one replaces."""

    token: bytes
    sent: int
    """Number of ZeroMQ messages that its client has sent in it."""


def replaces(old: Replaced) -> bytes:
    """A block that names the session this one replaces."""
    return _BLOCK.pack(_REPLACED.size, REPLACES) + _REPLACED.pack(*old)


class PartsReader:
    """Splits a stream of plaintext into blocks and messages: write into `room`, then call `filled`.

    Raises `MalformedFrame`, `UnknownFrame` or `FrameTooLarge` (`most`: bytes of a block).
    """

    def __init__(self, scratch: memoryview, most: int) -> None:
        """`scratch`: shared by all sessions of a socket; nothing is kept in it."""
        self._scratch = scratch
        self._most = most
        self._block = memoryview(b"")
        self._size = 0
        self._have = 0
        self._large: LargeReader | None = None
        self.replaced: Replaced | None = None
        """The session named by REPLACES, until the caller clears it."""
        self._begun = False

    @property
    def mid_block(self) -> bool:
        """Whether a block is incomplete."""
        return bool(self._size) or self._large is not None

    @property
    def announced(self) -> int:
        """Size in bytes of the large message that is arriving."""
        return 0 if self._large is None else self._large.size

    def room(self) -> memoryview:
        """Buffer for the next plaintext; never empty."""
        if self._large is not None:
            return self._large.room()
        if self._size:
            return self._block[self._have :]
        return self._scratch

    def filled(self, size: int) -> list[Parts]:
        """`size` bytes were written into `room`; returns the messages that they complete."""
        if self._large is not None:
            parts = self._large.filled(size)
            if parts is None:
                return []
            self._large = None
            return [parts]
        if not self._size:
            return self._split(self._scratch[:size])
        self._have += size
        if self._have < self._size:
            return []
        block, self._block, self._size = self._block, memoryview(b""), 0
        return self._split(block)

    def _split(self, data: memoryview) -> list[Parts]:
        """The messages in `data`. An incomplete block at its end is kept."""
        found: list[Parts] = []
        at, end = 0, len(data)
        while at < end:
            if end - at < _BLOCK.size:
                self._await(data[at:], _BLOCK.size)
                break
            length, kind = _BLOCK.unpack_from(data, at)
            if length > self._most:
                raise FrameTooLarge(f"a block of {length} bytes, and {self._most} are allowed")
            body = at + _BLOCK.size
            if kind == LARGE:
                at += self._begin_large(found, data[at:], length)
                continue
            if body + length > end:
                self._await(data[at:], _BLOCK.size + length)
                break
            at = body + length
            found += self._messages(kind, data[body:at])
        return found

    def _await(self, start: memoryview, size: int) -> None:
        """Copy the start of an incomplete block into a buffer of `size` bytes."""
        self._block = untouched(size).getbuffer()  # bytearray(size) takes all memory at once
        self._block[: len(start)] = start
        self._size = size
        self._have = len(start)

    def _begin_large(self, found: list[Parts], data: memoryview, length: int) -> int:
        """Read the start of a large message; returns how many bytes of `data` were used."""
        if length < COUNT_SIZE:
            raise MalformedFrame("a block of a large message without its index")
        body = data[_BLOCK.size :]
        need = index_size(body) if len(body) >= COUNT_SIZE else COUNT_SIZE
        if need > length:
            raise MalformedFrame("a block of a large message whose index is cut off")
        if len(body) < need:
            self._await(data, _BLOCK.size + need)
            return len(data)
        self._begun = True
        reader = LargeReader(body[:need], length - need)
        parts, taken = reader.take(body[need:])
        if parts is None:
            self._large = reader
        else:
            found.append(parts)
        return _BLOCK.size + need + taken

    def _messages(self, kind: int, body: memoryview) -> list[Parts]:
        begun, self._begun = self._begun, True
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


# --- large messages ---


_COUNT: Final = struct.Struct(">H")
COUNT_SIZE: Final = _COUNT.size

_ALONE: Final = 32 * KIB
"""Smallest size of a part with a buffer of its own. Shorter parts share one."""


def index_of(parts: Sequence[Buffer]) -> bytes:
    """The index of a message."""
    return _COUNT.pack(len(parts)) + b"".join(len(part).to_bytes(4, "big") for part in parts)


def pieces_of(parts: Sequence[Buffer]) -> Iterator[Buffer]:
    """All parts, in pieces for one TLS write each."""
    for part in parts:
        if len(part) <= limits.ZMQ_PIECE:
            yield part
        else:
            view = memoryview(part)
            for at in range(0, len(view), limits.ZMQ_PIECE):
                yield view[at : at + limits.ZMQ_PIECE]


class _Room(io.BytesIO):
    """A buffer that the garbage collector can free in one cycle with its views.

    The collector closes a file before it releases the file's views. `BytesIO` refuses that, and
    Python 3.13 and later print an error for a large message whose connection was lost.
    """

    __slots__ = ()

    def close(self) -> None:
        with contextlib.suppress(BufferError):
            super().close()


class _CopiedRoom:
    """The same for Python 3.12.0 and 3.12.1, whose collector crashes on a `BytesIO` in such a
    cycle. `getvalue` returns a copy."""

    __slots__ = ("_memory", "_size")

    def __init__(self, size: int) -> None:
        self._size = size
        self._memory = mmap.mmap(-1, max(1, size))

    def getbuffer(self) -> memoryview:
        return memoryview(self._memory)[: self._size]

    def getvalue(self) -> bytes:
        return self._memory[: self._size]


_CRASHES: Final = 0x030C0000 <= sys.hexversion < 0x030C0200


def untouched(size: int) -> _Room | _CopiedRoom:
    """A buffer for the `size` bytes that a peer has announced. The system provides memory only for
    what is written. `getvalue` does not copy."""
    return _CopiedRoom(size) if _CRASHES else _Room(bytes(size))


def index_size(start: Buffer) -> int:
    """The size of the index that begins with `start`; `MalformedFrame` when the number of parts is
    not allowed."""
    (count,) = _COUNT.unpack_from(start)
    if not 1 <= count <= limits.MAX_PARTS:
        raise MalformedFrame(f"a large message of {count} parts: 1 to {limits.MAX_PARTS} may be")
    return COUNT_SIZE + 4 * int(count)


class LargeReader:
    """Reads one large message, part by part."""

    __slots__ = ("_at", "_file", "_lengths", "_parts", "_size", "_together", "_view", "size")

    def __init__(self, index: Buffer, size: int) -> None:
        """`index`: the whole index; `size`: bytes of all parts, from the block's header.
        `MalformedFrame` when the two don't agree."""
        count = (len(index) - COUNT_SIZE) // 4
        lengths = struct.unpack_from(f">{count}I", index, COUNT_SIZE)
        if sum(lengths) != size:
            raise MalformedFrame(
                f"a large message of {size} bytes whose parts have {sum(lengths)} by its index"
            )
        self.size = size
        self._parts: list[bytes] = []
        self._lengths = lengths
        self._together = 0
        self._next()

    def room(self) -> memoryview:
        """Buffer for the next bytes; empty once the message is complete."""
        return self._view[self._at :]

    def filled(self, size: int) -> list[bytes] | None:
        """`size` bytes were written into `room`; returns the message's parts once all have
        arrived."""
        self._at += size
        while self._at == self._size:
            self._view.release()
            self._keep(self._file.getvalue())
            if len(self._parts) == len(self._lengths):
                return self._parts
            self._next()
        return None

    def take(self, data: memoryview) -> tuple[list[bytes] | None, int]:
        """Copy the message's bytes from `data`; returns its parts if it is complete, and the number
        of bytes used."""
        at = 0
        while True:
            room = self.room()
            size = min(len(room), len(data) - at)
            room[:size] = data[at : at + size]
            at += size
            found = self.filled(size)
            if found is not None or at == len(data):
                return found, at

    def _next(self) -> None:
        """Prepare a buffer for the next part, or for all short parts up to the next long one."""
        ahead = self._lengths[len(self._parts) :]
        short = list(itertools.takewhile(lambda length: length < _ALONE, ahead))
        self._together = len(short)
        self._size = sum(short) if short else ahead[0]
        self._file = untouched(self._size)
        self._view = self._file.getbuffer()
        self._at = 0

    def _keep(self, data: bytes) -> None:
        if not self._together:
            self._parts.append(data)
            return
        at = 0
        for length in self._lengths[len(self._parts) :][: self._together]:
            self._parts.append(data[at : at + length])
            at += length
