"""``sealing/offers.json``: until when key records have offered each derived key to senders.

A key record's lifetime follows from the schedule at the time when the record was signed. That
schedule may have changed since, or may belong to another copy of the identity. So today's settings
don't tell to which keys a waiting message may be sealed, and each record's expiry is noted here.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import msgspec

from ciphermq._common import disk, limits
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.presence import exists
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import IdentityError
from ciphermq.identity.files import RotationSettings

OFFERS: Final = "offers.json"

_RECORD_GRACE_MS: Final = 2 * 3_600_000
"""Extra lifetime for a key record. A client notices that the next key is due only at its hourly
check, so the old record must last a little longer.
"""

Offers = dict[int, int]
"""For the day of a derived key, when the longest-lived record of that key expires."""


class _StoredOffers(msgspec.Struct):
    ends_ms: dict[Annotated[int, msgspec.Meta(ge=0)], int]


def scheduled_end_ms(schedule: RotationSettings, day: int) -> int:
    """Return when a record of the key of `day` expires, if it is signed under `schedule`."""
    return (day + schedule.record_days) * DAY_MS + _RECORD_GRACE_MS


def read_offers(directory: Path) -> Offers:
    """Return the notes in `directory`. Raises `IdentityError` if their file can't be used."""
    path = directory / OFFERS
    if not exists(path):
        return {}
    try:
        text = disk.read_private(path, limit=limits.MAX_KEY_FILE)
        return msgspec.json.decode(text, type=_StoredOffers).ends_ms
    except UNDECODABLE as error:
        raise IdentityError(
            f"{path} is damaged ({error}): take it from another copy of this identity. Or remove "
            "it, unless messages wait from before the schedule was last shortened"
        ) from error


def write_offers(directory: Path, offers: Offers) -> None:
    """Replace the notes. The caller holds the directory's lock."""
    text = msgspec.json.encode(_StoredOffers(offers)) + b"\n"
    disk.write_file(directory / OFFERS, text, replace=True)


def note_schedule(directory: Path, schedule: RotationSettings, today: int) -> None:
    """Note each key that a record may have offered under `schedule`, which is about to change.

    Another copy of the identity may have signed those records, without this copy seeing them. The
    caller holds the directory's lock.
    """
    offers = read_offers(directory)
    for day in map(schedule.period_of, range(today - schedule.limit_days, today + 1)):
        offers[day] = max(offers.get(day, 0), scheduled_end_ms(schedule, day))
    write_offers(directory, offers)
