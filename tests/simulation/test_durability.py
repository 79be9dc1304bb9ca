"""The simulation notices a database that is not synced before others hear of its commits."""

from __future__ import annotations

import pytest

from simulation.command import started

EDITS = [
    ["client/sqlite.py", "PRAGMA synchronous = FULL", "PRAGMA synchronous = NORMAL"],
    ["client/inbox/sqlite_store.py", "level < needed", "False"],
]
UNSYNCED = f"from simulation.history import edits; edits.PastFault('', '', '', {EDITS}).put_back()"


@pytest.mark.slow
def test_each_checker_of_durability_fails_without_the_sync() -> None:
    unbroken = {
        "an_ack_follows_only_a_durable_commit",
        "a_receipt_follows_only_a_durable_commit",
        "a_relay_publishes_only_durable_rows",
    }
    # A third or more of the seeds that aim at a checker break it, so the first few are enough.
    words = ["--seeds", "0-119", "--with", "unflushed-commits", "--jobs", "1"]
    with started(*words, first=UNSYNCED) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        for line in process.stdout:
            promise = line.strip().partition(":")[0]
            if promise in ("only_documented_errors_are_raised", "the_run_ends"):
                process.terminate()
                pytest.fail(line + process.stdout.read())
            unbroken.discard(promise)
            if not unbroken:
                process.terminate()
                break
        assert not process.stderr.read()
    assert not unbroken
