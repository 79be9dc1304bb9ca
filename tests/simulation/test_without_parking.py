"""The checkers of `parked-jobs` fail when the relay parks nothing, or signs nothing again."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = [pytest.mark.long, pytest.mark.slow]

NO_PARKING = ["service/runner.py", "made._park_jobs_of(self.queues)", "made._park_jobs_of(())"]
NO_RESENDING = ["client/outbox/relay/row_reader.py", "if sends_again:", "if False:"]


def test_the_checker_notices_a_distant_job_at_the_broker() -> None:
    fault = f"edits.PastFault('', '', '', [{NO_PARKING}])"
    first = f"from simulation.history import edits; {fault}.put_back()"
    checkers = {"a_distant_job_needs_no_old_key"}
    assert not unbroken(checkers, "--seeds", "0-1", "--with", "parked-jobs", first=first)


def test_the_checker_notices_a_reminder_that_has_only_the_revoked_signature() -> None:
    fault = f"edits.PastFault('', '', '', [{NO_RESENDING}])"
    first = f"from simulation.history import edits; {fault}.put_back()"
    checkers = {"a_reminder_is_signed_again_before_the_old_key_is_revoked"}
    assert not unbroken(checkers, "--seeds", "0-1", "--with", "parked-jobs", first=first)
