"""The simulation notices data that others hear of before it is synced."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = pytest.mark.long

EDITS = [
    ["database/sqlite/store.py", "PRAGMA synchronous = FULL", "PRAGMA synchronous = NORMAL"],
    ["client/inbox/sqlite_store.py", "level < needed", "False"],
]
UNSYNCED = f"from simulation.history import edits; edits.PastFault('', '', '', {EDITS}).put_back()"


@pytest.mark.slow
def test_each_checker_of_durability_fails_without_the_sync() -> None:
    promises = {
        "an_ack_follows_only_a_durable_commit",
        "a_receipt_follows_only_a_durable_commit",
        "a_relay_publishes_only_durable_rows",
    }
    # A third or more of the seeds that aim at a checker break it, so the first few are enough.
    assert not unbroken(promises, "--seeds", "0-119", "--with", "unflushed-commits", first=UNSYNCED)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("promise", "edit"),
    [
        (
            "the_recorded_end_is_never_beyond_what_is_synced",
            ["._replace(sequence=self._sequence)", "._replace(sequence=self._sequence + 1)"],
        ),
        ("the_recorded_end_follows_the_journal", ["self._advance_end()", "pass"]),
    ],
)
def test_each_checker_of_the_recorded_end_can_fail(promise: str, edit: list[str]) -> None:
    edits = [["server/journal/writer.py", *edit]]
    first = f"from simulation.history import edits; edits.PastFault('', '', '', {edits}).put_back()"
    assert not unbroken({promise}, "--seeds", "0-19", "--with", "recorded-end", first=first)
