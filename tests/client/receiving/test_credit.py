"""Credit: enough to keep a receiver busy, never more than its memory allows."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.receiving.consuming.credit import FIRST_CREDIT
from ciphermq.client.receiving.consuming.deliveries import CreditWindow


def test_small_messages_are_prefetched_by_count() -> None:
    credit = CreditWindow(4096)
    assert credit.open() == FIRST_CREDIT
    credit.delivered(64, 64 * 100)
    assert credit.top_up() == 4096 - 64
    credit.delivered(4000, 4000 * 100)
    assert credit.settled(1000) == 0
    assert credit.settled(1100) == 2100
    assert credit.promised + credit.unacked == 4096


def test_large_messages_are_prefetched_by_size() -> None:
    credit = CreditWindow(4096, 32 * limits.MIB)
    credit.open()
    for _ in range(40):
        credit.delivered(1, limits.MIB)
        credit.settled(1)
    assert credit.promised + credit.unacked <= 32


def test_a_prefetch_of_one_gives_one_at_a_time() -> None:
    credit = CreditWindow(1)
    assert credit.open() == 1
    credit.delivered(1, 100)
    assert credit.top_up() == 0
    assert credit.settled(1) == 1


def test_the_prefetch_can_change() -> None:
    credit = CreditWindow(2)
    assert credit.open() == 2
    credit.delivered(2, 200)
    assert [credit.change(prefetch) for prefetch in (3, 10, 4)] == [1, 7, 0]
    credit.delivered(8, 800)
    assert credit.settled(6) == 0
    assert credit.settled(1) == 1


def test_a_prefetch_of_none_never_gives_credit() -> None:
    credit = CreditWindow(0)
    assert (credit.open(), credit.top_up(), credit.change(0)) == (0, 0, 0)


def test_the_next_connection_keeps_the_average_size_and_has_nothing_unacked() -> None:
    credit = CreditWindow(100, 1_000_000)
    credit.open()
    credit.delivered(40, 4_000_000)
    following = credit.successor()
    assert following.open() == 10
    assert following.unacked == 0


@given(
    st.integers(1, 5000),
    st.lists(st.tuples(st.integers(1, 1024), st.integers(1, 1_100_000)), max_size=60),
    st.integers(0, 1000),
)
def test_the_broker_always_has_credit_once_all_is_settled(
    prefetch: int, deliveries: list[tuple[int, int]], seed: int
) -> None:
    """A broker that sends while its credit is above zero never waits for a receiver at rest."""
    chance = random.Random(seed)
    credit = CreditWindow(prefetch)
    given = credit.open()
    used = unacked = 0
    for messages, size in deliveries:
        if given - used <= 0:
            given += credit.settled(unacked)
            unacked = 0
        assert given - used > 0
        used += messages
        unacked += messages
        credit.delivered(messages, size)
        given += credit.top_up()
        done = chance.randint(0, unacked)
        given += credit.settled(done)
        unacked -= done
        assert credit.promised == given - used
        assert credit.unacked == unacked
        assert credit.promised + credit.unacked <= prefetch


def test_delays_double_up_to_the_most_and_begin_again() -> None:
    backoff = Backoff(0.1, 5.0, random.Random(7))
    delays = [backoff.next() for _ in range(40)]
    for attempt, delay in enumerate(delays):
        ceiling = min(5.0, 0.1 * 2**attempt)
        assert ceiling / 2 <= delay <= ceiling
    assert len(set(delays)) == len(delays)
    backoff.reset()
    assert backoff.next() <= 0.1


@pytest.mark.parametrize("attempts", [100, 5000])
def test_a_client_that_waits_for_days_still_has_a_delay(attempts: int) -> None:
    backoff = Backoff()
    for _ in range(attempts):
        backoff.next()
    assert backoff.next() <= limits.RECONNECT_BACKOFF_MAX


def test_each_full_batch_is_credited_at_once() -> None:
    credit = CreditWindow(4096)
    credit.open()
    credit.delivered(1000, 1_000_000)
    credit.top_up()
    assert credit.settled(1000) == 1000


def test_large_messages_share_a_frame_with_credit() -> None:
    credit = CreditWindow(4096, budget=32_000_000)
    for _ in range(credit.open() // 2):
        credit.delivered(1, 1_000_000)
    credit.promised = 0
    assert [credit.settled(1) for _ in range(4)] == [0, 0, 0, 4]
