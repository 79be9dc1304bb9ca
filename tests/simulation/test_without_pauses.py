"""Each checker of `paused-jobs` fails when the product lacks the part that keeps its promise."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = [pytest.mark.long, pytest.mark.slow]

RETRY_KEEPS_ITS_PLACE = ["server/broker/queues.py", "if behind >= reached and", "if False and"]
NO_STORED_PAUSE = ["service/attempt_counts.py", "_capped((row.at_ms - now_ms()) / 1000)", "0"]
NOTICES_ARE_IGNORED = ["client/outbox/paused_rows.py", "if changes:", "if False:"]
NO_WAITING_FRAME = ["service/calls/worker.py", "counts_crashes=True", "counts_crashes=False"]


@pytest.mark.parametrize(
    "edits",
    [
        {
            "failing_jobs_dont_starve_a_healthy_job": RETRY_KEEPS_ITS_PLACE,
            "kills_make_no_waiting_job_a_poison_message_candidate": NO_WAITING_FRAME,
        },
        {
            "a_paused_job_is_neither_called_early_nor_lost": NO_STORED_PAUSE,
            "a_paused_or_running_job_is_not_taken_for_a_lost_one": NOTICES_ARE_IGNORED,
        },
    ],
    ids=["broker", "service"],
)
def test_the_checkers_notice_a_part_that_ignores_pauses(edits: dict[str, list[str]]) -> None:
    fault = f"edits.PastFault('', '', '', {list(edits.values())})"
    first = f"from simulation.history import edits; {fault}.put_back()"
    assert not unbroken(set(edits), "--seeds", "0-19", "--with", "paused-jobs", first=first)
