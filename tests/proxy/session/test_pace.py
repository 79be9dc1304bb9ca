"""The limit on bytes per second, tested with a simulated clock."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.proxy.admission.rates import RateAlarm, TokenBucket


@given(
    rate=st.integers(1, 10**9),
    asks=st.lists(st.integers(1, 10**6), min_size=1, max_size=50),
    idle=st.lists(st.floats(0, 5), min_size=50, max_size=50),
)
def test_a_paced_sender_is_at_most_a_second_ahead_of_its_rate(
    rate: int, asks: list[int], idle: list[float]
) -> None:
    """A sender that observes the delays exceeds the rate by at most one second's worth of bytes
    plus its last read."""
    now, total = 0.0, 0
    pace = TokenBucket(rate, now)
    for size, pause in zip(asks, idle, strict=False):
        size = min(size, pace.read_size)
        total += size
        now += pace.delay_after(size, now) + pause
        assert total <= rate * (now + 1) + 1 + total * 1e-9


def test_a_client_within_its_rate_never_waits() -> None:
    pace = TokenBucket(1000, 0.0)
    assert [pace.delay_after(500, now * 0.5) for now in range(1, 100)] == [0.0] * 99


@pytest.mark.extended
def test_a_sender_over_its_rate_waits_in_proportion_to_the_excess() -> None:
    pace = TokenBucket(1000, 0.0)
    assert pace.delay_after(1000, 0.0) == 0.0
    assert pace.delay_after(250, 0.0) == pytest.approx(0.25)
    assert pace.delay_after(1, 0.25) == pytest.approx(0.001)


def test_credit_is_not_saved_up() -> None:
    pace = TokenBucket(1000, 0.0)
    assert pace.delay_after(3000, 3600.0) == pytest.approx(2.0)


def test_a_slow_rate_is_read_in_small_chunks() -> None:
    assert TokenBucket(100_000, 0.0).read_size == 5000
    assert TokenBucket(10, 0.0).read_size == 512


def test_the_alarm_sounds_once_in_each_second_that_is_too_much() -> None:
    meter = RateAlarm(1000, 0.0)
    assert not meter.exceeds(1000, 0.1)
    assert meter.exceeds(1, 0.2)
    assert not meter.exceeds(5000, 0.3)
    assert not meter.exceeds(1000, 1.3)
    assert meter.exceeds(1, 1.4)
    assert not meter.exceeds(1, 10.0)
