"""Group records as bytes: one spelling each, and nothing else is taken."""

from __future__ import annotations

import struct

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq.errors import KeyRecordMalformed, UsageError
from ciphermq.protocol import grouprecord, ids, signedrecord
from ciphermq.protocol.envelope import MAX_TIME_MS
from ciphermq.protocol.grouprecord import (
    MAX_FORMER_KEYS,
    MAX_GROUP_CERTIFICATES,
    MAX_GROUP_MEMBERS,
    GroupMember,
    GroupRecord,
    WrappedSecret,
)
from ciphermq.protocol.suites import Suite
from protocol.helpers.batches import client_ids

SECRET = WrappedSecret(Suite.X25519, bytes(range(16)), bytes(80))
RECORD = GroupRecord(
    group="bob/jobs",
    suite=Suite.X25519,
    public_key=bytes(range(32)),
    version=7,
    not_before_ms=1_000,
    not_after_ms=2_000,
    certificate_sha256=bytes(range(32, 64)),
    members=(GroupMember("alice", None), GroupMember("bob", SECRET)),
    former_keys=bytes(16 + 33),
    certificates=(5, 1 << 159),
)
BODY = grouprecord.encode_body(RECORD)
WHOLE = grouprecord.build(BODY, (b"certificate",), b"signature")


@st.composite
def members(draw: st.DrawFn, client: str) -> GroupMember:
    suite = draw(st.sampled_from([None, *Suite]))
    if suite is None:
        return GroupMember(client, None)
    fill = draw(st.binary(min_size=1, max_size=1))
    return GroupMember(client, WrappedSecret(suite, fill * 16, fill * suite.wrap_size))


@st.composite
def records(draw: st.DrawFn) -> GroupRecord:
    suite = draw(st.sampled_from(Suite))
    start = draw(st.integers(0, MAX_TIME_MS - limits.MAX_KEY_RECORD_LIFETIME * 1000))
    owner, second = draw(client_ids), draw(client_ids)
    clients = sorted({owner, *draw(st.lists(client_ids, max_size=5))})
    return GroupRecord(
        group=f"{owner}/{second}",
        suite=suite,
        public_key=draw(st.binary(min_size=1, max_size=1)) * suite.public_key_size,
        version=draw(st.integers(1, signedrecord.MAX_VERSION)),
        not_before_ms=start,
        not_after_ms=start + draw(st.integers(1, limits.MAX_KEY_RECORD_LIFETIME * 1000)),
        certificate_sha256=draw(st.binary(min_size=32, max_size=32)),
        members=tuple(draw(members(client)) for client in clients),
        former_keys=bytes(16 + 33 * draw(st.integers(0, 5))),
        certificates=tuple(sorted(draw(st.sets(st.integers(0, (1 << 160) - 1), max_size=5)))),
    )


@pytest.mark.extended
@settings(max_examples=50)
@given(records().filter(lambda record: ids.group_owner(record.group) is not None))
def test_a_record_comes_back_as_it_was(record: GroupRecord) -> None:
    body = grouprecord.encode_body(record)
    signed = grouprecord.parse(grouprecord.build(body, (b"chain",), b"signature"))
    assert signed.record == record
    assert (signed.body, signed.chain, signed.signature) == (body, (b"chain",), b"signature")


def test_a_record_has_the_pinned_layout() -> None:
    body = (
        b"\x01\x00\x08bob/jobs\x02\x00\x20"
        + RECORD.public_key
        + struct.pack(">QQQ", 7, 1000, 2000)
        + RECORD.certificate_sha256
        + b"\x00\x02"
        + b"\x00\x05alice\x00"
        + b"\x00\x03bob\x02"
        + SECRET.key_id
        + SECRET.wrap
        + struct.pack(">I", 49)
        + RECORD.former_keys
        + bytes(19)
        + b"\x05\x80"
        + bytes(19)
    )
    assert body == BODY
    assert WHOLE.startswith(b"CMQG" + struct.pack(">IHH", len(body), 14, 9) + body)
    assert grouprecord.signed_bytes(BODY).startswith(b" " * 64 + b"CipherMQ/2 group record\0")


