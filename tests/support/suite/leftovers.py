"""Fails a test that leaves a shared server changed.

Otherwise a later test would fail instead, and only in the runs that give both tests to one worker.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

Check = Callable[[], list[str]]

_due: set[Check] = set()
_held: dict[object, set[Check]] = {}
"""For each module-scoped fixture that has taken a shared server, the checks after every test."""


def check_after_this_test(check: Check) -> None:
    """Call `check` once this test's fixtures have ended. It returns what the test has left."""
    _due.add(check)


@contextmanager
def held_by(fixture: pytest.FixtureDef) -> Iterator[None]:
    """Wrap a fixture's set-up. The checks that the fixture asks for stay due until it ends."""
    earlier = set(_due)
    _due.clear()
    try:
        yield
    finally:
        _held[fixture] = set(_due)
        _due.update(earlier)
        fixture.addfinalizer(lambda: _due.update(_held.pop(fixture, ())))


def run_due_checks() -> None:
    """Fail the test that has just ended, if a server that it has used is not as it was."""
    checks = _due.union(*_held.values())
    _due.clear()
    if left := [each for check in checks for each in check()]:
        pytest.fail(f"this test has left on a shared server: {'; '.join(left)}", pytrace=False)
