"""What a receiver remembers of streams is right in any order, and bounded."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.client.receiving import seen_numbers
from ciphermq.client.receiving.seen_numbers import SeenStreams, Sighting
from ciphermq.client.sending import streams
from ciphermq.client.sending.streams import SenderStreams, StreamNumbers
from ciphermq.protocol import spans
from ciphermq.protocol.numbering import MAX_CONFIRMED


def sighting(number: int, stream: int = 0) -> Sighting:
    """One settled message of a stream that began at 200, for a receiver that started at 100."""
    vouched, own = ((1, number + 1),), ((number, number + 1),)
    key = stream.to_bytes(16, "big")
    return Sighting("q", "alice", key, vouched, number, 200, 200, True, True, 1, 100, 300, own)


def missing(found: SeenStreams) -> set[int]:
    return {n for some in found.missing().values() for span in some for n in range(*span)}


@given(st.lists(st.lists(st.integers(1, 60), max_size=5), max_size=12), st.sampled_from([4, 512]))
def test_only_unsettled_numbers_are_ever_missing(rounds: list[list[int]], most: int) -> None:
    stored, settled = None, set[int]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(seen_numbers, "WATCHED_RANGES", most)
        for numbers in rounds:
            found = seen_numbers.restored(
                stored, [seen_numbers.encode(sighting(each)) for each in numbers], ()
            )
            stored = seen_numbers.encode(found)
            settled.update(numbers)
            expected = set(range(1, max(settled, default=0))) - settled
            assert missing(found) <= expected if most == 4 else missing(found) == expected
            for stream in found.streams.values():
                assert len(stream.unseen) <= most
                assert len(stream.seen) <= most + 1


def test_a_forgotten_stream_comes_back_without_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seen_numbers, "WATCHED_STREAMS", 3)
    found = SeenStreams()
    found.fold([sighting(2), *(sighting(1, stream) for stream in range(1, 9))])
    found.fold([sighting(2, stream=1)])
    assert len(found.streams) == 3
    assert found.missing() == {("alice", bytes(16)): ((1, 2),)}


def test_a_sender_remembers_a_bounded_number_of_ranges_and_streams(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    numbers = StreamNumbers()
    for first in [numbers.take(2) for _ in range(100)][::2]:
        numbers.confirm(first, 2)
    assert (len(numbers.confirmed), spans.count(numbers.confirmed)) == (MAX_CONFIRMED, 32)
    assert numbers.confirmed[-1] == (197, 199)
    monkeypatch.setattr(streams, "SENDER_STREAMS", 2)
    routes = SenderStreams()
    a, b, a_again, _, b_again = (routes.of(("bob",), "", key) for key in "abacb")
    assert a is a_again
    assert b is not b_again
