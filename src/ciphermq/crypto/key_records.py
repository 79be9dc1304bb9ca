"""Makes and verifies key records, so that clients need not trust the broker that serves them.

The adversary here is the broker, which stores and serves the records. It can withhold a record, but
each other attack meets a check:

- The signature stops the broker from forging a record.
- The client id stops it from serving one client's record as another's.
- The version stops it from replaying an old record.
- A sender remembers (pins) a client's certificate key when it first sees the client. After that,
  not even the CA can help the broker to replace the client's key unnoticed.
"""

from __future__ import annotations

from typing import Final, cast

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from ciphermq._common import limits
from ciphermq._common.hints import shell_words
from ciphermq.crypto.keystore import signatures
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.crypto.keystore.keys import key_id
from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.verify import ChainVerifier, SignerInfo, key_sha256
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
    SenderCertificateNotValid,
    SenderRevoked,
    UntrustedSender,
    UsageError,
)
from ciphermq.protocol import keyrecord
from ciphermq.protocol.keyrecord import KeyRecord
from ciphermq.protocol.signedrecord import MAX_VERSION, SignedRecord
from ciphermq.protocol.suites import Suite

KEY_RECORD_WARNING: Final = 14 * limits.DAY  # limit
"""Senders begin to log a warning when a receiver's key record has only this much time left. For a
short-lived record, the warnings begin only in the last quarter of its lifetime. A receiver that is
connected renews its record before the warnings begin.
"""


_SKEW_MS: Final = limits.CLOCK_SKEW * 1000
_DIGITS_PER_GROUP: Final = 4


class VerifiedRecord(KeyRecord, frozen=True):
    """A key record that passed every check; only `verify` makes one."""

    certificate_key_sha256: bytes
    """The SHA-256 of the public key in the owner's certificate. Senders remember (pin) this hash,
    to notice if the key changes.
    """
    certificate_serial: int
    """The certificate's serial number, which identifies it in CRLs."""
    certificate_not_after_ms: int
    """When the certificate expires."""


def make(
    signer: Signer,
    *,
    client: str,
    suite: Suite,
    public_key: bytes,
    version: int,
    not_before_ms: int,
    not_after_ms: int,
) -> bytes:
    """Make a signed key record.

    Raises `UsageError` for an invalid record, which every client would refuse.
    """
    record = KeyRecord(
        client=client,
        suite=suite,
        public_key=public_key,
        key_id=key_id(suite, public_key),
        version=version,
        not_before_ms=not_before_ms,
        not_after_ms=not_after_ms,
        certificate_sha256=signer.certificate_sha256,
    )
    body = keyrecord.encode_body(record)
    return keyrecord.build(body, signer.chain, signer.sign(keyrecord.signed_bytes(body)))


def next_version(last: int, now_ms: int) -> int:
    """Return the version for the record that follows version `last`.

    The version is normally the current time, but it rises even if the clock was set back.
    """
    version = max(last + 1, now_ms)
    if version > MAX_VERSION:
        raise UsageError(f"no version follows {last}: this identity's key records are used up")
    return version


