"""Makes and verifies group records, so that clients need not trust the broker that serves them.

A group's name contains its owner's name, and only the owner's certificate key can sign the group's
record. So the broker can't decide who owns a group or who is a member. The broker can withhold a
record. It can also serve an outdated record, until that record expires, to clients that have not
seen a newer version.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from cryptography import x509

from ciphermq._common import limits
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.crypto.keystore.keys import key_id
from ciphermq.crypto.pki import dates
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.verify import ChainVerifier, SignerInfo
from ciphermq.errors import (
    KeyRecordExpired,
    KeyRecordForged,
    KeyRecordNotYetValid,
    KeyRecordRevoked,
    KeyRecordRolledBack,
    KeyRecordSwapped,
    SenderCertificateNotValid,
    SenderRevoked,
    UntrustedSender,
)
from ciphermq.protocol import grouprecord, ids
from ciphermq.protocol.grouprecord import GroupRecord
from ciphermq.protocol.signedrecord import SignedRecord

_SKEW_MS: Final = limits.CLOCK_SKEW * 1000


class VerifiedGroup(GroupRecord, frozen=True):
    """A group record that passed every check; only `verify` makes one."""

    certificate_key_sha256: bytes
    """The SHA-256 of the public key in the owner's certificate. Other clients remember (pin) this
    hash, to notice if the key changes.
    """

    @property
    def owner(self) -> str:
        """The client that owns the group."""
        return ids.check_group(self.group)

    @property
    def key_id(self) -> bytes:
        """The id of the key that messages for the group are sealed to."""
        return key_id(self.suite, self.public_key)


def make(signer: Signer, record: GroupRecord) -> bytes:
    """Sign `record` and return it encoded. The record must name the signer's certificate.

    Raises `UsageError` for an invalid record, which every client would refuse.
    """
    body = grouprecord.encode_body(record)
    return grouprecord.build(body, signer.chain, signer.sign(grouprecord.signed_bytes(body)))


def verify(
    record: bytes, *, expected_group: str, verifier: ChainVerifier, now_ms: int, ended: bool = False
) -> VerifiedGroup:
    """Verify `record` at `now_ms` and return it; `expected_group` is the group that was asked for.

    With `ended`, a record that has expired is accepted: its dates are not checked, and its owner's
    certificate may have expired since the record was made. Members need this to open queued
    messages that were sealed while the record was valid.

    Raises a subclass of `KeyRecordError` for each kind of fault in the record, and
    `RevocationListStale` or `ClockWrong` if this machine can't check the record. The caller must
    also compare the record with earlier ones, using `check_version` and `key_records.check_pin`.
    """
    # 1. The record is well formed.
    signed = grouprecord.parse(record)
    said = signed.record
    # 2. The certificate is valid, not revoked, and issued by the trusted CA.
    signer = _signer(signed, verifier, said.not_before_ms if ended else now_ms, now_ms)
    # 3. The record is signed by the owner, whose name is part of the group's name. So neither the
    #    broker nor a member can have made or changed the record.
    _check_signature(signed, signer)
    # 4. The record belongs to the requested group. Otherwise a broker could substitute another
    # group's genuine record.
    if said.group != expected_group:
        raise KeyRecordSwapped(
            f"the broker answered a request for the group {expected_group!r} with {said.group!r}: "
            "it was not used. Tell the broker's operator"
        )
    # 5. The record is valid now.
    _check_dates(said, now_ms, ended=ended)
    return VerifiedGroup(
        **{name: getattr(said, name) for name in said.__struct_fields__},
        certificate_key_sha256=signer.key_sha256,
    )


def check_version(record: VerifiedGroup, highest_version: int) -> None:
    """Raise `KeyRecordRolledBack` if the record's version is below the highest one seen so far.

    Sealing to an old record would let members that have since been removed read the messages.
    """
    if record.version < highest_version:
        raise KeyRecordRolledBack(
            f"the broker sent version {record.version} of the group {record.group!r}, although "
            f"{highest_version} was seen before: it was not used. If the broker was restored from "
            f"a backup, have {record.owner!r} run `ciphermq groups renew`"
        )


def warning(record: GroupRecord, now_ms: int) -> str | None:
    """Return a warning for senders if the group's record expires soon or has expired, else None."""
    notice_ms = (record.not_after_ms - record.not_before_ms) // 4
    what = f"the record of the group {record.group!r}"
    ending = dates.ending(what, record.not_after_ms, notice_ms, now_ms)
    return ending and (
        f"{ending}, and nobody can send to it from then on. It is renewed when "
        f"{ids.group_owner(record.group)!r} next connects, and by `ciphermq groups renew` there"
    )


