"""Names and ids of large payloads: they link a manifest with its chunks.

A payload id has 12 bits that follow from 52 random ones. The sender puts the chunks into a queue of
their own, ``CLIENT/payload-ID``. The ids of its batches tell the broker what each one is: a batch
id has 64 random bits beside its time, and here they are the payload's id plus the number of the
chunk. Number 0 is the manifest, the message that describes the payload. By the 12 bits, a server
that does not know all payloads can tell which batches may be manifests.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from ciphermq._common import chance
from ciphermq.protocol import ids

_QUEUE: Final = re.compile(r"([A-Za-z0-9._-]+)/payload-([0-9a-f]{16})")
_MARK: Final = "/payload-"
_NUMBER_BITS: Final = 52
_NUMBERS: Final = (1 << _NUMBER_BITS) - 1
_VERSION_AND_TIME_SHIFT: Final = 76
_HIGH_SHIFT: Final = 64
_HIGH: Final = 0xFFF


def new_id() -> int:
    """Generate the id of a payload."""
    low = chance.ids.getrandbits(_NUMBER_BITS)
    return low % ids.PAYLOAD_DIVISOR << _NUMBER_BITS | low


def queue_of(client: str, payload: int) -> str:
    """The queue for the chunks of a payload that `client` sends."""
    return f"{client}{_MARK}{payload:016x}"


@lru_cache(maxsize=4096)
def parse_queue(name: str) -> tuple[str, int] | None:
    """The client and the payload whose chunks are in the queue of that name; None when it is no
    such queue. Cached, because it is called for each batch."""
    found = _QUEUE.fullmatch(name)
    if found is None or not ids.is_client_id(found[1]):
        return None
    return found[1], int(found[2], 16)


def batch_id(payload: int, number: int, now_ms: int) -> bytes:
    """The id of the batch with chunk `number`, from 1. Number 0 is the manifest."""
    low = (payload + number) & _NUMBERS
    value = (now_ms & (1 << 48) - 1) << 80 | 0x7 << _VERSION_AND_TIME_SHIFT
    value |= (payload >> _NUMBER_BITS) << _HIGH_SHIFT | 0b10 << 62 | low << ids.INDEX_BITS
    return value.to_bytes(16, "big")


def payload_of_manifest(batch: int) -> int:
    """The id of the payload that this batch would be the manifest of. The payload need not
    exist."""
    return (batch >> _HIGH_SHIFT & _HIGH) << _NUMBER_BITS | batch >> ids.INDEX_BITS & _NUMBERS


def may_be_manifest(batch: int) -> bool:
    """Whether a batch with this id may be a manifest. One in 4,093 other batches from clients of
    2.0.0a1 is a false positive, and none from newer clients."""
    return (
        batch >> ids.INDEX_BITS & _NUMBERS
    ) % ids.PAYLOAD_DIVISOR == batch >> _HIGH_SHIFT & _HIGH


def number_of(payload: int, batch: int) -> int:
    """The number of the chunk in a batch with this id; a huge number for any other batch."""
    found = payload_of_manifest(batch)
    if found >> _NUMBER_BITS != payload >> _NUMBER_BITS:
        return _NUMBERS
    return (found - payload) & _NUMBERS
