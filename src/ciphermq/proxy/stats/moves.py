"""Progress reports from `vhost move`, which runs in a separate process for each virtual host."""

from __future__ import annotations

import msgspec

from ciphermq._common import clock, limits


class MoveReport(msgspec.Struct, frozen=True):
    """The latest report of one move."""

    vhost: str
    progress: str
    at_ms: int


class MoveReports:
    """The latest report of each move, by virtual host."""

    def __init__(self) -> None:
        self._reports: dict[str, MoveReport] = {}

    def add(self, vhost: str, progress: str) -> None:
        """Store a move's latest report. If there are too many reports, drop the oldest."""
        self._reports.pop(vhost, None)
        self._reports[vhost] = MoveReport(vhost, progress, clock.now_ms())
        if len(self._reports) > limits.HTTP_ROWS:
            del self._reports[next(iter(self._reports))]

    def latest(self) -> list[MoveReport]:
        """Return all reports, the newest first."""
        return list(reversed(self._reports.values()))
