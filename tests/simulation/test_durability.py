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
    for first in range(0, 60, 4):
        words = ["--seeds", f"{first}-{first + 3}", "--with", "unflushed-commits", "--jobs", "1"]
        with started(*words, first=UNSYNCED) as process:
            output, errors = process.communicate()
        assert not errors
        if not (unbroken := {each for each in unbroken if each not in output}):
            break
    assert not unbroken
