"""The checker of `cancelled-jobs` fails when a cancellation doesn't reach the workers."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = [pytest.mark.long, pytest.mark.slow]

NO_MARK = [
    "client/outbox/job_cancellation.py",
    "attempt_rows.cancel(key, clock.now_ms())",
    "attempt_rows.delete(key)",
]


def test_the_checker_notices_a_cancellation_that_only_leaves_the_outbox() -> None:
    fault = f"edits.PastFault('', '', '', [{NO_MARK}])"
    first = f"from simulation.history import edits; {fault}.put_back()"
    checkers = {"a_job_is_cancelled_exactly_if_its_cancellation_commits"}
    assert not unbroken(checkers, "--seeds", "0-3", "--with", "cancelled-jobs", first=first)
