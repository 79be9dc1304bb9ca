"""Joins small buffers into one write.

Each write produces at least one TLS record, and a record costs 22 bytes and about a microsecond. So
small buffers are joined. Large buffers are not, because copying them would cost more than the saved
record.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from ciphermq.protocol.cmq2.codec import Buffer
from ciphermq.transport.tls_pump import CHUNK

_COPY_BELOW: Final = CHUNK


def coalesce(buffers: list[Buffer]) -> Iterable[Buffer]:
    """Return the bytes of `buffers` in the same order, in parts of at most `CHUNK` bytes."""
    if sum(map(len, buffers)) <= CHUNK:
        return (b"".join(buffers),)
    return _parts(buffers)


def _parts(buffers: list[Buffer]) -> Iterator[Buffer]:
    run: list[Buffer] = []
    for buffer in buffers:
        if len(buffer) < _COPY_BELOW:
            run.append(buffer)
            continue
        if run:
            yield from _chunks(b"".join(run))
            run = []
        yield from _chunks(buffer)
    if run:
        yield from _chunks(run[0] if len(run) == 1 else b"".join(run))


def _chunks(data: Buffer) -> Iterator[Buffer]:
    if len(data) <= CHUNK:
        yield data
        return
    view = memoryview(data)
    for at in range(0, len(view), CHUNK):
        yield view[at : at + CHUNK]
