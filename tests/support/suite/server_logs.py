"""Adds a shared server's errors to the report of a test that has failed.

A client of RabbitMQ learns only "INTERNAL_ERROR" when a channel crashes. The cause is in the node's
log, which is deleted at the end of the run.
"""

from __future__ import annotations

from pathlib import Path

import pytest

_MOST_LINES = 200

_offsets: dict[Path, int] = {}
"""The size that each log had when the current test first used its server."""


def watch(log: Path) -> None:
    """Report the errors that `log` gets from now on, if the current test fails."""
    _offsets.setdefault(log, log.stat().st_size)


def add_to(report: pytest.TestReport) -> None:
    """Give a failure's report a section for each watched log that has new errors."""
    if report.failed:
        for log, offset in _offsets.items():
            if not log.exists():  # the nodes' supervisor deletes the logs if it crashes
                continue
            lines = log.read_bytes()[offset:].decode(errors="replace").splitlines()
            if errors := [line for line in lines if "[error]" in line]:
                report.sections.append((f"Errors in {log.name}", "\n".join(errors[:_MOST_LINES])))
    if report.when == "teardown":
        _offsets.clear()