def _signer(
    signed: SignedRecord[GroupRecord], verifier: ChainVerifier, at_ms: int, now_ms: int
) -> SignerInfo:
    group = signed.record.group
    try:
        return verifier.check_signer(signed.chain, at_ms, now_ms)
    except SenderRevoked as error:
        raise KeyRecordRevoked(
            f"{error}: the record of the group {group!r} does not count until its owner has a new "
            "certificate and has run `ciphermq groups renew`"
        ) from error
    except SenderCertificateNotValid as error:
        raise KeyRecordExpired(
            f"{error}: the owner of the group {group!r} must renew it (`ciphermq identity renew`), "
            "and then the group's record (`ciphermq groups renew`). If it has, this machine's "
            "clock is wrong"
        ) from error
    except UntrustedSender as error:
        raise KeyRecordForged(
            f"the record of the group {group!r} is not signed by one of ours ({error}): it was not "
            "used. Somebody tampers with the key directory"
        ) from error


def _check_signature(signed: SignedRecord[GroupRecord], signer: SignerInfo) -> None:
    said = signed.record
    owner = ids.group_owner(said.group)
    wrong = None
    if not signer.verifies(signed.signature, grouprecord.signed_bytes(signed.body)):
        wrong = "its signature is not its owner's"
    elif said.certificate_sha256 != signer.certificate_sha256:
        wrong = "the certificate with it is not the one that it names"
    elif owner != signer.client_id:
        wrong = f"it is signed by {signer.client_id!r}"
    if wrong:
        raise KeyRecordForged(
            f"the record of the group {said.group!r} is forged: {wrong}. It was not used; somebody "
            "tampers with the key directory"
        )


def _check_dates(said: GroupRecord, now_ms: int, *, ended: bool) -> None:
    if now_ms > said.not_after_ms + _SKEW_MS and not ended:
        raise KeyRecordExpired(
            f"the record of the group {said.group!r} expired on "
            f"{dates.to_text(said.not_after_ms)}: it is renewed when "
            f"{ids.group_owner(said.group)!r} next connects, or runs `ciphermq groups renew`"
        )
    if now_ms < said.not_before_ms - _SKEW_MS and not ended:
        raise KeyRecordNotYetValid(
            f"the record of the group {said.group!r} is valid from "
            f"{dates.to_text(said.not_before_ms)}, but this machine's clock says "
            f"{dates.to_text(now_ms)}: one of the two clocks is wrong. If they are right now, its "
            "owner replaces the record when it next connects, or runs `ciphermq groups renew`"
        )


def latest_revocation_ms(crls: Iterable[RevocationList]) -> int:
    """Return the date of the latest revocation in these CRLs, or 0 if they revoke nothing."""
    counted = (each for crl in crls for each in (crl, *crl.set_aside))
    return max((_latest_revocation_ms(each.der) for each in counted), default=0)


@lru_cache(maxsize=8)
def _latest_revocation_ms(der: bytes) -> int:
    entries = x509.load_der_x509_crl(der)
    return max((dates.to_ms(each.revocation_date_utc) for each in entries), default=0)


def predates(record: GroupRecord, revoked_ms: int) -> bool:
    """Return whether the group's record may have been signed before the time `revoked_ms`.

    `revoked_ms` is when a certificate was revoked, or 0 if none was. The comparison allows for
    clock skew.
    """
    return revoked_ms > 0 and record.not_before_ms < revoked_ms + _SKEW_MS
