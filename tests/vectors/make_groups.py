"""Makes `groups.json`: group records byte for byte, and those that must be refused.

    PYTHONPATH=src:tests python -m vectors.make_groups

As with `make.py`, each run draws new keys, so it is run only when the format changes. All binary
values are hexadecimal.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ciphermq.crypto import group_records
from ciphermq.crypto.sealing.groups import GroupKey
from ciphermq.errors import KeyRecordError
from ciphermq.protocol import grouprecord
from ciphermq.protocol.suites import Suite
from support.security.groups import altered, group_record, with_member
from support.security.sealing import DAY_MS, NOW_MS, DeterministicSigner, MemoryAuthority, Party

TARGET = Path(__file__).with_name("groups.json")
SUITES = (Suite.X25519, Suite.MLKEM768_X25519, Suite.P256)


def client(authority: MemoryAuthority, name: str, suite: Suite) -> Party:
    party = authority.party(name, suite)
    return Party(name, DeterministicSigner(party.signer._key, party.signer.chain), party.opener)


def key(suite: Suite, first: int) -> GroupKey:
    return GroupKey(suite, bytes(range(first, first + 32)))


def shown(owner: Party, members: Sequence[Party], suite: Suite) -> dict[str, Any]:
    """A good record with the keys of its members."""
    keys = (key(suite, 0), key(Suite.X25519, 32), key(Suite.MLKEM768_X25519, 64))
    record = group_record(owner, members, key=keys[0], former=keys[1:])
    signed = grouprecord.parse(record)
    return {
        "group": signed.record.group,
        "suite": suite.name,
        "version": NOW_MS,
        "not_before_ms": NOW_MS,
        "not_after_ms": NOW_MS + 30 * DAY_MS,
        "public_key": signed.record.public_key.hex(),
        "keys": [
            {
                "suite": each.suite.name,
                "secret": each.secret.hex(),
                "private_key": each.opener().private_bytes().hex(),
                "key_id": each.opener().key_id.hex(),
            }
            for each in keys
        ],
        "members": [
            {
                "client": party.name,
                "suite": party.opener.suite.name,
                "private_key": party.opener.private_bytes().hex(),
            }
            for party in sorted((owner, *members), key=lambda party: party.name)
        ],
        "certificates": [f"{serial:040x}" for serial in signed.record.certificates],
        "signed_bytes": grouprecord.signed_bytes(signed.body).hex(),
        "record": record.hex(),
    }


def main() -> None:
    """Write the file."""
    authority = MemoryAuthority()
    alice = client(authority, "alice", Suite.X25519)
    members = [client(authority, "bob", Suite.P256), client(authority, "carol", SUITES[1])]
    mallory = client(authority, "mallory", Suite.X25519)
    good = group_record(alice, members)
    signed = grouprecord.parse(good)
    recordlike = alice.signer.sign(b" " * 64 + b"CipherMQ/2 key record\0" + signed.body)
    cases = {
        "cut short": good[:-1],
        "a member was added": altered(good, members=with_member(good, mallory)),
        "of another group": group_record(alice, group="alice/others"),
        "signed by another client": group_record(alice, signer=mallory),
        "the signature of a key record": grouprecord.build(signed.body, signed.chain, recordlike),
        "expired": group_record(alice, start_ms=NOW_MS - 31 * DAY_MS),
        "not valid yet": group_record(alice, start_ms=NOW_MS + DAY_MS),
    }
    refused = []
    for name, record in cases.items():
        try:
            group_records.verify(
                record,
                expected_group="alice/jobs",
                verifier=authority.verifier(),
                now_ms=NOW_MS,
            )
        except KeyRecordError as error:
            refused.append({"name": name, "error": error.code, "record": record.hex()})
        else:
            raise AssertionError(f"{name} was accepted")
    vectors = {
        "about": "Group records of CipherMQ format 2; docs/internals/envelope.md explains them.",
        "now_ms": NOW_MS,
        "authority": authority.der.hex(),
        "crl": authority.crl().hex(),
        "accepted": [shown(alice, members, suite) for suite in SUITES],
        "refused": refused,
    }
    TARGET.write_text(json.dumps(vectors, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
