"""Gathering what is to be written."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ciphermq.transport.coalescing import coalesce
from ciphermq.transport.tls_pump import CHUNK

buffers = st.lists(
    st.binary(max_size=300) | st.sampled_from([bytes(CHUNK - 1), bytes(CHUNK), bytes(3 * CHUNK)]),
    max_size=20,
)


@given(buffers)
def test_the_bytes_are_the_same_in_parts_of_a_chunk(given: list[bytes]) -> None:
    parts = list(coalesce(given))
    assert b"".join(parts) == b"".join(given)
    assert all(len(part) <= CHUNK for part in parts)


def test_small_neighbours_share_a_part() -> None:
    assert list(coalesce([b"a", b"b", b"c"])) == [b"abc"]


def test_a_large_buffer_is_not_copied() -> None:
    large = bytearray(2 * CHUNK)
    head, *parts = coalesce([b"head", large])
    assert head == b"head"
    assert [part.obj is large for part in parts if isinstance(part, memoryview)] == [True, True]
