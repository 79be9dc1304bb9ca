"""The header and the routing envelope of a ZeroMQ message."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.errors import (
    RemoteProtocolError,
)
from ciphermq.zmq.protocol.packet import (
    BARE,
    HEAD_SIZE,
    MAX_HOPS,
    PacketHeader,
    PacketKind,
    format_envelope,
    parse,
)


def test_a_header_has_the_pinned_bytes() -> None:
    head = PacketHeader(PacketKind.REQUEST, bytes(range(16)), 0x0102030405060708, 9)
    data = head.encode()
    assert data.hex() == "c302000102030405060708090a0b0c0d0e0f01020304050607080000000000000009"
    assert len(data) == HEAD_SIZE == 34
    found = parse([b"hop", b"id", b"", data + b"tls", b"more"])
    assert found.envelope == (b"hop", b"id")
    assert found.head == head
    assert b"".join(found.body) == b"tlsmore"


def test_a_message_without_a_header_is_bare() -> None:
    assert parse([b"id", b"", b"\x16\x03\x01"]) == ((b"id",), BARE, [b"\x16\x03\x01"])


@pytest.mark.parametrize(
    ("frames", "says"),
    [
        ([], "no empty frame"),
        ([b"id", b"data"], "no empty frame"),
        ([b"id", b""], "nothing behind"),
        ([b"x"] * (MAX_HOPS + 1) + [b"", b"y"], "more than 16 hops"),
        ([b"x" * 256, b"", b"y"], "a routing id of 256 bytes"),
        ([b"", b"a", b"b"], "more than one frame"),
        ([b"", b"\xc3\x09" + bytes(32)], "unknown kind 9"),
        ([b"", b"\xc3\x00" + bytes(32)], "unknown kind 0"),
    ],
)
def test_malformed_packets_are_refused(frames: list[bytes], says: str) -> None:
    with pytest.raises(RemoteProtocolError, match=says):
        parse(frames)


@given(st.lists(st.binary(max_size=80), max_size=20))
def test_parse_raises_nothing_else(frames: list[bytes]) -> None:
    try:
        found = parse(frames)
    except RemoteProtocolError:
        return
    assert len(found.envelope) <= MAX_HOPS


def test_envelopes_are_spelt_for_people() -> None:
    assert format_envelope((b"device", b"\0\x80k")) == "device/00806b"
