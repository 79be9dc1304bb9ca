"""Deletes an identity's old decryption keys, when a client connects and then every hour.

A deleted key can't be restored, so a key is deleted only if three conditions hold:

1. Two clocks agree. This machine's time is trusted if the broker's clock shows the same time, and
   the process has not seen it jump ahead. Otherwise we use the last trusted time, plus what a
   monotonic clock has measured since. So a broker that lies or is down can't stop the deletion.
   A jump ahead is accepted once the broker has agreed with it for days, or at once if it corrects a
   clock that was visibly behind at the start.
2. The key was already due at the previous check, which was about an hour ago or more. So after
   downtime, receivers have an hour to open the waiting messages, and an Outbox's relay has an hour
   to re-encrypt its rows.
3. The broker has a newer key record, and reports no waiting message that may need the key. The
   key is also kept if the broker's answer is incomplete, an Outbox needs it (`outbox_holds`), or it
   opens a group's current record (`group_holds`). This condition applies only until the hard limit,
   `max_retention_days`. That limit depends only on the key's day and the schedule, so it also
   applies to a program that closes before the broker has answered.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from ciphermq._common import clock, limits
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.client.context import ClientContext
from ciphermq.client.rotation.group_holds import keys_of_groups
from ciphermq.client.rotation.hard_limit import EARLY_MS, first_retained, hard_limit_of
from ciphermq.client.rotation.waiting import oldest_waiting
from ciphermq.crypto.pki import dates
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import CipherMQError, ClockWrong, NotFound
from ciphermq.identity.outbox_holds import outbox_holds
from ciphermq.identity.scheduled_keys import ScheduledKeys
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import frames

_SKEW_MS: Final = limits.CLOCK_SKEW * 1000

_JUMP_DAYS: Final = 3
"""If this machine's clock jumps ahead, the broker's clock must agree with it for this many days
before old keys are deleted by the new time. A corrected clock looks like a faulty one, and a fault
may go unnoticed for a weekend.
"""

_log = get_logger("client")


class _KeyHold(NamedTuple):
    """A reason to keep keys that are due for deletion."""

    day: int
    """The day of the oldest key that is still needed."""
    reason: str
    holds_files: bool = True
    """Whether the keys from before the identity had a rotation schedule are needed too. Those keys
    are stored in files and belong to no particular day, so `day` doesn't cover them.
    """


class _ClockJump(NamedTuple):
    """A forward jump of this machine's clock, after which it agrees with the broker's clock."""

    steady: clock.SteadyClock
    """A clock that never jumps, started from the time of day after the jump."""
    seen_ms: int
    """When the jump was first seen, according to `steady`."""


class KeyRetention:
    """Deletes one identity's decryption keys when its rotation schedule says that they are due."""

    def __init__(self, context: ClientContext, keys: ScheduledKeys) -> None:
        self._context = context
        self._keys = keys
        hard_limit_of(keys.directory).leave_to(context.connection)
        self._steady = clock.SteadyClock()
        certified_ms = dates.to_ms(context.identity.certificate.not_valid_before_utc)
        known_ms = max(keys.checked_ms, certified_ms)
        self._started_before_ms = known_ms if self._steady() < known_ms - _SKEW_MS else None
        """A time that had certainly passed when this object was created, although this machine's
        clock showed a clearly earlier time. It is None if the clock was not behind like that. If
        the clock later jumps past this time, the jump counts as a correction, not as a fault.
        """
        self._unconfirmed_ms = max(0, self._steady() - known_ms)
        """By how many milliseconds the clock `_steady` is ahead of the latest time that is known to
        have passed. We subtract this amount from that clock before we decide which keys are old
        enough to delete.
        """
        self._jump: _ClockJump | None = None
        self._interrupted_ms: int | None = None
        """The time that a cancelled `check` was using to find due keys, or None if no check was
        cancelled.
        """
        self._alerted: dict[str, int] = {}
        """For each warning, the day on which it was last logged."""
        self._overdue_ms: int | None = None
        """When this process first found keys that are overdue for deletion, according to `_steady`,
        or None if no keys are overdue.
        """
        self._sealed_day: int | None = None
        """The day on which the oldest message that waited at the last check was sent, or None if
        none waited.
        """

    async def check(self) -> None:
        """Delete the keys that are due. Errors are logged."""
        try:
            await self._check()
        except (CipherMQError, OSError) as error:
            _log.error("old sealing keys can't be deleted", error=str(error))
        is_held = self._is_overdue() or any(self._keys.held_groups.values())
        await self._context.alerts.set("key_retention", active=is_held)

    async def check_without_broker(self) -> None:
        """Delete the keys that are past `max_retention_days`, without asking the broker.

        This runs if the client closes before its first check has finished. Otherwise a broker could
        make a short-lived program keep its keys forever, by answering too slowly.
        """
        checked_ms = self._interrupted_ms or await self._note_check()
        if checked_ms is not None and self._has_due_keys(checked_ms):
            reason = "the client was closed before the broker had said what waits"
            await self._delete(checked_ms, [_KeyHold(0, reason)])

    def _is_overdue(self) -> bool:
        """Return whether keys have been due for deletion for longer than deleting them takes."""
        keys, steady_ms = self._keys, self._steady()
        if self._oldest_used_day() >= first_retained(clock.now_ms(), keys.schedule.retention_days):
            self._overdue_ms = None
        elif self._overdue_ms is None:
            self._overdue_ms = steady_ms
        return self._overdue_ms is not None and steady_ms - self._overdue_ms >= EARLY_MS

    def _first_used_day(self) -> int:
        """Return the day of the oldest derived key that senders may have used.

        When a rotation schedule begins, keys are also derived for past days, as far back as the
        maximum retention, in case another copy of the identity began its schedule earlier. Those
        keys are kept and deleted like the others, but they cause no alert, because they were
        probably never used.
        """
        keys = self._keys
        begun = max(keys.file_days, default=None)
        if begun is None or begun > clock.now_ms() // DAY_MS + 1:
            return keys.first_day
        if self._sealed_day is not None:
            begun = min(begun, self._sealed_day)
        return max(keys.first_day, keys.schedule.period_of(begun))

    def _oldest_used_day(self) -> int:
        """Return the day of the oldest key that senders may have used, including key files."""
        return min([self._first_used_day(), *self._keys.file_days])

    async def _check(self) -> None:
        checked_ms = await self._note_check()
        self._warn_of_postdated_seed()
        if checked_ms is None or not self._has_due_keys(checked_ms):
            return
        try:
            holds = await self._holds(checked_ms)
        except asyncio.CancelledError:
            self._interrupted_ms = checked_ms
            raise
        except Exception as error:  # noqa: BLE001  (no failure may move the hard limit)
            holds = [_KeyHold(0, f"it is unknown what waits: {error!r:.200}")]
        await self._delete(checked_ms, holds)

    async def _note_check(self) -> int | None:
        return await in_thread(self._keys.note_check, self._confirmed_ms())

    def _has_due_keys(self, checked_ms: int) -> bool:
        keys = self._keys
        return keys.oldest_day < first_retained(checked_ms, keys.schedule.retention_days)

    def _warn_of_postdated_seed(self) -> None:
        """Warn if the seed of the derived keys is dated in the future: no key changes until then.

        We can't repair this here: keys from before a seed's day can't be derived, and a new seed
        would lock out the other copies of the identity.
        """
        now_ms, begin_ms = clock.now_ms(), self._keys.seed_day * DAY_MS
        if begin_ms > now_ms + DAY_MS and self._broker_agrees(now_ms):
            self._alert(
                "the sealing key doesn't rotate, since a clock was ahead. If the clocks are right "
                "now, run `ciphermq keys renew --new-key`, and copy this identity to its other "
                "machines",
                until=dates.to_text(begin_ms),
            )

    async def _delete(self, checked_ms: int, holds: list[_KeyHold]) -> None:
        keys, schedule = self._keys, self._keys.schedule
        first_day = keys.first_day
        due_day = first_retained(checked_ms, schedule.retention_days)
        limit_day = first_retained(checked_ms, schedule.limit_days)
        day = max(limit_day, min([due_day, *(hold.day for hold in holds)]))
        file_day = limit_day if any(hold.holds_files for hold in holds) else day
        used_day = self._oldest_used_day()
        await in_thread(keys.delete_before, day, file_day)
        if day > first_day:
            _log.info("deleted old sealing keys", before=dates.to_text(day * DAY_MS))
        hold = min(holds, default=None)
        if hold is not None and hold.day < limit_day > used_day:
            _log.error(
                "sealing keys have reached the hard limit of their retention, and were deleted: "
                "messages may be lost",
                reason=hold.reason,
                before=dates.to_text(day * DAY_MS),
            )
        elif hold is not None and (kept_day := self._oldest_used_day()) < due_day:
            self._alert(
                "sealing keys are kept beyond their retention",
                reason=hold.reason,
                hard_limit=dates.to_text((kept_day + schedule.limit_days) * DAY_MS),
            )

    def _confirmed_ms(self) -> int:
        """Return a time that has certainly passed.

        The result can be too late only if this machine's clock and the broker's are wrong in the
        same way.
        """
        self._follow_jump()
        steady_ms, wall_ms = self._steady(), clock.now_ms()
        now_ms = min(steady_ms, wall_ms)
        if self._broker_agrees(now_ms):
            self._unconfirmed_ms = steady_ms - now_ms
        confirmed_ms = min(now_ms, steady_ms - self._unconfirmed_ms)
        if wall_ms - confirmed_ms > DAY_MS:
            self._alert(
                "sealing keys are deleted late: this machine's clock has jumped, or the broker's "
                "doesn't confirm it. Set the clock that is wrong. A jump that both "
                f"clocks agree on counts after {_JUMP_DAYS} days, or after a restart",
                confirmed=dates.to_text(confirmed_ms),
            )
        return confirmed_ms

    def _follow_jump(self) -> None:
        """Track a forward jump of this machine's clock, and accept the new time when it is safe.

        To accept it, `_steady` is replaced with a clock that started after the jump.
        """
        now_ms, jump = clock.now_ms(), self._jump
        if now_ms < self._steady() + _SKEW_MS or not self._broker_agrees(now_ms):
            self._jump = None
            return
        if jump is None or abs(jump.steady() - now_ms) > _SKEW_MS:
            jump = self._jump = _ClockJump(clock.SteadyClock(), now_ms)
        corrects_start = self._started_before_ms is not None and now_ms >= self._started_before_ms
        if corrects_start or jump.steady() - jump.seen_ms >= _JUMP_DAYS * DAY_MS:
            self._steady, self._started_before_ms, self._overdue_ms = jump.steady, None, None

    def _broker_agrees(self, now_ms: int) -> bool:
        broker_clock = self._context.connection.broker_clock
        if broker_clock is None:
            return False
        try:
            broker_clock.check(now_ms)
        except ClockWrong:
            return False
        return True

    async def _holds(self, checked_ms: int) -> list[_KeyHold]:
        context, keys = self._context, self._keys
        self._sealed_day = None
        outboxes = await in_thread(outbox_holds, keys)
        holds = [_KeyHold(first, reason, first == 0) for first, reason in outboxes]
        wrapped_for = await in_thread(context.identity.groups.own_keys)
        if wrapped_for and (day := await in_thread(keys.first_day_of, wrapped_for)) is not None:
            holds.append(_KeyHold(day, "the record of an own group is not renewed", day == 0))
        try:
            await self._replace_record()
            since_ms = 0 if keys.has_key_files else keys.first_day * DAY_MS
            waiting = await oldest_waiting(context, self._may_need_our_keys, since_ms)
            now_ms = clock.now_ms()
            created_ms = now_ms if waiting is None else min(max(0, waiting.created_ms), now_ms)
            groups = await keys_of_groups(context, min(created_ms, checked_ms))
        except CipherMQError as error:
            return [*holds, _KeyHold(0, f"the broker has not said what waits: {error}")]
        if waiting is not None:
            self._sealed_day = created_ms // DAY_MS
            day = await in_thread(keys.first_day_needed, created_ms)
            reason = f"messages wait in {waiting.queue!r} since {dates.to_text(created_ms)}"
            holds.append(_KeyHold(day, reason, created_ms < checked_ms))
        for group, key_id in groups.items():
            if (day := await in_thread(keys.first_day_of, [key_id])) is not None:
                reason = f"the owner of the group {group!r} has not renewed its record"
                holds.append(_KeyHold(day, reason, day == 0))
        if (day := await in_thread(keys.cached_day, now_ms)) is not None:
            holds.append(_KeyHold(day, "senders may not have the new key record yet", False))
        return holds

    async def _replace_record(self) -> None:
        """If the broker has a key record of this client, register the current one.

        A client that only sends doesn't register its record by itself. The broker could otherwise
        go on handing out that client's former key, which is about to be deleted.
        """
        context = self._context
        await in_thread(context.identity.key_record, clock.now_ms())
        try:
            await context.request(frames.KeyGet, again=True, client=context.name)
        except NotFound:
            return
        await context.register_key()

    def _may_need_our_keys(self, receiver: str) -> bool:
        return receiver == self._context.name or ids.group_owner(receiver) is not None

    def _alert(self, message: str, **fields: str) -> None:
        """Log a warning, once a day."""
        today = self._steady() // DAY_MS
        if self._alerted.get(message) != today:
            self._alerted[message] = today
            _log.warning(message, **fields)
