"""Each checker of `claimed-calls` fails when the product lacks the part that keeps its promise."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = [pytest.mark.long, pytest.mark.slow]

CALLS = "service/calls/claimed_calls.py"
STORE = "service/sqlite/claims.py"

NO_CLAIM = [STORE, "0 if perform_on(store, taking) else None", "0"]
NO_INBOX_CHECK = [STORE, "if done:", "if False:"]
NO_KEY = ["service/calls/worker.py", "key = None if handler.key is None", "key = None if True"]
FAILURE_IS_RECORDED = [
    CALLS,
    "return self.records.failure(source, message, error, job.claim)",
    "pass",
]
NO_RENEWAL = ["service/claims/holder.py", "self.store.renew(claims)", "pass"]
RECORD_IS_NOT_RETRIED = [CALLS, "clock.source.sleep(pauses.next())", "raise Requeue('no record')"]


def unbroken_with(edits: dict[str, list[str]]) -> set[str]:
    """Make all edits, and return the promises among their keys that no seed breaks."""
    fault = f"edits.PastFault('', '', '', {list(edits.values())})"
    first = f"from simulation.history import edits; {fault}.put_back()"
    return unbroken(set(edits), "--seeds", "0-59", "--with", "claimed-calls", first=first)


def test_the_checkers_notice_a_call_that_should_not_begin_or_should_not_count() -> None:
    assert not unbroken_with(
        {
            "no_two_calls_for_a_message_overlap_unless_one_has_lost_its_claim": NO_CLAIM,
            "no_call_follows_the_record": NO_INBOX_CHECK,
            "calls_keep_the_order_of_their_key_unless_a_claim_is_lost": NO_KEY,
            "a_claimed_message_is_done_or_rejected_in_the_end": FAILURE_IS_RECORDED,
        }
    )


def test_the_checkers_notice_a_worker_that_neither_renews_nor_retries_its_record() -> None:
    runs_again = "a_function_runs_again_only_after_a_failure_a_death_or_a_lost_claim"
    assert not unbroken_with(
        {"a_live_worker_keeps_its_claim": NO_RENEWAL, runs_again: RECORD_IS_NOT_RETRIED}
    )
