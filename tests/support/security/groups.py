"""Groups made by hand, as an owner or an attacker would make them."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from cryptography import x509

from ciphermq.crypto import group_records
from ciphermq.crypto.sealing import groups
from ciphermq.crypto.sealing.groups import GroupKey
from ciphermq.protocol import grouprecord
from ciphermq.protocol.grouprecord import GroupMember, GroupRecord
from ciphermq.protocol.suites import Suite
from support.security.sealing import DAY_MS, NOW_MS, Party

KEY = GroupKey(Suite.X25519, bytes(range(32)))


def group_record(
    owner: Party,
    members: Sequence[Party] = (),
    *,
    group: str | None = None,
    key: GroupKey = KEY,
    former: Sequence[GroupKey] = (),
    version: int = NOW_MS,
    start_ms: int = NOW_MS,
    days: int = 30,
    signer: Party | None = None,
) -> bytes:
    """A record of the owner's group ``jobs`` with these members and the owner."""
    name = group or f"{owner.name}/jobs"
    everybody = sorted({owner.name: owner} | {each.name: each for each in members})
    parties = {each.name: each for each in (owner, *members)}
    record = GroupRecord(
        group=name,
        suite=key.suite,
        public_key=key.opener().public_key,
        version=version,
        not_before_ms=start_ms,
        not_after_ms=start_ms + days * DAY_MS,
        certificate_sha256=(signer or owner).signer.certificate_sha256,
        members=tuple(groups.wrap(name, key, parties[each].receiver_key) for each in everybody),
        former_keys=groups.encrypt_former(name, key, former),
        certificates=tuple(sorted(map(_serial, parties.values()))),
    )
    return group_records.make((signer or owner).signer, record)


def _serial(party: Party) -> int:
    return x509.load_der_x509_certificate(party.signer.chain[0]).serial_number


def altered(record: bytes, **changes: object) -> bytes:
    """The record with other contents under its old signature."""
    signed = grouprecord.parse(record)
    body = grouprecord.encode_body(msgspec.structs.replace(signed.record, **changes))
    return grouprecord.build(body, signed.chain, signed.signature)


def with_member(record: bytes, stranger: Party, key: GroupKey = KEY) -> tuple[GroupMember, ...]:
    """The record's members and one more."""
    said = grouprecord.parse(record).record
    added = groups.wrap(said.group, key, stranger.receiver_key)
    return tuple(sorted((*said.members, added), key=lambda member: member.client))
