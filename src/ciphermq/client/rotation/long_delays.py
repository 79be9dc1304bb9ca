"""Refuses a delay that the key to which its message is sealed would not outlast.

A receiver with a rotation schedule deletes each key at `max_retention_days`, even if a waiting
message needs that key. A service, or an Outbox with `receipts=True`, then seals the message again
and resends it. Any other message is lost.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from ciphermq._common import clock
from ciphermq.crypto.key_records import VerifiedRecord
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import UsageError
from ciphermq.identity.files import RotationSettings
from ciphermq.identity.identity import Identity
from ciphermq.protocol import ids

_DEFAULT: Final = RotationSettings()


class _DatedRecord(Protocol):
    @property
    def not_before_ms(self) -> int: ...

    @property
    def not_after_ms(self) -> int: ...


def check_delay(
    identity: Identity,
    receivers: Iterable[str],
    due_ms: int,
    record_of: Callable[[str], _DatedRecord | None] = lambda _: None,
) -> None:
    """Raise `UsageError` if a message without receipts is due after its key may be gone.

    `record_of` returns a receiver's key record, or None if the caller has no broker to ask.
    """
    days = (due_ms - clock.now_ms()) / DAY_MS
    for receiver in receivers:
        schedule = _likely_schedule(identity, receiver, record_of(receiver))
        if schedule is None or days <= _longest_delay(schedule):
            continue
        remedy = "send it with receipts, from a service or an Outbox with receipts=True"
        if _is_own(identity, receiver):
            needed = math.ceil(days) + schedule.record_days
            remedy += f", or raise `max_retention_days` in [rotation] to {needed}"
        raise UsageError(
            f"the key of {receiver!r} rotates, so a message that is delayed by more than "
            f"{_longest_delay(schedule)} days may be lost: {remedy}"
        )


def _longest_delay(schedule: RotationSettings) -> int:
    """Return the days that a key is certain to outlast the last message that is sealed to it."""
    return schedule.limit_days - schedule.record_days


def _is_own(identity: Identity, receiver: str) -> bool:
    return identity.name in (receiver, ids.group_owner(receiver))


def _likely_schedule(
    identity: Identity, receiver: str, record: _DatedRecord | None
) -> RotationSettings | None:
    """Return the schedule to assume for a receiver, or None if its key doesn't seem to rotate.

    A key record doesn't state a schedule, so a sender knows only its own. For another receiver, we
    assume the default schedule, or the sender's if that is stricter.
    """
    own = identity.settings.rotation
    if _is_own(identity, receiver):
        return own
    if record is None:
        return None
    # The record of a rotating key expires within weeks. Any other client's record lasts a year or
    # as long as its certificate, and a group's lasts longer than one with the default schedule can.
    days = (record.not_after_ms - record.not_before_ms) / DAY_MS
    if not isinstance(record, VerifiedRecord):
        rotates = days <= _DEFAULT.record_days
    elif record.not_after_ms < record.certificate_not_after_ms:
        rotates = days <= _DEFAULT.limit_days
    else:
        # In a certificate's last weeks, both kinds of record end with the certificate.
        rotates = own is not None and days <= _DEFAULT.record_days
    return min(own or _DEFAULT, _DEFAULT, key=_longest_delay) if rotates else None
