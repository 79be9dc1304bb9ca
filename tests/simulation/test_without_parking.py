"""The checker of `parked-jobs` fails when the relay sends distant jobs at once."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = [pytest.mark.extended, pytest.mark.slow]

NO_PARKING = ["service/runner.py", "made._park_jobs_of(self.queues)", "made._park_jobs_of(())"]


def test_the_checker_notices_a_distant_job_at_the_broker() -> None:
    fault = f"edits.PastFault('', '', '', [{NO_PARKING}])"
    first = f"from simulation.history import edits; {fault}.put_back()"
    checkers = {"a_distant_job_needs_no_old_key"}
    assert not unbroken(checkers, "--seeds", "0-1", "--with", "parked-jobs", first=first)