def verify(
    record: bytes,
    *,
    expected_client: str,
    verifier: ChainVerifier,
    now_ms: int,
    highest_version: int = 0,
    pinned_key_sha256: bytes | None = None,
) -> VerifiedRecord:
    """Verify `record` at `now_ms` and return it.

    `expected_client` is the client whose record was requested. `highest_version` is the highest
    version seen from that client so far. `pinned_key_sha256` is the hash of the client's pinned
    certificate key, or None if the client has never been seen.

    Raises a subclass of `KeyRecordError` for each kind of fault in the record, and
    `RevocationListStale` or `ClockWrong` if this machine can't check the record.
    """
    # 1. The record is well formed, and its key id belongs to its key.
    signed = keyrecord.parse(record)
    said = signed.record
    if said.key_id != key_id(said.suite, said.public_key):
        raise KeyRecordMalformed(
            f"the key record of {said.client!r} names another key than it holds"
        )
    # 2. The certificate is valid now, not revoked, and issued by the trusted CA.
    signer = _signer(signed, verifier, now_ms)
    # 3. The record is signed with that certificate, so nobody else can have made or changed it.
    _check_signature(signed, signer)
    # 4. The record belongs to the requested client. Otherwise a broker could substitute another
    # client's genuine record.
    if said.client != expected_client:
        raise KeyRecordSwapped(
            f"the broker answered a request for the key of {expected_client!r} with that of "
            f"{said.client!r}: nothing was sealed. Tell the broker's operator, and have "
            f"{expected_client!r} register again"
        )
    # 5. The record is valid now.
    _check_dates(said, now_ms)
    verified = VerifiedRecord(
        client=said.client,
        suite=said.suite,
        public_key=said.public_key,
        key_id=said.key_id,
        version=said.version,
        not_before_ms=said.not_before_ms,
        not_after_ms=said.not_after_ms,
        certificate_sha256=said.certificate_sha256,
        certificate_key_sha256=signer.key_sha256,
        certificate_serial=signer.serial,
        certificate_not_after_ms=signer.not_after_ms,
    )
    # 6. The certificate's key is the one that this sender has remembered (pinned) for the client.
    # The CA may certify a new key for the client, but senders must notice the change.
    check_pin(verified.client, verified.certificate_key_sha256, pinned_key_sha256)
    # 7. The record is not older than one that this sender has seen before. An old record must be
    # refused because its private key may have leaked.
    check_version(verified, highest_version)
    return verified


def revoked_key(
    record: bytes, client: str, verifier: ChainVerifier, now_ms: int
) -> tuple[bytes, int] | None:
    """Check whether `client` has signed a key record with a certificate that is now revoked.

    If so, return the SHA-256 of that certificate's public key, and the record's version. Otherwise
    return None.
    """
    try:
        signed = keyrecord.parse(record)
        try:
            verifier.check_signer(signed.chain, now_ms, now_ms)
        except SenderCertificateNotValid:
            # `check_signer` has refused the certificate's dates, and so never reached its check for
            # revocation. Call it again with the certificate's expiry as the time of signing, so
            # that the dates pass.
            expiry = names.load(signed.chain[0]).not_valid_after_utc
            verifier.check_signer(signed.chain, dates.to_ms(expiry), now_ms)
    except SenderRevoked:
        certificate = names.load(signed.chain[0])
        is_own = names.client_id_of(certificate) == signed.record.client == client
        if is_own and is_signed_by(signed, certificate):
            key = cast("ec.EllipticCurvePublicKey", certificate.public_key())
            return key_sha256(key), signed.record.version
    except KeyRecordError, UntrustedSender:
        pass
    return None


def check_pin(client: str, key_sha256: bytes, pinned_key_sha256: bytes | None) -> None:
    """Raise `CertificateKeyChanged` if the key in the certificate of `client` has changed.

    `key_sha256` is the hash of the present key. `pinned_key_sha256` is the hash that was remembered
    earlier, or None if there is none yet, in which case any key passes.
    """
    if pinned_key_sha256 is None or key_sha256 == pinned_key_sha256:
        return
    raise CertificateKeyChanged(
        f"the certificate key of {client!r} changed from {fingerprint(pinned_key_sha256)} to "
        f"{fingerprint(key_sha256)}: nothing was sealed. Ask {client!r} for the new fingerprint, "
        f"not through the broker, and if it is this one: ciphermq keys trust {shell_words(client)} "
        f"--fingerprint {key_sha256.hex()}"
    )


def check_version(record: VerifiedRecord, highest_version: int) -> None:
    """Raise `KeyRecordRolledBack` if the record's version is below `highest_version`.

    `highest_version` is the highest version seen so far under the same certificate key.
    """
    if record.version < highest_version:
        raise KeyRecordRolledBack(
            f"the broker sent version {record.version} of the key of {record.client!r}, although "
            f"{highest_version} was seen before: nothing was sealed. If the broker was restored "
            f"from a backup, have {record.client!r} run `ciphermq keys renew`"
        )


def is_signed_by(signed: SignedRecord[KeyRecord], certificate: x509.Certificate) -> bool:
    """Return whether the key of `certificate` has signed the record. No dates are checked."""
    key = certificate.public_key()
    return isinstance(key, ec.EllipticCurvePublicKey) and signatures.verifies(
        key, signed.signature, keyrecord.signed_bytes(signed.body)
    )


