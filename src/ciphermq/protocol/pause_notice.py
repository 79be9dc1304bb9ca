"""Encodes and decodes pause notices, which tell a sender when to expect news of its messages.

A notice is only advice: the broker still has the messages, and the sender keeps them too. It is a
header of a receipt's message. That receipt settles nothing::

    value = base64 of (u8 flags (1: busy) | u64 reached | n * pause)
    pause = 16 bytes id of the message | u64 until
"""

from __future__ import annotations

import base64
import struct
from typing import Final, NamedTuple

from ciphermq.protocol.receipt import SettledRange

HEADER: Final = "ciphermq-paused"

MAX_PAUSES: Final = 256
"""The most messages in one notice, which then fills half of the space for a message's headers."""

NO_MESSAGE: Final = SettledRange(bytes(16), 0, 1, done=False)
"""A receipt needs at least one range. This one has an id that no message has."""

_HEAD: Final = struct.Struct(">BQ")
_PAUSE: Final = struct.Struct(">16sQ")
_BUSY: Final = 1


class PauseNotice(NamedTuple):
    """A receiver's statement that messages have arrived, but are paused or still being handled."""

    until_ms: dict[bytes, int]
    """For each message's id, the time before which no receipt is to be expected."""
    reached_ms: int = 0
    """The time of the newest batch from which a message was paused, as in a receipt, or 0."""
    is_busy: bool = False
    """Whether the receiver can start no further message now, so that its queue stands still."""


def encode(notice: PauseNotice) -> str:
    """Return the header's value."""
    head = _HEAD.pack(_BUSY if notice.is_busy else 0, notice.reached_ms)
    pauses = b"".join(_PAUSE.pack(*each) for each in notice.until_ms.items())
    return base64.b64encode(head + pauses).decode()


def decode(value: str) -> PauseNotice | None:
    """Return the notice in a header's value, or None if the value is not well formed."""
    try:
        data = base64.b64decode(value, validate=True)
        flags, reached_ms = _HEAD.unpack_from(data)
        pauses = list(_PAUSE.iter_unpack(data[_HEAD.size :]))
    except ValueError, struct.error:
        return None
    if not 0 < len(pauses) <= MAX_PAUSES:
        return None
    return PauseNotice(dict(pauses), reached_ms, bool(flags & _BUSY))
