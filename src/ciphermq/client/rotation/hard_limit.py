"""Deletes the keys that are past `max_retention_days` in a process that only adds to an Outbox.

Such a process, typically a web server, has no client, so `retention` never runs there. It has no
broker to confirm its clock or to say which messages wait, and it may share the keys' directory with
a worker that knows both. So this module deletes only the keys that a client would delete whatever
the broker says, and takes four precautions:

1. While a client checks the same directory, that client decides. After a downtime, it gives the
   receivers an hour to open the waiting messages.
2. The time is the earlier of this machine's clock and the newest issue date that the CA has signed.
   So a clock that is ahead deletes nothing.
3. A key stays while an Outbox needs it (`outbox_holds`), even beyond the hard limit. If this
   process has failed to write an Outbox's hold, all keys stay.
4. The check is not recorded in `checked_ms`, because a worker would then skip its own check.
"""

from __future__ import annotations

import weakref
from functools import cache
from pathlib import Path
from typing import Final, Protocol

from ciphermq._common import clock
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.crypto.pki import dates
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.identity.files import IdentitySettings
from ciphermq.identity.identity import Identity
from ciphermq.identity.outbox_holds import outbox_holds
from ciphermq.identity.scheduled_keys import ScheduledKeys

EARLY_MS: Final = 3 * 3_600_000
"""A key is due for deletion this long before its retention period ends. The margin is needed
because deleting a key takes two hourly checks, and a sender's clock may be behind.
"""

_CLIENT_SILENCE_MS: Final = 2 * 3_600_000
"""A running client checks its keys every hour. After this long without a check, none is running."""

_log = get_logger("client")


class _Closable(Protocol):
    @property
    def closed(self) -> bool: ...


def first_retained(now_ms: int, days: int) -> int:
    """Return the oldest day whose key is still kept with a retention of `days`."""
    return (now_ms + EARLY_MS) // DAY_MS - days + 1


class HardLimit:
    """Enforces `max_retention_days` on one directory of keys, without a broker."""

    def __init__(self, directory: Path) -> None:
        self._client: weakref.ref[_Closable] | None = None
        self._failures = OutageLog(_log, None, directory=str(directory))
        self._warned: dict[str, int] = {}
        """For each warning, the day on which it was last logged."""
        self._unwritten_holds: dict[str, str] = {}
        """For each Outbox whose hold this process has failed to write, a reason for the log."""

    def note_hold(self, place: str, failure: Exception | None) -> None:
        """Note the outcome of writing the hold of the Outbox at `place`.

        After a failure, the hold's file is missing or outdated, and rows may need any key. So no
        key is deleted until a later write succeeds.
        """
        if failure is None:
            self._unwritten_holds.pop(place, None)
        else:
            self._unwritten_holds[place] = (
                f"rows may wait in the outbox in {place}, whose hold can't be written: {failure}"
            )

    def leave_to(self, client: _Closable) -> None:
        """Delete nothing while `client` is open.

        A worker's handler may send before the worker's client has recorded its first check.
        """
        self._client = weakref.ref(client)

    def enforce(self, identity: Identity, keys: ScheduledKeys) -> None:
        """Delete the keys that are past the hard limit. Errors are logged."""
        try:
            if not self._has_client(keys):
                self._enforce(identity, keys)
        except Exception as error:  # noqa: BLE001 - the application's send must not fail
            self._failures.error("old sealing keys can't be deleted", error=str(error))
        else:
            self._failures.end()

    def _has_client(self, keys: ScheduledKeys) -> bool:
        client = None if self._client is None else self._client()
        if client is not None and not client.closed:
            return True
        return abs(clock.now_ms() - keys.checked_ms) < _CLIENT_SILENCE_MS

    def _enforce(self, identity: Identity, keys: ScheduledKeys) -> None:
        # An operator may have raised the limit to save a waiting message, or ended the schedule,
        # and restarted only the worker. So we read the setting again.
        if (schedule := IdentitySettings.read(identity.path).rotation) is None:
            return
        limit_days = max(schedule.limit_days, keys.schedule.limit_days)
        now_ms, signed_ms = clock.now_ms(), _signed_ms(identity)
        limit_day = first_retained(min(now_ms, signed_ms), limit_days)
        unwritten = [(0, reason) for reason in dict(self._unwritten_holds).values()]
        held_day, reason = min([*outbox_holds(keys), *unwritten], default=(limit_day, ""))
        day = min(limit_day, held_day)
        keys.retire_key_file(day)
        if keys.oldest_day < day:
            keys.delete_before(day, day)
            _log.info("deleted old sealing keys", before=dates.to_text(day * DAY_MS))

        if keys.is_key_file_registered:
            self._warn(
                "this copy of the identity keeps its key from before the schedule, from which all "
                "later keys can be derived: run `ciphermq keys renew` here once",
                directory=str(keys.directory),
            )
        elif (kept_day := _oldest_used_day(keys)) < limit_day and held_day < limit_day:
            self._warn("sealing keys are kept beyond their hard limit", reason=reason)
        elif signed_ms < now_ms and kept_day < first_retained(now_ms, limit_days):
            self._warn(
                "sealing keys are kept beyond their hard limit, because the CA has signed nothing "
                "here that confirms this machine's clock. If the clock is right, give this copy of "
                "the identity a new CRL, as `ciphermq keys renew` does",
                confirmed=dates.to_text(signed_ms),
            )

    def _warn(self, message: str, **fields: str) -> None:
        """Log a warning, once a day."""
        today = clock.now_ms() // DAY_MS
        if self._warned.get(message) != today:
            self._warned[message] = today
            _log.warning(message, **fields)


@cache
def hard_limit_of(directory: Path) -> HardLimit:
    """Return the one `HardLimit` that this process's Outboxes and clients share for `directory`."""
    return HardLimit(directory)


def _signed_ms(identity: Identity) -> int:
    """Return the newest issue date of the identity's certificate and CRLs."""
    certified_ms = dates.to_ms(identity.certificate.not_valid_before_utc)
    return max([certified_ms, *(crl.this_update_ms for crl in identity.verifier.revocation_lists)])


def _oldest_used_day(keys: ScheduledKeys) -> int:
    """Return the day of the oldest key that senders may have used.

    The keys that were derived for the days before the schedule began don't count, nor do those for
    the days within a period.
    """
    schedule = keys.schedule
    first_period = schedule.period_of(keys.first_day + schedule.every_days - 1)
    current_day = keys.current_file_day
    file_days = keys.file_days if current_day is None else [current_day]
    begun = schedule.period_of(max(file_days, default=0))
    return min([max(first_period, begun), *file_days])
