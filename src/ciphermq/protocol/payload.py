"""Names and ids of large payloads: what connects a message with the pieces of its content.

A payload id has 12 bits that follow from 52 random ones. The sender puts the pieces into a queue
of their own, ``CLIENT/payload-ID``. The ids of its batches tell the broker what each one is: a
batch id has 64 random bits beside its time, and here they are the payload's id plus the number of
the piece. Number 0 is the message that announces the payload. The 12 bits show which batches may
announce one to a server that does not know all payloads.
"""

from __future__ import annotations

import re
import secrets
from functools import lru_cache
from typing import Final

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
    low = secrets.randbits(_NUMBER_BITS)
    return low % ids.PAYLOAD_DIVISOR << _NUMBER_BITS | low


def queue_of(client: str, payload: int) -> str:
    """The queue for the pieces of a payload that `client` sends."""
    return f"{client}{_MARK}{payload:016x}"


@lru_cache(maxsize=4096)
def parse_queue(name: str) -> tuple[str, int] | None:
    """The client and the payload whose pieces are in the queue of that name; None when it is no
    such queue. Cached, because it is called for each batch."""
    found = _QUEUE.fullmatch(name)
    if found is None or not ids.is_client_id(found[1]):
        return None
    return found[1], int(found[2], 16)


def batch_id(payload: int, number: int, now_ms: int) -> bytes:
    """The id of the batch with piece `number`, from 1; with 0, of the message that announces the
    payload."""
    low = (payload + number) & _NUMBERS
    value = (now_ms & (1 << 48) - 1) << 80 | 0x7 << _VERSION_AND_TIME_SHIFT
    value |= (payload >> _NUMBER_BITS) << _HIGH_SHIFT | 0b10 << 62 | low << ids.INDEX_BITS
    return value.to_bytes(16, "big")


def payload_of_manifest(batch: int) -> int:
    """The payload that a batch with this id announces, if there is one of that id."""
    return (batch >> _HIGH_SHIFT & _HIGH) << _NUMBER_BITS | batch >> ids.INDEX_BITS & _NUMBERS


def may_be_manifest(batch: int) -> bool:
    """Whether a batch with this id may announce a payload. So may one in 4,093 others of clients
    of 2.0.0a1, and none of newer ones."""
    return (
        batch >> ids.INDEX_BITS & _NUMBERS
    ) % ids.PAYLOAD_DIVISOR == batch >> _HIGH_SHIFT & _HIGH


def number_of(payload: int, batch: int) -> int:
    """The number of the piece in a batch with this id; any other batch has a huge one."""
    found = payload_of_manifest(batch)
    if found >> _NUMBER_BITS != payload >> _NUMBER_BITS:
        return _NUMBERS
    return (found - payload) & _NUMBERS
