"""Signals in quick succession are one request to stop, and a later signal is a second request."""

from __future__ import annotations

import os
import signal
from types import SimpleNamespace

import pytest

from ciphermq._common.process import signals
from support.hookless_fork import fork_with_hooks

each_signal = pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, sleep=lambda _: None)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(signals, "clock", SimpleNamespace(source=clock))
    return clock


@pytest.fixture
def passed_on(number):
    """The signals that have reached the program's own handler."""
    found = []
    former = signal.signal(number, lambda number, _: found.append(number))
    yield found
    signal.signal(number, former)


def test_a_stream_of_signals_does_not_extend_the_first_request(clock):
    requests, counts = signals.StopRequests(window=1), []
    for clock.now in (0, 0.6, 1.2, 1.8):
        requests.add_signal()
        counts.append(requests.count)
    assert counts == [1, 1, 2, 2]


@each_signal
def test_only_a_later_signal_reaches_the_programs_handler(number, clock, passed_on):
    stops = []
    with signals.stopping_on_signals(lambda: stops.append(clock.now)):
        for clock.now in (0, 0.001, 0.9):
            signal.raise_signal(number)
        assert (stops, passed_on) == ([0], [])
        clock.now = 1.1
        signal.raise_signal(number)
        assert (stops, passed_on) == ([0], [number])


@each_signal
def test_a_forwarded_signal_is_absorbed_after_an_idle_worker_has_stopped(number, clock, passed_on):
    forwarded = []

    def forward_during_the_wait(_):
        forwarded.append(number)
        signal.raise_signal(number)

    clock.sleep = forward_during_the_wait
    with signals.stopping_on_signals(lambda: None):
        signal.raise_signal(number)
    assert (forwarded, passed_on) == ([number], [])
    signal.raise_signal(number)
    assert passed_on == [number]


@pytest.mark.extended
@pytest.mark.forks
def test_a_second_request_kills_a_program_without_a_handler(clock):
    if (child := fork_with_hooks()) == 0:
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            with signals.stopping_on_signals(lambda: None):
                for clock.now in (0, 2):
                    signal.raise_signal(signal.SIGTERM)
        finally:
            os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGTERM
