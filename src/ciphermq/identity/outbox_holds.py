"""Records which old decryption keys an identity's Outboxes may still need for their rows.

If an identity rotates its keys on a schedule, any of its processes may delete old keys, and most
processes know nothing of the identity's Outboxes. So each Outbox has a file in ``outboxes/`` with
the day of the oldest key that it needs. A process with access to the Outbox moves that day forward.
If no process does, the keys are kept until they reach the maximum retention.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import clock, disk, limits, system
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.presence import matching
from ciphermq.errors import IdentityError
from ciphermq.identity.sealing_keys import SealingKeys

OUTBOXES: Final = "outboxes"


class OutboxHold(msgspec.Struct, frozen=True, omit_defaults=True):
    """A note that the Outbox at `place` needs the identity's keys from `day` on.

    Days count from 1970. Day 0 means all keys, including the key files from before the identity had
    a rotation schedule.
    """

    place: str
    day: int
    until_ms: int = 0
    """When the hold ends by itself, or 0 if it doesn't."""


def hold_file(keys: SealingKeys, place: str) -> Path:
    """Return the path of the file that says which keys the Outbox at `place` needs."""
    name = hashlib.sha256(place.encode(errors="replace")).hexdigest()[:16]
    return keys.directory.parent / OUTBOXES / f"{name}.json"


def read_hold(path: Path) -> OutboxHold:
    """Read which keys an Outbox needs. If the file is unreadable, assume that it needs all."""
    try:
        text = disk.read_private(path, limit=limits.MAX_KEY_FILE)
        return msgspec.json.decode(text, type=OutboxHold)
    except (*UNDECODABLE, IdentityError, OSError):
        return OutboxHold("an unknown place", 0)


def write_hold(keys: SealingKeys, place: str, day: int, until_ms: int = 0) -> None:
    """Record that the Outbox at `place` needs the keys from `day` on, if that has changed."""
    path = hold_file(keys, place)
    hold = OutboxHold(place.encode(errors="replace").decode(), day, until_ms)
    if read_hold(path) != hold:
        disk.make_private_directory(path.parent)
        disk.write_file(path, msgspec.json.encode(hold) + b"\n", replace=True)


def outbox_holds(keys: SealingKeys) -> list[tuple[int, str]]:
    """Return, for each Outbox, the first day whose key it needs, and a reason for the log.

    If the files can't be listed, assume that an Outbox needs all keys.
    """
    try:
        paths = matching(keys.directory.parent / OUTBOXES, "*.json")
    except OSError as error:
        return [(0, f"it is unknown which keys the outboxes need: {error}")]
    holds = []
    for path in paths:
        hold = read_hold(path)
        if 0 < hold.until_ms < clock.now_ms():
            with suppress(OSError):
                system.unlink(path)
            continue
        remedy = f"run its relay or, if it is no longer used here, delete {path}"
        holds.append((hold.day, f"rows may wait in the outbox in {hold.place}: {remedy}"))
    return holds
