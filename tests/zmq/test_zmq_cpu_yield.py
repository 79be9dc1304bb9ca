"""A sender of large packets yields the CPU to ZeroMQ's thread, unless other work would take it."""

from __future__ import annotations

import os

import pytest

from ciphermq.zmq.sockets.cpu_yield import (
    ZMQ_SLOW_YIELD,
    ZMQ_YIELD_FROM,
    ZMQ_YIELDS_SKIPPED,
    CpuYield,
)

LARGE = [b"head", bytes(ZMQ_YIELD_FROM)]
SMALL = [b"head", bytes(ZMQ_YIELD_FROM - 1)]
A_DAY = 100_000
"""Packets."""


class Processor:
    """A fake processor on which each yield takes `takes` seconds."""

    def __init__(self, takes: float) -> None:
        self.now = 0.0
        self.takes = takes
        self.turns = 0

    def step_back(self) -> None:
        self.now += self.takes
        self.turns += 1

    def clock(self) -> float:
        return self.now


def test_the_cpu_is_yielded_only_after_large_packets() -> None:
    processor = Processor(ZMQ_SLOW_YIELD / 2)
    turns = CpuYield(processor.step_back, processor.clock)
    for count in range(100):
        turns.after_send(SMALL)
        turns.after_send(LARGE)
        assert processor.turns == count + 1


def test_yielding_is_rare_while_the_cpu_is_busy() -> None:
    processor = Processor(0.004)
    turns = CpuYield(processor.step_back, processor.clock)
    for _ in range(A_DAY):
        turns.after_send(LARGE)
    assert A_DAY / 257 <= processor.turns < A_DAY / 250


def test_yielding_resumes_when_the_cpu_is_free() -> None:
    processor = Processor(0.004)
    turns = CpuYield(processor.step_back, processor.clock)
    for _ in range(A_DAY):
        turns.after_send(LARGE)
    processor.takes = 0.0
    for _ in range(ZMQ_YIELDS_SKIPPED + 1):
        turns.after_send(LARGE)
    given = processor.turns
    for _ in range(100):
        turns.after_send(LARGE)
    assert processor.turns == given + 100


def test_the_default_yield_is_the_systems(monkeypatch: pytest.MonkeyPatch) -> None:
    yields: list[None] = []
    monkeypatch.setattr(os, "sched_yield", lambda: yields.append(None), raising=False)
    turns = CpuYield()
    turns.after_send(SMALL)
    assert yields == []
    turns.after_send(LARGE)
    assert yields == [None]
