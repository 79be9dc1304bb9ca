"""When the owner steps aside for the writer, and when it does not."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest

from ciphermq.server.journal import priority as module
from ciphermq.server.journal.priority import WriterPriority


class Clock:
    """A clock that moves when told."""

    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        return self.now


class Watched:
    """A lock that counts how often somebody waits for it."""

    def __init__(self, clock: Clock) -> None:
        self.lock = threading.Lock()
        self.clock = clock
        self.waits = 0
        self.meanwhile = lambda: None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if timeout >= 0:
            self.waits += 1
            self.meanwhile()
            self.clock.now += timeout
            return self.lock.acquire(blocking=False)
        return self.lock.acquire(blocking)

    def release(self) -> None:
        self.lock.release()

    def locked(self) -> bool:
        return self.lock.locked()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(module, "clock", SimpleNamespace(source=clock))
    return clock


@pytest.fixture
def watched(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Watched:
    lock = Watched(clock)
    monkeypatch.setattr(module, "threading", SimpleNamespace(Lock=lambda: lock))
    return lock


def test_nobody_waits_for_an_idle_writer(clock: Clock, watched: Watched) -> None:
    priority = WriterPriority()
    assert priority.idle
    priority.running()
    assert not priority.idle
    priority.waiting()
    assert priority.idle
    clock.now += 1000
    priority.yield_to_writer()
    assert watched.waits == 0


def test_a_writer_that_has_just_left_is_let_be(clock: Clock, watched: Watched) -> None:
    priority = WriterPriority()
    priority.in_system_call()
    clock.now += 0.0001
    priority.yield_to_writer()
    assert watched.waits == 0
    clock.now += 0.001
    priority.yield_to_writer()
    assert watched.waits == 1


def test_a_writer_in_the_middle_of_its_python_is_yielded_to_at_once(watched: Watched) -> None:
    priority = WriterPriority()
    priority.running()
    watched.meanwhile = priority.in_system_call
    priority.yield_to_writer()
    assert watched.waits == 1


def test_waiting_in_vain_becomes_rarer_until_the_writer_moves(
    clock: Clock, watched: Watched
) -> None:
    priority = WriterPriority()
    priority.in_system_call()
    began = clock.now = clock.now + 1
    while clock.now < began + 1:
        clock.now += 0.0001
        priority.yield_to_writer()
    assert 50 < watched.waits < 80  # the interval grows to 16 ms
    watched.meanwhile = priority.running
    clock.now += 0.1
    priority.yield_to_writer()
    priority.in_system_call()
    watched.meanwhile = lambda: None
    watched.waits = 0
    began = clock.now = clock.now + 0.001
    while clock.now < began + 0.004:
        clock.now += 0.0001
        priority.yield_to_writer()
    assert watched.waits == 3  # at once, a millisecond later, and two more later


def test_an_old_signal_is_not_taken_for_a_new_one(clock: Clock, watched: Watched) -> None:
    priority = WriterPriority()
    for _ in range(3):
        priority.running()
        priority.in_system_call()
    clock.now += 1
    priority.yield_to_writer()
    clock.now += 0.0005
    priority.yield_to_writer()
    assert watched.waits == 1  # it was in vain, so it pauses
