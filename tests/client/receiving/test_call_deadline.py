"""A call's timeout counts only the time outside its pauses."""

from __future__ import annotations

import itertools
import math
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from ciphermq.client.receiving.calls import deadline as module
from ciphermq.client.receiving.calls.deadline import CallDeadline


@pytest.fixture
def time(monkeypatch):
    """The deadline's clock, which a test moves by setting `now`."""
    source = SimpleNamespace(now=0, monotonic=lambda: source.now)
    monkeypatch.setattr(module, "clock", SimpleNamespace(source=source))
    return source


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_overlapping_pauses_count_once_in_whatever_order_they_end(order, time):
    deadline = CallDeadline(0)
    pauses = [deadline.paused() for _ in order]
    for pause in pauses:
        time.now += 1
        pause.__enter__()
    for number in order:
        assert deadline.start == math.inf
        time.now += 10
        pauses[number].__exit__(None, None, None)
    assert time.now - deadline.start == 1


def test_a_restart_or_a_stop_during_a_pause_holds_afterwards(time):
    deadline = CallDeadline(0)
    time.now = 5
    with deadline.paused():
        time.now = 7
        deadline.restart()
        assert deadline.start == math.inf
        time.now = 20
    assert deadline.start == 20
    with deadline.paused():
        deadline.stop()
    assert deadline.start == math.inf


def test_the_timeout_goes_on_after_many_threads_have_paused_it_and_failed(time):
    deadline = CallDeadline(0)

    def fail_in_a_pause(_):
        with pytest.raises(KeyError), deadline.paused():
            raise KeyError

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(fail_in_a_pause, range(1000)))
    assert deadline.start == 0
