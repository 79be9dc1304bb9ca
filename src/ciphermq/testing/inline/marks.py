"""Finds out whether a send was committed or rolled back.

A message stays in memory, where no relay reads. Its transaction gets a mark, and the database says
what has become of that. So every way to roll back counts, also a savepoint in plain SQL.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Self


class CommitStatus(enum.Enum):
    """The values are PostgreSQL's."""

    OPEN = "in progress"
    COMMITTED = "committed"
    ROLLED_BACK = "aborted"


class SendMark:
    """What is known of one send's transaction. `refresh` updates it."""

    def __init__(self, status: CommitStatus = CommitStatus.OPEN) -> None:
        self.status = status
        self.place: object = id(self)
        """Equal for marks that one query can read."""

    def read(self, marks: Sequence[Self]) -> list[CommitStatus]:
        """The present status of these marks, which have this one's `place`."""
        return [each.status for each in marks]


def refresh(marks: Iterable[SendMark]) -> None:
    """Ask for the status of those that were open."""
    by_place: defaultdict[object, list[SendMark]] = defaultdict(list)
    for mark in marks:
        if mark.status is CommitStatus.OPEN:
            by_place[mark.place].append(mark)
    for together in by_place.values():
        for mark, status in zip(together, together[-1].read(together), strict=True):
            mark.status = status
