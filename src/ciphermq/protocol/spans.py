"""Represents a set of numbers as ascending ranges that neither overlap nor touch."""

from __future__ import annotations

from collections.abc import Iterable

from ciphermq.protocol.bitmap import Bitmap

Spans = tuple[tuple[int, int], ...]
"""A set of numbers as half-open ranges: each range is (start, stop), and excludes `stop`."""


def of(ranges: Iterable[tuple[int, int]]) -> Spans:
    """Return the numbers in any of `ranges`, which may overlap, be empty and come in any order."""
    merged: list[tuple[int, int]] = []
    for start, stop in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(stop, merged[-1][1])
        elif start < stop:
            merged.append((start, stop))
    return tuple(merged)


def of_bits(first: int, bits: Bitmap) -> Spans:
    """Return the sequence numbers of the messages in `bits`. Message 0 has the number `first`."""
    found = []
    while bits:
        zeros = (bits & -bits).bit_length() - 1
        bits >>= zeros
        ones = (bits ^ (bits + 1)).bit_length() - 1
        bits >>= ones
        found.append((first + zeros, first + zeros + ones))
        first += zeros + ones
    return tuple(found)


def union(one: Spans, other: Spans) -> Spans:
    """Return the numbers that are in either set."""
    return of(one + other) if one and other else one or other


def without(spans: Spans, taken: Spans) -> Spans:
    """Return the numbers of `spans` that are not in `taken`."""
    left = []
    at = 0
    for first, stop in spans:
        start = first
        while at < len(taken) and taken[at][0] < stop:
            if start < taken[at][0]:
                left.append((start, taken[at][0]))
            start = max(start, taken[at][1])
            if taken[at][1] > stop:
                break
            at += 1
        if start < stop:
            left.append((start, stop))
    return tuple(left)


def common(one: Spans, other: Spans) -> Spans:
    """Return the numbers that are in both sets."""
    return without(one, without(one, other))


def count(spans: Spans) -> int:
    """Return how many numbers the set contains."""
    return sum(stop - start for start, stop in spans)
