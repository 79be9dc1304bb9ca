"""Warns of a delay that may outlast the key to which its message is sealed.

A receiver with a rotation schedule deletes each key at `max_retention_days`, even if a waiting
message needs that key. A message with receipts is sealed again and resent, but any other message is
then lost. We don't refuse such a delay, because raising the setting in time saves the message.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, Protocol

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq.client.identity.files import RotationSettings
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.protocol import ids

_DEFAULT: Final = RotationSettings()

_warned: set[tuple[Path, str]] = set()
"""The pairs of a sending identity and a receiver for which this process has warned."""

_log = get_logger("client")


class _DatedRecord(Protocol):
    @property
    def not_before_ms(self) -> int: ...

    @property
    def not_after_ms(self) -> int: ...


def warn_of_long_delay(
    identity: Identity,
    receivers: Iterable[str],
    due_ms: int,
    record_of: Callable[[str], _DatedRecord | None] = lambda _: None,
) -> None:
    """Warn, once for each receiver, if a message without receipts is due after its key may be gone.

    `record_of` returns a receiver's key record, or None if the caller has no broker to ask.
    """
    days = (due_ms - clock.now_ms()) / DAY_MS
    for receiver in receivers:
        schedule = _likely_schedule(identity, receiver, record_of(receiver))
        if schedule is None or days <= _longest_delay(schedule):
            continue
        if (identity.path, receiver) not in _warned:
            _warned.add((identity.path, receiver))
            _log.warning(
                "a delay may outlast the receiver's key, and its message would then be lost: raise "
                "`max_retention_days` in the receiver's [rotation] unless it is high enough, or "
                "send with receipts",
                receiver=receiver,
                delay_days=math.ceil(days),
                needed_days=math.ceil(days) + schedule.record_days,
            )


def _longest_delay(schedule: RotationSettings) -> int:
    """Return the days that a key is certain to outlast the last message that is sealed to it."""
    return schedule.limit_days - schedule.record_days


def _likely_schedule(
    identity: Identity, receiver: str, record: _DatedRecord | None
) -> RotationSettings | None:
    """Return the schedule to assume for a receiver, or None if its key doesn't seem to rotate.

    A key record doesn't state a schedule, so a sender knows only its own. For another receiver, we
    assume the default schedule, or the sender's if that is stricter.
    """
    own = identity.settings.rotation
    if identity.name in (receiver, ids.group_owner(receiver)):
        return own
    if own is not None:
        return min(own, _DEFAULT, key=_longest_delay)
    if record is None:
        return None
    # The record of a rotating key expires within weeks. Any other client's record lasts as long as
    # its certificate, and a group's lasts longer than one with the default schedule can.
    days = (record.not_after_ms - record.not_before_ms) / DAY_MS
    is_group = ids.group_owner(receiver) is not None
    return _DEFAULT if days <= (_DEFAULT.record_days if is_group else _DEFAULT.limit_days) else None
