"""Finds out whether a send was committed or rolled back.

An `InlineBroker` keeps messages in memory, not in the Outbox's tables, so a rollback doesn't remove
them. Each send therefore leaves a mark in its transaction: a row in SQLite, or a subtransaction id
in PostgreSQL. The database later reveals whether that mark was committed. This detects every kind
of rollback, even to a savepoint in plain SQL.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Self


class CommitStatus(enum.Enum):
    """The status of a transaction. The values are those of PostgreSQL's `txid_status`."""

    OPEN = "in progress"
    COMMITTED = "committed"
    ROLLED_BACK = "aborted"


class SendMark:
    """Tracks whether the transaction of one send has committed. `refresh` updates `status`."""

    def __init__(self, status: CommitStatus = CommitStatus.OPEN) -> None:
        self.status = status
        self.place: object = id(self)
        """Identifies the database that knows the transaction's status. Marks with an equal `place`
        are read with one query.
        """

    def read(self, marks: Sequence[Self]) -> list[CommitStatus]:
        """Return the status of the transaction that each of `marks` tracks. All of them must belong
        to the same database as this object.
        """
        return [each.status for each in marks]


def refresh(marks: Iterable[SendMark]) -> None:
    """Update the `status` of each tracked transaction that was still open, by asking its
    database.
    """
    by_place: defaultdict[object, list[SendMark]] = defaultdict(list)
    for mark in marks:
        if mark.status is CommitStatus.OPEN:
            by_place[mark.place].append(mark)
    for together in by_place.values():
        for mark, status in zip(together, together[-1].read(together), strict=True):
            mark.status = status
