"""The journal's checksums are the same whichever implementation is installed."""

from __future__ import annotations

import zlib

from hypothesis import given
from hypothesis import strategies as st

from ciphermq.server.journal.checksum import crc32


@given(st.binary(max_size=5000), st.integers(0, 2**32 - 1))
def test_checksums_are_those_of_zlib(data: bytes, start: int) -> None:
    assert crc32(data) == zlib.crc32(data)
    assert crc32(memoryview(data), start) == zlib.crc32(data, start)
    assert crc32(bytearray(data), start) == zlib.crc32(data, start)
