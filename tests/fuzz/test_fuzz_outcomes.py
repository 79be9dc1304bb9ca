"""The frame tells allowed outcomes from findings."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from ciphermq.errors import MalformedBatch
from ciphermq.protocol import bitmap, envelope
from fuzz.outcome import check, check_traced, memory_limit, no_refusal
from fuzz.results import Results
from fuzz.target import Target


def place(run: Callable[[bytes], object], **caps: float) -> str | None:
    finding = check_traced(Target("test", run, list, **{"max_cpu": 120, **caps}), b"input")
    return finding and finding.place


def test_a_value_and_our_own_errors_are_allowed() -> None:
    with pytest.raises(MalformedBatch):
        envelope.parse(b"input")
    assert place(len) is None
    assert place(envelope.parse) is None


def test_another_error_is_named_by_its_place_in_the_package() -> None:
    assert str(place(lambda _: bitmap.full(-1))).startswith("ValueError-bitmap-full-")


def test_a_refusal_in_a_round_trip_is_a_finding() -> None:
    assert str(place(no_refusal()(envelope.parse))).startswith("AssertionError")


def test_an_endless_loop_is_a_finding_although_it_catches_errors() -> None:
    def spin(_: bytes) -> None:
        while True:
            with suppress(Exception):
                sum(range(1000))

    assert str(place(spin, max_cpu=0.02)).startswith("TooSlow")


def test_one_large_allocation_is_a_finding_although_it_is_never_touched() -> None:
    assert place(lambda _: len(bytes(100 << 20))) == "memory"


def test_the_kernel_refuses_memory_beyond_the_cap() -> None:
    target = Target("test", lambda _: bytes(8 << 30), list, max_cpu=120)
    if sys.platform == "linux":
        with memory_limit(1 << 30):
            finding = check(target, b"")
        assert finding is not None
        assert finding.place.startswith("MemoryError")


def test_the_shortest_input_of_each_place_is_kept_and_tried_again(tmp_path: Path) -> None:
    results = Results(tmp_path)
    for where, data in [("a", b"long"), ("a", b"s"), ("a", b"longer"), ("b/c", b"other")]:
        results.add_finding(where, data, "report")
    assert [path.read_bytes() for path in results.found()] == [b"s", b"other"]
    results.begin()
    assert results.found() == []
    assert {path.read_bytes() for path in results.corpus.iterdir()} == {b"s", b"other"}
