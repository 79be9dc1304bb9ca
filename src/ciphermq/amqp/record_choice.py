"""Decides whether an identity's record replaces the record that a folder of keys already has.

An identity often has several copies: on its application's machine, on the CA's machine, and in
backups. Only one copy gets a new key. Any of the other copies can still sign a record of the former
key, with a higher version, and senders would then return to a key that a thief may have. So
versions alone can't decide which record is right. `ciphermq.crypto.current_key` decides between two
certificate keys. Here it does so even with a dedicated issuer, because the copy with the later
certificate may have new sealing keys too.

``ciphermq keys export`` and a sealing proxy's own renewal both ask `choose_key_record`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.hints import shell_words
from ciphermq.crypto.current_key import is_revoked, outranks
from ciphermq.crypto.keystore import signatures
from ciphermq.crypto.pki import names
from ciphermq.errors import CertificateError, IdentityError, KeyRecordMalformed, UsageError
from ciphermq.identity.identity import Identity
from ciphermq.protocol import grouprecord, keyrecord
from ciphermq.protocol.keyrecord import KeyRecord
from ciphermq.protocol.signedrecord import MAX_VERSION, SignedRecord

_SKEW_MS: Final = limits.CLOCK_SKEW * 1000

_MAX_PLAUSIBLE_VERSION: Final = MAX_VERSION // 2
"""The highest version that a new record tries to exceed. Versions are timestamps, so only a thief
signs a higher one, and following the thief would use up the identity's versions.
"""


def choose_key_record(identity: Identity, exported: bytes | None, path: Path) -> bytes:
    """Return the key record that belongs into the file `path`, which now holds `exported`.

    The result is `exported` itself if that record is as good as the identity's own. `exported` is
    None if the file is missing or damaged.

    Raises `IdentityError` if `exported` must stay because this copy of the identity is outdated,
    and `UsageError` if `exported` belongs to a client of another CA.
    """
    # Another process of this identity may have made a new key since this process has started.
    identity.keys.reload()
    record = identity.key_record(now_ms())
    if exported is None or exported == record:
        return record
    try:
        theirs = keyrecord.parse(exported)
        certificate = names.load(theirs.chain[0])
    except KeyRecordMalformed, CertificateError:
        return record
    old, new = theirs.record, keyrecord.parse(record).record
    verifier = identity.verifier

    # 1. Anybody who can write to the folder can put a record there. A record that this client has
    # not signed must not block the export.
    has_same_key = certificate.public_key() == identity.certificate.public_key()
    if not has_same_key and not _is_trusted(identity, certificate):
        raise UsageError(
            f"{path} belongs to a client called {identity.name!r} that another CA has "
            "certified: use another folder, or remove that file"
        )
    is_signed = _is_signed(identity, certificate, theirs, keyrecord.signed_bytes(theirs.body))
    if not is_signed or old.client != identity.name:
        return record

    # 2. Of two certificate keys, a replaced, revoked or expired key gives way. Its record's
    # version and sealing key don't count, because a thief may have chosen both.
    if not has_same_key:
        is_later = new.version < old.version <= now_ms() + _SKEW_MS
        if outranks(certificate, identity.certificate, verifier, now_ms(), if_same_age=is_later):
            raise _outdated_certificate(identity, path)
        # With a dedicated issuer, senders require versions to rise across certificate keys.
        return _after(identity, record, old) if identity.settings.dedicated_issuer else record

    # 3. Another copy has made a sealing key. Its record stays even after it has expired, because it
    # is better that senders stop than that they return to the replaced key. An imported
    # identity also gets here for a key that was deleted before its export. An export doesn't
    # carry the ids of deleted keys.
    keys = identity.keys
    if not (keys.has_had(old.key_id) or keys.look_ahead(old.key_id, old.not_before_ms)):
        raise _outdated_sealing_key(identity, path)

    # 4. This copy knows both sealing keys, so the record that serves senders better wins.
    is_usable = old.not_before_ms <= now_ms() + _SKEW_MS and not is_revoked(certificate, verifier)
    if is_usable and is_revoked(identity.certificate, verifier):
        raise _outdated_certificate(identity, path)
    if is_usable and _is_as_current(identity, old, record):
        return exported
    return _after(identity, record, old)


def choose_group_record(identity: Identity, record: bytes, exported: bytes | None) -> bytes:
    """Return the record of a group that belongs into the folder: `record` or `exported`.

    An outdated record would give the group's former key back to a member that has been removed.
    """
    if exported is None or exported == record:
        return record
    own = grouprecord.parse(record)
    try:
        theirs = grouprecord.parse(exported)
        certificate = names.load(theirs.chain[0])
    except KeyRecordMalformed, CertificateError:
        return record
    is_genuine = (
        theirs.record.group == own.record.group
        and _is_trusted(identity, certificate)
        and _is_signed(identity, certificate, theirs, grouprecord.signed_bytes(theirs.body))
    )
    if not is_genuine:
        return record
    own_certificate = names.load(own.chain[0])
    stays = theirs.record.version > own.record.version
    if certificate.public_key() != own_certificate.public_key():
        stays = outranks(
            certificate, own_certificate, identity.verifier, now_ms(), if_same_age=stays
        )
    return exported if stays else record


def _is_as_current(identity: Identity, old: KeyRecord, record: bytes) -> bool:
    """Return whether senders gain nothing if the identity's `record` replaces `old`."""
    new = keyrecord.parse(record).record
    if old.key_id == new.key_id:
        # Another copy may already have a renewed certificate, and so a record that lasts longer.
        return (old.not_after_ms, old.version) >= (new.not_after_ms, new.version)
    # With a schedule, a copy whose clock is slightly ahead may have exported the next key.
    keys = identity.scheduled_keys
    return keys is not None and old.key_id in keys.keyring and keys.prefers(old, record)


