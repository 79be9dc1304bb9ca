"""What a malicious broker, member or outsider can try with a group's record, and what it gets."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq.crypto import group_records
from ciphermq.crypto.group_records import VerifiedGroup
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.crypto.sealing import groups
from ciphermq.crypto.sealing.groups import GroupKey
from ciphermq.errors import (
    CertificateKeyChanged,
    KeyRecordError,
    KeyRecordExpired,
    KeyRecordForged,
    KeyRecordMalformed,
    KeyRecordNotYetValid,
    KeyRecordRevoked,
    KeyRecordRolledBack,
    KeyRecordSwapped,
)
from ciphermq.identity.trust import TrustFile
from ciphermq.protocol import grouprecord
from ciphermq.protocol.grouprecord import WrappedSecret
from ciphermq.protocol.suites import Suite
from support.security.groups import KEY, altered, group_record, with_member
from support.security.sealing import DAY_MS, NOW_MS, MemoryAuthority, Party

SKEW_MS = limits.CLOCK_SKEW * 1000
OURS = MemoryAuthority()
ALICE, BOB, MALLORY = (OURS.party(name) for name in ("alice", "bob", "mallory"))
VERIFIER = OURS.verifier()
GOOD = group_record(ALICE, [BOB])


def verify(
    record: bytes,
    *,
    group: str = "alice/jobs",
    now_ms: int = NOW_MS,
    verifier: ChainVerifier = VERIFIER,
    ended: bool = False,
) -> VerifiedGroup:
    return group_records.verify(
        record, expected_group=group, verifier=verifier, now_ms=now_ms, ended=ended
    )


def keys_of(record: bytes, party: Party) -> tuple[GroupKey, ...]:
    said = verify(record)
    member = said.member(party.name)
    assert member is not None
    assert member.secret is not None
    return groups.open_keys(said, party.name, member.secret, party.opener)


def test_a_genuine_record_verifies_and_gives_each_member_the_key() -> None:
    found = verify(GOOD)
    assert (found.group, found.owner, found.clients) == ("alice/jobs", "alice", ("alice", "bob"))
    assert found.key_id == KEY.opener().key_id
    for member in (ALICE, BOB):
        assert keys_of(GOOD, member) == (KEY,)


def test_members_get_all_former_keys() -> None:
    former = [GroupKey.create(suite) for suite in (*Suite, Suite.X25519)]
    assert keys_of(group_record(ALICE, [BOB], former=former), BOB) == (KEY, *former)


@settings(max_examples=50)
@given(st.integers(0, len(GOOD) - 1), st.integers(1, 255))
def test_any_changed_byte_is_refused(at: int, flip: int) -> None:
    changed = bytearray(GOOD)
    changed[at] ^= flip
    with pytest.raises((KeyRecordMalformed, KeyRecordForged)):
        verify(bytes(changed))


# --- forged, swapped --------------------------------------------------------------------------


def test_a_broker_cannot_add_a_member() -> None:
    with pytest.raises(KeyRecordForged, match="signature"):
        verify(altered(GOOD, members=with_member(GOOD, MALLORY)))


def test_nobody_else_signs_for_the_owner() -> None:
    with pytest.raises(KeyRecordForged, match="'mallory'"):
        verify(group_record(ALICE, [MALLORY], signer=MALLORY))
    stranger = MemoryAuthority().party("alice")
    with pytest.raises(KeyRecordForged, match="CA"):
        verify(group_record(stranger))


def test_another_group_of_the_same_owner_is_refused() -> None:
    with pytest.raises(KeyRecordSwapped, match=r"'alice/jobs'.*'alice/others'"):
        verify(group_record(ALICE, [MALLORY], group="alice/others"))


def test_a_wrap_is_for_one_member_of_one_group() -> None:
    said = verify(GOOD)
    (_, bob) = said.members
    assert bob.secret is not None
    others = msgspec.structs.replace(said, group="alice/others")
    for record, client in ((said, "mallory"), (others, "bob")):
        with pytest.raises(KeyRecordMalformed, match="opened"):
            groups.open_keys(record, client, bob.secret, BOB.opener)


def test_a_malformed_record_is_refused_although_its_owner_signed_it() -> None:
    other = GroupKey.create(Suite.X25519)
    said = verify(GOOD)
    for changes, sentence in (
        ({"former_keys": bytes(16)}, "former keys .* damaged"),
        ({"former_keys": groups.encrypt_former("alice/jobs", other, [])}, "former keys .* damaged"),
    ):
        record = msgspec.structs.replace(said, **changes)
        (_, bob) = record.members
        assert bob.secret is not None
        with pytest.raises(KeyRecordMalformed, match=sentence):
            groups.open_keys(record, "bob", bob.secret, BOB.opener)


def test_a_record_that_names_another_certificate_is_refused() -> None:
    other = OURS.party("alice").signer.certificate_sha256
    record = msgspec.structs.replace(grouprecord.parse(GOOD).record, certificate_sha256=other)
    with pytest.raises(KeyRecordForged, match="names"):
        verify(group_records.make(ALICE.signer, record))


def open_bobs_wrap(secret: bytes, group_key_id: bytes, bobs_key_id: bytes) -> tuple[GroupKey, ...]:
    """Open a record with `KEY`'s public key, in which the owner has wrapped `secret` for Bob."""
    bob = BOB.receiver_key
    info = groups._wrap_info("alice/jobs", group_key_id, "bob", bobs_key_id)
    wrap = keys.wrap(bob.suite, bob.public_key, secret, info)
    former_keys = groups._history_cipher(GroupKey(KEY.suite, secret)).encrypt(
        bytes(12), b"", groups._named("alice/jobs", KEY.opener().key_id)
    )
    record = msgspec.structs.replace(grouprecord.parse(GOOD).record, former_keys=former_keys)
    return groups.open_keys(record, "bob", WrappedSecret(bob.suite, bob.key_id, wrap), BOB.opener)


