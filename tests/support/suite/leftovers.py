"""Fails a test that leaves a shared server changed.

Otherwise a later test would fail instead, and only in the runs that give both tests to one worker.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

Check = Callable[[], list[str]]

_due: set[Check] = set()


def check_after_this_test(check: Check) -> None:
    """Call `check` once this test's fixtures have ended. It returns what the test has left."""
    _due.add(check)


def run_due_checks() -> None:
    """Fail the test that has just ended, if a server that it has used is not as it was."""
    checks = list(_due)
    _due.clear()
    if left := [each for check in checks for each in check()]:
        pytest.fail(f"this test has left on a shared server: {'; '.join(left)}", pytrace=False)