def _after(identity: Identity, record: bytes, old: KeyRecord) -> bytes:
    """Return `record`, or a new record if senders that have seen `old` would refuse its version."""
    if keyrecord.parse(record).record.version <= old.version <= _MAX_PLAUSIBLE_VERSION:
        return identity.make_key_record(now_ms(), after=old.version)
    return record


def _is_trusted(identity: Identity, certificate: x509.Certificate) -> bool:
    return any(names.issued_by(certificate, each) for each in identity.verifier.authorities)


def _is_signed(
    identity: Identity, certificate: x509.Certificate, signed: SignedRecord[Any], data: bytes
) -> bool:
    """Return whether `certificate` is this client's, and has made the signature of `data`.

    No dates are checked, because an expired record or CRL must not change the decision.
    """
    key = certificate.public_key()
    try:
        is_own = names.client_id_of(certificate) == identity.name
    except CertificateError:
        return False
    return (
        is_own
        and isinstance(key, ec.EllipticCurvePublicKey)
        and signatures.verifies(key, signed.signature, data)
    )


def _outdated_certificate(identity: Identity, path: Path) -> IdentityError:
    return IdentityError(
        f"{path} is kept, because the certificate in {identity.path} has been replaced or revoked "
        f"since. Run `ciphermq keys export` on the machine where {identity.name!r} receives, or "
        "copy the identity from that machine"
    )


def _outdated_sealing_key(identity: Identity, path: Path) -> IdentityError:
    return IdentityError(
        f"{path} is kept, because it has a sealing key that {identity.path} doesn't know, and "
        "senders must not return to a replaced key. Run `ciphermq keys export` on the machine "
        f"where {identity.name!r} has that key. Only if no other copy has made a key since this "
        "copy was imported or mounted, and that key was deleted before then, remove "
        f"{path}, and export again. If that key is lost, run `ciphermq keys renew --new-key "
        f"--identity {shell_words(identity.path)}`, remove {path}, and export again"
    )
