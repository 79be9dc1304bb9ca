"""Writes an audit trail.

Callers record an event with `Trail.note`, `note_client` or `note_unauthenticated`, which only add
the event to a list. The trail's own thread turns the waiting events into entries, and writes and
syncs them. So a slow or full disk delays nothing else. Events that can't be written wait in a
bounded buffer. Events that don't fit in the buffer are counted, and the count becomes an entry once
the disk is writable again.

Every command of an administrator gets an entry. Other events are rate-limited, because they could
fill the disk. Each event of a client gets an entry until the client's `Allowance` is used up; after
that, its events are summed up in one entry a minute. Events of unauthenticated peers are always
summed up, by address and minute.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from ciphermq._common import clock, limits
from ciphermq._common.process import threads
from ciphermq._common.telemetry import get_logger
from ciphermq.audit.entries import Event, TrailHead, format_time
from ciphermq.audit.files import TrailFiles

AUDIT_WAITING: Final = 10_000  # limit
"""The most audit entries that are buffered in memory while the disk is full. They take some 10 MB.
Further entries are lost, and only their number is recorded.
"""

AUDIT_RETRY: Final = 5.0  # limit
"""Delay before a failed write of the trail is retried."""

AUDIT_BURST: Final = 60  # limit
"""How many audit entries a client can cause at once, before it is limited to one entry a minute.
All unauthenticated peers share one such limit. At that rate, each kind of event from one client
adds at most 1 MB a day to the trail.
"""

AUDIT_SOURCES: Final = 1000  # limit
"""Maximum number of addresses or clients whose rate-limited events are counted separately within a
minute. Further ones share one count.
"""


_MINUTE: Final = 60.0
_OTHERS: Final = "others"
"""The placeholder for further addresses or clients, once there are too many to count separately."""

_log = get_logger("audit")


class _EventCount:
    """An event with the number of times that it occurred within a minute."""

    __slots__ = ("anonymous", "count", "details", "time_ms")

    def __init__(self, time_ms: int, details: dict[str, Any], *, anonymous: bool) -> None:
        self.time_ms, self.details, self.anonymous = time_ms, details, anonymous
        self.count = 0


class Allowance:
    """A rate limit on audit entries: a burst of `AUDIT_BURST`, and then one entry a minute."""

    __slots__ = ("_at", "_left")

    def __init__(self, now: float) -> None:
        self._left, self._at = float(AUDIT_BURST), now

    def take(self, now: float) -> bool:
        """Count one entry against the rate limit, or return False if the limit is reached."""
        self._left = min(AUDIT_BURST, self._left + (now - self._at) / _MINUTE)
        self._at = now
        if self._left < 1:
            return False
        self._left -= 1
        return True

    def full(self, now: float) -> bool:
        return self._left + (now - self._at) / _MINUTE >= AUDIT_BURST


class Trail:
    """Writes the audit trail in `directory`.

    Any thread may call the methods, and only `open` and `close` wait for the disk.
    """

    def __init__(
        self,
        directory: Path,
        *,
        most_bytes: int = limits.AUDIT_BYTES,
        keep_days: float = limits.AUDIT_DAYS,
        now_ms: Callable[[], int] = clock.now_ms,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """Prepare the trail, without touching the disk yet.

        Old files are removed when the trail exceeds `most_bytes`, or after `keep_days`.
        """
        self._directory = directory
        self._files = TrailFiles(directory, most_bytes=most_bytes, keep_days=keep_days)
        self._now_ms, self._monotonic = now_ms, clock.from_source(monotonic)
        self._changed = threads.Condition()
        self._waiting: list[Event] = []
        self._lost = self._lost_recorded = 0
        self._counts: dict[tuple[str, str], _EventCount] = {}
        self._counts_since = 0.0
        self._clients: dict[str, Allowance] = {}
        self._unauthenticated_limit = Allowance(self._monotonic())
        self._closing = False
        self._failure = ""
        self.head: TrailHead | None = None
        """The number and hash of the last entry that has been synced to the disk."""
        self._thread = threads.Thread(target=self._work, name="audit trail", daemon=True)

    def open(self) -> None:
        """Read the number and hash of the trail's last entry, which clients are sent as evidence.

        Call this before `start`, so that even the first client gets them. The call waits for the
        disk.
        """
        with suppress(OSError):  # writing the first entry will fail too, and logs the error
            self.head = self._files.append((), self._now_ms())

    def start(self) -> None:
        self._thread.start()

    # --- what happened --------------------------------------------------------------------------

    def note(self, event: str, **details: Any) -> None:
        """Record an action of an administrator or of the program itself, in an entry of its own."""
        with self._changed:
            self._add(Event(self._now_ms(), event, details))

    def note_client(self, event: str, by: str, **details: Any) -> None:
        """Record an action of the client `by`, which has authenticated with a certificate."""
        now = self._monotonic()
        details = {"by": by, **details}
        with self._changed:
            allowance = self._clients.get(by)
            if allowance is None:
                self._drop_unused_rate_limits(now)
                allowance = self._clients[by] = Allowance(now)
            if allowance.take(now):
                self._add(Event(self._now_ms(), event, details))
            else:
                self._count_event(now, event, by, details, anonymous=False)

    def note_unauthenticated(self, event: str, address: str, **details: Any) -> None:
        """Record an action of an unauthenticated peer at `address` (without a port)."""
        with self._changed:
            details = {"address": address, **details}
            self._count_event(self._monotonic(), event, address, details, anonymous=True)

    def _add(self, event: Event) -> None:
        if len(self._waiting) >= AUDIT_WAITING:
            self._lost += 1
            return
        self._waiting.append(event)
        if len(self._waiting) == 1:
            self._changed.notify()

    def _count_event(
        self, now: float, event: str, source: str, details: dict[str, Any], *, anonymous: bool
    ) -> None:
        if not self._counts:
            self._counts_since = now
            self._changed.notify()
        found = self._counts.get((event, source))
        if found is None:
            if len(self._counts) >= AUDIT_SOURCES:
                source, details = _OTHERS, {"address" if anonymous else "by": _OTHERS}
            found = self._counts.setdefault(
                (event, source), _EventCount(self._now_ms(), details, anonymous=anonymous)
            )
        found.count += 1

    def _drop_unused_rate_limits(self, now: float) -> None:
        if len(self._clients) >= AUDIT_SOURCES:
            self._clients = {
                client: allowance
                for client, allowance in self._clients.items()
                if not allowance.full(now)
            }

    # --- state ----------------------------------------------------------------------------------

    def stats(self) -> dict[str, int | float | str]:
        """Return the counts of written, waiting and lost entries, and any current write error."""
        head = self.head
        return {
            "entries": head.number if head is not None else 0,
            "waiting": len(self._waiting),
            "lost": self._lost,
            "failure": self._failure,
        }

    def close(self) -> None:
        """Write the buffered events and stop the thread. If writing fails, the events are lost."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        if self._thread.ident is not None:
            self._thread.join()

    # --- the thread -----------------------------------------------------------------------------

    def _work(self) -> None:
        while True:
            with self._changed:
                while not (self._waiting or self._closing or self._counts_due()):
                    self._changed.wait(self._seconds_until_counts_due())
                if self._waiting and not self._closing:
                    # Wait a little, so that events that arrive close together share one disk sync.
                    self._changed.wait(AUDIT_RETRY if self._failure else limits.AUDIT_DELAY)
                if self._closing or self._counts_due():
                    self._queue_counts()
                closing = self._closing
                events, self._waiting = self._waiting, []
                lost = self._lost - self._lost_recorded
            self._write(events, lost)
            if closing:
                return

    def _counts_due(self) -> bool:
        return bool(self._counts) and self._seconds_until_counts_due() == 0

    def _seconds_until_counts_due(self) -> float | None:
        if not self._counts:
            return None
        return max(0.0, self._counts_since + _MINUTE - self._monotonic())

    def _queue_counts(self) -> None:
        """Turn the counts of the last minute's rate-limited events into entries.

        The events of unauthenticated peers get one entry for each address, as far as the rate limit
        allows. All such peers share one limit. Beyond it, the remaining addresses' counts are added
        up in one entry for each kind of event.
        """
        tallies, self._counts = self._counts, {}
        rest: dict[str, _EventCount] = {}
        now = self._monotonic()
        for (event, source), found in tallies.items():
            if found.anonymous and (source == _OTHERS or not self._unauthenticated_limit.take(now)):
                others = {"address": _OTHERS}
                known = rest.setdefault(event, _EventCount(found.time_ms, others, anonymous=True))
                known.count += found.count
            else:
                self._add(_as_event(event, found))
        for event, found in rest.items():
            self._add(_as_event(event, found))

    def _write(self, events: list[Event], lost: int) -> None:
        if lost:
            events = [*events, Event(self._now_ms(), "entries lost", {"count": lost})]
        if not events:
            return
        try:
            self.head = self._files.append(events)
        except OSError as error:
            reason = error.strerror or str(error)
            if reason != self._failure:
                _log.error(
                    "the audit trail can't be written: the program keeps running, and holds new "
                    "entries in memory up to a limit",
                    directory=str(self._directory),
                    reason=reason,
                )
            self._failure = reason
            with self._changed:
                self._waiting = events[: len(events) - bool(lost)] + self._waiting
                self._lost += len(self._waiting[AUDIT_WAITING:])
                del self._waiting[AUDIT_WAITING:]
            return
        except Exception:  # noqa: BLE001 - the thread must go on, and a retry would fail again
            _log.exception("entries of the audit trail are lost by an internal error")
            with self._changed:
                self._lost += len(events) - bool(lost)
            return
        self._lost_recorded += lost
        if self._failure:
            self._failure = ""
            _log.warning("the audit trail can be written again", entries_lost=lost)


class NoTrail:
    """Used in place of a `Trail` when auditing is off: it records nothing."""

    head: TrailHead | None = None

    def open(self) -> None:
        """Do nothing."""

    def start(self) -> None:
        """Do nothing."""

    def note(self, event: str, **details: Any) -> None:
        """Do nothing."""

    def note_client(self, event: str, by: str, **details: Any) -> None:
        """Do nothing."""

    def note_unauthenticated(self, event: str, address: str, **details: Any) -> None:
        """Do nothing."""

    def stats(self) -> dict[str, int | float | str]:
        return {}

    def close(self) -> None:
        """Do nothing."""


AuditTrail = Trail | NoTrail


def _as_event(event: str, found: _EventCount) -> Event:
    since = format_time(found.time_ms)
    return Event(found.time_ms, event, {**found.details, "count": found.count, "since": since})
