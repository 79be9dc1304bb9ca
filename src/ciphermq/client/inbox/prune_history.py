"""Decides which old entries an Inbox with `remember` may delete. This module uses no database.

An entry has only the time at which its batch was made. After an outage, an entry that was written
seconds ago can therefore look older than `remember`. Deleting it would make the Inbox refuse all
earlier batches, also those that are still waiting for their first delivery.

So each prune makes a note of the newest batch in the Inbox. A later prune deletes entries up to
that batch only when `remember` has passed since the note. Losing a note only delays the deletion.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from ciphermq._common import limits

ROW: Final = "ciphermq\tprunes"
"""The key of the row in `ciphermq_inbox_streams` that stores the history of earlier prunes. Every
other row's key is a queue's name, which can't contain a tab. So older releases ignore this row, and
it needs no migration.
"""

_NOTE: Final = struct.Struct(">qq")
_HOUR_MS: Final = 3_600_000


class _Note(NamedTuple):
    at_ms: int
    newest_ms: int
    """The creation time of the newest batch that the Inbox had at `at_ms`."""


class PruneDecision(NamedTuple):
    """Which entries one prune may delete, and the history to store for the next prune."""

    before_ms: int
    """The entries of batches that were made before this time may be deleted."""
    notes: bytes
    """The encoded history: when earlier prunes ran, and the Inbox's newest batch at each."""


def decide(stored_notes: bytes, *, now_ms: int, newest_ms: int, remember_ms: int) -> PruneDecision:
    """Decide up to which time a prune may delete entries.

    `stored_notes` is the history of earlier prunes. `newest_ms` is the creation time of the Inbox's
    newest batch, or 0 if it has none.
    """
    # Either `newest_ms` or `now_ms` may come from a clock that is ahead. Use the earlier time, so
    # that a wrong clock doesn't make the Inbox forget everything.
    newest_ms = min(newest_ms, now_ms)
    notes = [note for note in _decode(stored_notes) if note.at_ms <= _latest_valid_ms(now_ms)]
    expired = [note for note in notes if note.at_ms <= now_ms - remember_ms]
    recent = [note for note in notes if note.at_ms > now_ms - remember_ms]

    before_ms = 0
    if expired:
        before_ms = max(0, min(expired[-1].newest_ms + 1, newest_ms - remember_ms))

    notes = expired[-1:] + recent
    if newest_ms > max((note.newest_ms for note in notes), default=0):
        # Each process prunes when it starts, which can happen many times in an hour. One note for
        # each hour is enough, so replace this hour's note.
        if recent and recent[-1].at_ms // _HOUR_MS == now_ms // _HOUR_MS:
            notes.pop()
        notes.append(_Note(now_ms, newest_ms))
    return PruneDecision(before_ms, b"".join(_NOTE.pack(*note) for note in notes))


def _latest_valid_ms(now_ms: int) -> int:
    """Return the latest time that an entry in the history of prunes can plausibly have.

    An entry with a later time is from a clock that was ahead, and would hold up all entries after
    it.
    """
    return now_ms + limits.CLOCK_SKEW * 1000


def _decode(stored: bytes) -> list[_Note]:
    if len(stored) % _NOTE.size:
        return []
    return [_Note(*fields) for fields in _NOTE.iter_unpack(stored)]
