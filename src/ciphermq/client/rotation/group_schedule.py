"""The key rotation of a group, which follows the schedule of the group's owner.

The owner signs a record that holds the group's current and former keys. The first record in each
rotation period has a new key, and leaves out the former keys that have been kept long enough. A
record doesn't say when its former keys were replaced, and we can't add that because released
clients must still parse it. So each copy of the owner's identity notes when it first saw that a key
was replaced. That time may be late, but never too early.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.client.context import ClientContext
from ciphermq.client.rotation.waiting import oldest_waiting
from ciphermq.crypto.pki import dates
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.crypto.sealing.groups import GroupKey
from ciphermq.errors import CipherMQError
from ciphermq.identity.scheduled_keys import ScheduledKeys
from ciphermq.protocol.grouprecord import GroupRecord

Replaced = Mapping[str, int]
"""When each former key of a group was replaced, keyed by a hash of the key (`_label`)."""

_LABEL: Final = b"CipherMQ/2 group key label\0"

_log = get_logger("client")


class GroupSchedule:
    """Decides when one client's groups get new keys, and which former ones they keep."""

    def __init__(self, context: ClientContext, keys: ScheduledKeys) -> None:
        self._context = context
        self._keys = keys
        self._schedule = keys.schedule
        self.record_days = keys.schedule.offline_days + 1
        """The longest lifetime of a group's record, in days. That is one day more than the owner
        may be offline, because a connected owner signs a new record every day.
        """

    def needs_new_key(self, record: GroupRecord) -> bool:
        """Return whether a new rotation period has begun since `record` was signed."""
        return record.not_before_ms // DAY_MS < self._schedule.period_of(now_ms() // DAY_MS)

    def needs_former_key(self, record: GroupRecord | None) -> bool:
        """Return whether the owner needs one of its former private keys to decrypt `record`.

        That private key can't be deleted until the record is replaced.
        """
        own = None if record is None else record.member(self._context.name)
        secret = None if own is None else own.secret
        return secret is not None and secret.key_id != self._keys.current.key_id

    async def cut_off(self, group: str, replaced: Replaced) -> int:
        """Return a cut-off time. The group's next record drops the keys replaced before it."""
        schedule, checked_ms = self._schedule, min(self._keys.checked_ms, now_ms())
        # The retention counts from a key's first use, but we know only when the key was replaced,
        # one rotation period later. And a key can be dropped only at a rotation, which may take
        # another period. So we subtract two periods from the retention.
        days = max(self.record_days + 1, schedule.retention_days - 2 * schedule.every_days)
        due_ms = checked_ms - days * DAY_MS
        limit_ms = due_ms - (schedule.limit_days - schedule.retention_days) * DAY_MS
        self._keys.held_groups[group] = False
        if all(each >= due_ms for each in replaced.values()):
            return 0
        try:
            since_ms = checked_ms - schedule.limit_days * DAY_MS
            waiting = await oldest_waiting(self._context, group.__eq__, since_ms)
        except CipherMQError as error:
            needed_ms, reason = 0, f"the broker has not said what waits: {error}"
        else:
            if waiting is None:
                return due_ms
            created_ms = min(max(0, waiting.created_ms), now_ms())
            needed_ms = created_ms - self.record_days * DAY_MS
            reason = f"messages wait in {waiting.queue!r} since {dates.to_text(created_ms)}"
        is_held = any(needed_ms <= each < due_ms for each in replaced.values())
        self._keys.held_groups[group] = is_held
        if any(needed_ms <= each < limit_ms for each in replaced.values()):
            _log.error(
                "keys of a group have reached the hard limit of their retention, and are deleted: "
                "messages may be lost",
                group=group,
                reason=reason,
            )
        elif is_held:
            oldest_ms = min(each for each in replaced.values() if each >= needed_ms)
            _log.warning(
                "keys of a group are kept beyond their retention",
                group=group,
                reason=reason,
                hard_limit=dates.to_text(oldest_ms + checked_ms - limit_ms),
            )
        return max(limit_ms, min(due_ms, needed_ms))

    @staticmethod
    def retained(former: Sequence[GroupKey], replaced: Replaced, cut_off_ms: int) -> list[GroupKey]:
        """Return those of the group's `former` keys that were not replaced before `cut_off_ms`."""
        return [key for key in former if replaced.get(_label(key), cut_off_ms) >= cut_off_ms]

    @staticmethod
    def dated(former: Sequence[GroupKey], replaced: Replaced, last: GroupRecord) -> dict[str, int]:
        """Return when each of the `former` keys was replaced, by the key's `_label`.

        A key that `replaced` doesn't list counts as replaced now. `last` is the group's latest
        record.
        """
        at_ms = max(now_ms(), last.not_before_ms)  # this machine's clock may be behind
        return {label: min(replaced.get(label, at_ms), at_ms) for label in map(_label, former)}


def _label(key: GroupKey) -> str:
    return hashlib.sha256(_LABEL + key.secret).hexdigest()[:16]