def test_a_wrap_for_other_key_ids_is_refused() -> None:
    of_group, of_bob = KEY.opener().key_id, BOB.opener.key_id
    assert open_bobs_wrap(KEY.secret, of_group, of_bob) == (KEY,)
    for key_ids in ((bytes(16), of_bob), (of_group, bytes(16))):
        with pytest.raises(KeyRecordMalformed, match="opened"):
            open_bobs_wrap(KEY.secret, *key_ids)


def test_a_secret_that_does_not_fit_the_public_key_is_refused() -> None:
    with pytest.raises(KeyRecordMalformed, match="another key"):
        open_bobs_wrap(bytes(32), KEY.opener().key_id, BOB.opener.key_id)


def test_another_groups_former_keys_are_refused() -> None:
    former_keys = groups.encrypt_former("alice/others", KEY, [GroupKey.create(Suite.X25519)])
    record = msgspec.structs.replace(grouprecord.parse(GOOD).record, former_keys=former_keys)
    with pytest.raises(KeyRecordMalformed, match="damaged"):
        keys_of(group_records.make(ALICE.signer, record), BOB)


# --- dates, revocation --------------------------------------------------------------------------


def test_an_expired_record_counts_for_members_only() -> None:
    late = NOW_MS + 30 * DAY_MS + SKEW_MS + 1
    verifier = ChainVerifier([OURS.der], OURS.crl(number=2, now_ms=NOW_MS + 20 * DAY_MS))
    with pytest.raises(KeyRecordExpired, match="groups renew"):
        verify(GOOD, now_ms=late, verifier=verifier)
    assert verify(GOOD, now_ms=late, verifier=verifier, ended=True).clients == ("alice", "bob")


def test_an_expired_owners_record_counts_only_where_expiry_is_allowed() -> None:
    brief = OURS.party("alice", lifetime=2 * limits.DAY)
    record = group_record(brief)
    with pytest.raises(KeyRecordExpired, match="identity renew"):
        verify(record, now_ms=NOW_MS + 2 * DAY_MS)
    assert verify(record, now_ms=NOW_MS + 2 * DAY_MS, ended=True).owner == "alice"


def test_a_postdated_record_is_refused() -> None:
    with pytest.raises(KeyRecordNotYetValid, match="clocks"):
        verify(group_record(ALICE, start_ms=NOW_MS + SKEW_MS + 1))


def test_a_revoked_owners_record_is_refused() -> None:
    serial = VERIFIER.check_signer(ALICE.signer.chain, NOW_MS, NOW_MS).serial
    for ended in (False, True):
        with pytest.raises(KeyRecordRevoked, match="until"):
            verify(GOOD, verifier=OURS.verifier(serial), ended=ended)


# --- what was seen before -----------------------------------------------------------------------


@pytest.fixture
def trust(tmp_path: Path) -> TrustFile:
    return TrustFile(tmp_path / "trust.json")


def accept(trust: TrustFile, record: bytes) -> VerifiedGroup:
    return trust.accept_group(record, expected_group="alice/jobs", verifier=VERIFIER, now_ms=NOW_MS)


def test_a_rollback_to_an_older_record_is_refused(trust: TrustFile) -> None:
    newer = group_record(ALICE, version=NOW_MS + 1)
    accept(trust, GOOD)
    accept(trust, newer)
    accept(trust, newer)
    with pytest.raises(KeyRecordRolledBack, match="alice/jobs"):
        accept(trust, GOOD)
    assert trust.clients().keys() == {"alice"}


def test_the_owners_key_is_pinned(trust: TrustFile) -> None:
    accept(trust, GOOD)
    other = OURS.party("alice")
    changed = group_record(other, version=5)
    with pytest.raises(CertificateKeyChanged, match="keys trust alice"):
        accept(trust, changed)
    known = trust.known("alice")
    assert known is not None
    assert known.offered is not None
    trust.trust("alice", bytes.fromhex(known.offered), NOW_MS)
    assert accept(trust, changed).version == 5
    with pytest.raises(KeyRecordError):
        accept(trust, GOOD)
