"""Writes and reads one large multipart message without copying its parts.

The message is encoded as a LARGE block (see `blocks`): an index with the parts' lengths, and then
the parts.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import struct
from collections.abc import Iterator, Sequence
from typing import Final

from ciphermq._common.limits import KIB
from ciphermq.errors import MalformedFrame
from ciphermq.zmq.protocol import limits
from ciphermq.zmq.protocol.packet import Buffer

_COUNT: Final = struct.Struct(">H")
COUNT_SIZE: Final = _COUNT.size

_OWN_BUFFER_FROM: Final = 32 * KIB
"""When a large message is read, a part of at least this size gets its own buffer. Consecutive
shorter parts share one buffer.
"""


def index_of(parts: Sequence[Buffer]) -> bytes:
    """Return a message's index: the number of its parts, and the length of each."""
    return _COUNT.pack(len(parts)) + b"".join(len(part).to_bytes(4, "big") for part in parts)


def chunks_of(parts: Sequence[Buffer]) -> Iterator[Buffer]:
    """Yield a message's parts without copying them, cut into pieces that fit one TLS write."""
    for part in parts:
        if len(part) <= limits.ZMQ_CHUNK:
            yield part
        else:
            view = memoryview(part)
            for at in range(0, len(view), limits.ZMQ_CHUNK):
                yield view[at : at + limits.ZMQ_CHUNK]


class _LazyBuffer(io.BytesIO):
    """A `BytesIO` that the garbage collector can free while views of it still exist.

    In a reference cycle, the collector closes a file before it releases the file's views. `BytesIO`
    refuses that, so Python would print an error for a large message whose connection was lost.
    """

    __slots__ = ()

    def close(self) -> None:
        with contextlib.suppress(BufferError):
            super().close()


def lazy_buffer(size: int) -> _LazyBuffer:
    """Return a buffer for the `size` bytes that a peer has announced. The system commits memory
    only as the buffer is written, and `getvalue` normally doesn't copy.
    """
    return _LazyBuffer(bytes(size))


def index_size(start: Buffer) -> int:
    """Return the size of a message's index (its list of part lengths) from its first bytes.

    Raises `MalformedFrame` if the number of parts is not allowed.
    """
    (count,) = _COUNT.unpack_from(start)
    if not 1 <= count <= limits.MAX_PARTS:
        raise MalformedFrame(f"a large message of {count} parts: 1 to {limits.MAX_PARTS} may be")
    return COUNT_SIZE + 4 * int(count)


class LargeReader:
    """Reads one large message, part by part."""

    __slots__ = ("_at", "_file", "_lengths", "_parts", "_short_parts", "_size", "_view", "size")

    def __init__(self, index: Buffer, size: int) -> None:
        """Create a reader from the message's whole `index`, which lists the lengths of its parts.

        `size` is the total size of the parts according to the block's header. Raises
        `MalformedFrame` if the two disagree.
        """
        count = (len(index) - COUNT_SIZE) // 4
        lengths = struct.unpack_from(f">{count}I", index, COUNT_SIZE)
        if sum(lengths) != size:
            raise MalformedFrame(
                f"a large message of {size} bytes whose parts have {sum(lengths)} by its index"
            )
        self.size = size
        self._parts: list[bytes] = []
        self._lengths = lengths
        self._short_parts = 0
        self._next()

    def free_space(self) -> memoryview:
        """Return the buffer for the next bytes. It is empty once the message is complete."""
        return self._view[self._at :]

    def filled(self, size: int) -> list[bytes] | None:
        """Note that `size` bytes were written into `free_space`. Return the message's parts if it
        is now complete, and otherwise None.
        """
        self._at += size
        while self._at == self._size:
            self._view.release()
            self._keep(self._file.getvalue())
            if len(self._parts) == len(self._lengths):
                return self._parts
            self._next()
        return None

    def take(self, data: memoryview) -> tuple[list[bytes] | None, int]:
        """Copy as much of `data` as belongs to this message.

        Return two values: the message's parts (or None if it is still incomplete), and the number
        of bytes that were used.
        """
        at = 0
        while True:
            free_space = self.free_space()
            size = min(len(free_space), len(data) - at)
            free_space[:size] = data[at : at + size]
            at += size
            found = self.filled(size)
            if found is not None or at == len(data):
                return found, at

    def _next(self) -> None:
        """Prepare the buffer into which the message's next parts are read.

        A long part gets its own buffer. Consecutive short parts share one.
        """
        ahead = self._lengths[len(self._parts) :]
        short = list(itertools.takewhile(lambda length: length < _OWN_BUFFER_FROM, ahead))
        self._short_parts = len(short)
        self._size = sum(short) if short else ahead[0]
        self._file = lazy_buffer(self._size)
        self._view = self._file.getbuffer()
        self._at = 0

    def _keep(self, data: bytes) -> None:
        if not self._short_parts:
            self._parts.append(data)
            return
        at = 0
        for length in self._lengths[len(self._parts) :][: self._short_parts]:
            self._parts.append(data[at : at + length])
            at += length
