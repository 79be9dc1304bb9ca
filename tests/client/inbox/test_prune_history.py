"""`remember` counts from when a message was handled, whatever the age of its batch."""

from __future__ import annotations

from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.client.inbox import prune_history
from ciphermq.errors import BadRequest
from support.queues.broker_rig import Rig

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
START_MS = 20_000 * DAY_MS

STEPS = st.lists(st.tuples(st.integers(0, 3 * DAY_MS), st.integers(0, 5 * DAY_MS)), max_size=30)


def decide(notes: bytes, now_ms: int, newest_ms: int) -> prune_history.PruneDecision:
    return prune_history.decide(notes, now_ms=now_ms, newest_ms=newest_ms, remember_ms=DAY_MS)


@given(STEPS)
def test_nothing_is_forgotten_beyond_what_was_handled_a_remember_ago(steps):
    """Each step lets time pass, handles a batch of any age, and prunes."""
    notes, handled = b"", []
    times = accumulate((pause for pause, _ in steps), initial=START_MS)
    for now_ms, (_, age_ms) in zip(times, steps, strict=False):
        handled.append((now_ms, now_ms - age_ms))
        before_ms, notes = decide(notes, now_ms, max(made_ms for _, made_ms in handled))
        long_ago = [made_ms for at_ms, made_ms in handled if at_ms <= now_ms - DAY_MS]
        assert before_ms <= max(long_ago, default=-1) + 1


@pytest.mark.parametrize("pause_ms", [60_000, HOUR_MS])
def test_a_busy_inbox_forgets_within_an_hour_of_remember_and_keeps_few_notes(pause_ms):
    notes = b""
    for now_ms in range(START_MS, START_MS + 3 * DAY_MS, pause_ms):
        before_ms, notes = decide(notes, now_ms, now_ms)
    assert 0 <= now_ms - DAY_MS - before_ms <= HOUR_MS
    assert len(notes) <= 26 * 16


def test_a_note_from_a_clock_that_was_ahead_holds_up_no_later_note():
    _, notes = decide(b"", START_MS + 365 * DAY_MS, START_MS)
    _, notes = decide(notes, START_MS, START_MS)
    before_ms, _ = decide(notes, START_MS + 2 * DAY_MS, START_MS + 2 * DAY_MS)
    assert before_ms == START_MS + 1


def test_damaged_notes_only_delay_the_forgetting():
    assert decide(b"damaged", START_MS, START_MS) == decide(b"", START_MS, START_MS)


def test_no_queue_can_have_the_name_of_the_row_with_the_notes():
    with pytest.raises(BadRequest):
        Rig().queue(prune_history.ROW)