def warning(record: KeyRecord, now_ms: int) -> str | None:
    """Return a warning for senders if the record expires soon or has expired, else None."""
    notice_ms = min(KEY_RECORD_WARNING * 1000, (record.not_after_ms - record.not_before_ms) // 4)
    ending = dates.ending(f"the key of {record.client!r}", record.not_after_ms, notice_ms, now_ms)
    return ending and (
        f"{ending}, and no client can send to it from then on. It is renewed when "
        f"{record.client!r} next connects, after its certificate if that expires, too (`ciphermq "
        "identity renew`)"
    )


def fingerprint(digest: bytes) -> str:
    """Format a digest for people to compare: groups of four hexadecimal digits."""
    text = digest.hex().upper()
    return " ".join(
        text[at : at + _DIGITS_PER_GROUP] for at in range(0, len(text), _DIGITS_PER_GROUP)
    )


def parse_fingerprint(text: str) -> bytes:
    """Parse a SHA-256 fingerprint; spaces, colons, hyphens and case are ignored."""
    digits = text.replace(" ", "").replace(":", "").replace("-", "")
    try:
        digest = bytes.fromhex(digits)
    except ValueError:
        digest = b""
    if len(digest) != 32:
        raise UsageError(f"{text!r} is not a fingerprint: 64 hexadecimal digits were expected")
    return digest


def _signer(signed: SignedRecord[KeyRecord], verifier: ChainVerifier, now_ms: int) -> SignerInfo:
    client = signed.record.client
    try:
        return verifier.check_signer(signed.chain, now_ms, now_ms)
    except SenderRevoked as error:
        raise KeyRecordRevoked(
            f"{error}: nothing is sealed to {client!r} until it has a new certificate and has "
            "registered again"
        ) from error
    except SenderCertificateNotValid as error:
        raise _certificate_date_error(signed, now_ms, error) from error
    except UntrustedSender as error:
        raise KeyRecordForged(
            f"the key record of {client!r} is not signed by a trusted client ({error}): nothing "
            "was sealed. Somebody tampers with the key directory, or the client has another CA"
        ) from error


def _certificate_date_error(
    signed: SignedRecord[KeyRecord], now_ms: int, error: Exception
) -> KeyRecordError:
    """Return the error for a record that is signed with an expired or not yet valid certificate."""
    client = signed.record.client
    if now_ms < dates.to_ms(names.load(signed.chain[0]).not_valid_before_utc):
        return KeyRecordNotYetValid(
            f"{error}: check this machine's clock. {_advice_if_clocks_are_right(client)}"
        )
    return KeyRecordExpired(
        f"{error}: {client!r} must renew its certificate (`ciphermq identity renew`) and "
        "register again"
    )


def _advice_if_clocks_are_right(client: str) -> str:
    return (
        f"If the clocks are right now, {client!r} replaces its record when it next receives, or "
        "runs `ciphermq keys renew`"
    )


def _check_signature(signed: SignedRecord[KeyRecord], signer: SignerInfo) -> None:
    said = signed.record
    wrong = None
    if not signer.verifies(signed.signature, keyrecord.signed_bytes(signed.body)):
        wrong = "its signature is not its owner's"
    elif said.certificate_sha256 != signer.certificate_sha256:
        wrong = "the certificate with it is not the one that it names"
    elif said.client != signer.client_id:
        wrong = f"it is signed by {signer.client_id!r}"
    if wrong:
        raise KeyRecordForged(
            f"the key record of {said.client!r} is forged: {wrong}. Nothing was sealed; somebody "
            "tampers with the key directory"
        )


def _check_dates(said: KeyRecord, now_ms: int) -> None:
    if now_ms > said.not_after_ms + _SKEW_MS:
        raise KeyRecordExpired(
            f"the key of {said.client!r} expired on {dates.to_text(said.not_after_ms)}: it is "
            "renewed when that client next connects; or have it run `ciphermq keys renew`"
        )
    if now_ms < said.not_before_ms - _SKEW_MS:
        raise KeyRecordNotYetValid(
            f"the key of {said.client!r} is valid from {dates.to_text(said.not_before_ms)}, but "
            f"this machine's clock says {dates.to_text(now_ms)}: one of the two clocks is wrong. "
            + _advice_if_clocks_are_right(said.client)
        )