def test_the_largest_group_fits() -> None:
    suite = Suite.MLKEM768_X25519
    secret = WrappedSecret(suite, bytes(16), bytes(suite.wrap_size))
    clients = [f"{number:03}".ljust(64, "x") for number in range(MAX_GROUP_MEMBERS)]
    record = msgspec.structs.replace(
        RECORD,
        group=f"{clients[0]}/{'y' * 64}",
        suite=suite,
        public_key=bytes(suite.public_key_size),
        members=tuple(GroupMember(client, secret) for client in clients),
        former_keys=bytes(16 + 33 * MAX_FORMER_KEYS),
        certificates=tuple(range(MAX_GROUP_CERTIFICATES)),
    )
    chain = (bytes(limits.MAX_CHAIN - 3),)
    whole = grouprecord.build(grouprecord.encode_body(record), chain, b"s" * limits.MAX_SIGNATURE)
    assert grouprecord.parse(whole).record == record


@given(st.integers(0, len(WHOLE) - 1), st.integers(1, 255))
def test_a_changed_byte_is_refused_or_seen(at: int, flip: int) -> None:
    changed = bytearray(WHOLE)
    changed[at] ^= flip
    try:
        signed = grouprecord.parse(bytes(changed))
    except KeyRecordMalformed:
        return
    body = grouprecord.encode_body(signed.record)
    assert grouprecord.build(body, signed.chain, signed.signature) == changed


@given(st.integers(0, len(WHOLE) - 1), st.binary(min_size=1, max_size=40))
def test_a_truncated_or_extended_record_is_refused(length: int, tail: bytes) -> None:
    for wrong in (WHOLE[:length], WHOLE + tail):
        with pytest.raises(KeyRecordMalformed):
            grouprecord.parse(wrong)


@given(st.binary(max_size=200))
def test_a_random_body_is_refused(body: bytes) -> None:
    with pytest.raises(KeyRecordMalformed):
        grouprecord.parse(grouprecord.build(b"\x01" + body, (b"chain",), b"signature"))


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"group": "bob"}, "group's name"),
        ({"group": "bob/replies-1"}, "group's name"),
        ({"group": "carol/jobs"}, "owner.*'carol/jobs'"),
        ({"suite": Suite.P256}, "32 .* 65"),
        ({"public_key": b"short"}, "5 .* 32"),
        ({"version": 0}, "has version 0"),
        ({"not_after_ms": 1_000}, "expires"),
        ({"not_after_ms": 1_001 + 365 * 86_400_000}, "365 days"),
        ({"certificate_sha256": bytes(31)}, "wrong length"),
        ({"members": ()}, "has 0 members"),
        ({"members": RECORD.members[::-1]}, "order"),
        ({"members": RECORD.members[1:] * 2}, "order"),
        ({"members": (GroupMember("b b", None),)}, "client id"),
        ({"former_keys": bytes(17)}, "former keys.* 17 bytes"),
        ({"former_keys": b""}, "former keys.* 0 bytes"),
        ({"certificates": (2, 1)}, "certificates .* order"),
        ({"certificates": tuple(range(MAX_GROUP_CERTIFICATES + 1))}, "too many"),
        ({"certificates": (1 << 160,)}, "too big"),
    ],
)
def test_an_invalid_record_is_not_encoded(changes: dict[str, object], sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        grouprecord.encode_body(msgspec.structs.replace(RECORD, **changes))


def test_only_a_valid_group_name_has_an_owner() -> None:
    assert ids.group_owner("bob/jobs") == "bob"
    for name in ("bob", "/jobs", "bob/", "bob/a/b", "dead.bob/a", "bob/payload-1", "bob/replies-"):
        assert ids.group_owner(name) is None
        assert ids.is_receiver(name) is (name == "bob")
        if "/" in name:
            with pytest.raises(UsageError, match="group"):
                ids.check_receiver(name)
