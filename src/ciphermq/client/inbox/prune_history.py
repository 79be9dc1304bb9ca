"""Decides how far an Inbox with `remember` may forget, without a database.

An entry has only the time at which its batch was made. After an outage, an entry that was written
seconds ago can therefore look older than `remember`. Deleting it would make the Inbox refuse all
earlier batches, also those that are still waiting for their first delivery.

So each prune makes a note of the newest batch in the Inbox. A later prune forgets up to that batch
only when `remember` has passed since the note. Losing a note only delays the forgetting.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from ciphermq._common import limits

ROW: Final = "ciphermq\tprunes"
"""The row of `ciphermq_inbox_streams` that has the notes. Every other row has a queue's name, which
can't contain a tab. So older releases ignore this row, and the notes need no migration."""

_NOTE: Final = struct.Struct(">qq")
_HOUR_MS: Final = 3_600_000


class _Note(NamedTuple):
    at_ms: int
    newest_ms: int
    """The creation time of the newest batch that the Inbox had at `at_ms`."""


class PruneDecision(NamedTuple):
    """The limits of one prune."""

    before_ms: int
    """The batches that were made before this time may be forgotten."""
    notes: bytes
    """The notes to store for the next prune."""


def decide(stored_notes: bytes, *, now_ms: int, newest_ms: int, remember_ms: int) -> PruneDecision:
    """Decide how far a prune may go. `newest_ms` is the creation time of the newest batch, or 0."""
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
        # Replicas can start many times in an hour, and one note for each hour is enough.
        if recent and recent[-1].at_ms // _HOUR_MS == now_ms // _HOUR_MS:
            notes.pop()
        notes.append(_Note(now_ms, newest_ms))
    return PruneDecision(before_ms, b"".join(_NOTE.pack(*note) for note in notes))


def _latest_valid_ms(now_ms: int) -> int:
    """Return the latest plausible time of a note. A later note is from a clock that was ahead, and
    would hold up all notes after it.
    """
    return now_ms + limits.CLOCK_SKEW * 1000


def _decode(stored: bytes) -> list[_Note]:
    if len(stored) % _NOTE.size:
        return []
    return [_Note(*fields) for fields in _NOTE.iter_unpack(stored)]
