"""Makes and parses signed requests for a certificate's renewal, and checks the CA's answers.

::

    "CMQN" | u8 version | u64 made_ms | u8 count | count * (u16 length | certificate) | signature

A request contains its holder's certificate, followed by the holder's TLS-only certificate if there
is one. The CA needs no other details, because a renewal changes only the dates and the serial
number. The request is signed with the key of the first certificate, so somebody who steals only the
TLS-only key can't request renewals.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ciphermq._common import limits
from ciphermq.crypto.keystore import signatures
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.crypto.pki import dates, names, pem
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import CertificateError, IdentityError

RENEWAL_REQUEST_LIFETIME: Final = 7 * limits.DAY  # limit
"""How long a request to renew a certificate stays valid. A client or server that is still waiting
for an answer makes a new request every hour.
"""

EARLY_RENEWAL: Final = 15 * limits.DAY  # limit
"""A client asks for a renewal when its certificate has this much time left. A program that runs
only weekly can then ask in one run and get the answer in the next. If a third of the certificate's
lifetime is longer than this, the client asks when that third is left. It never asks in the first
half of the lifetime.
"""

MAX_REQUEST: Final = 2 * limits.MAX_CHAIN + 256
"""The maximum size of a renewal request, which holds two certificates and a signature."""

_HEAD: Final = struct.Struct(">4sBQB")
_LENGTH: Final = struct.Struct(">H")
_MAGIC: Final = b"CMQN"
_VERSION: Final = 1
_LABEL: Final = b"CipherMQ renewal request v1\0"
_LAST_MS: Final = 253_402_300_799_000
"""The end of the year 9999; later dates can't be printed."""


class RenewalRequest(NamedTuple):
    """A parsed renewal request. It is unverified until `check_signature` has passed."""

    certificates: tuple[x509.Certificate, ...]
    made_ms: int
    body: bytes
    signature: bytes

    @classmethod
    def parse(cls, data: bytes) -> RenewalRequest:
        """Parse a request. Raises `CertificateError` if `data` is malformed."""
        try:
            magic, version, made_ms, count = _HEAD.unpack_from(data)
            if (magic, version) != (_MAGIC, _VERSION):
                raise ValueError("it has an unknown format")
            if count not in {1, 2} or made_ms > _LAST_MS or len(data) > MAX_REQUEST:
                raise ValueError("it is beyond the limits")
            at, certificates = _HEAD.size, []
            for _ in range(count):
                (length,) = _LENGTH.unpack_from(data, at)
                at += _LENGTH.size + length
                certificates.append(names.load(data[at - length : at]))
                holder_of(certificates[-1])
        except (struct.error, ValueError, CertificateError) as error:
            raise CertificateError(f"the request for a renewal is malformed: {error}") from error
        return cls(tuple(certificates), made_ms, data[:at], data[at:])

    @property
    def certificate(self) -> x509.Certificate:
        """The certificate whose key signs the request."""
        return self.certificates[0]

    def check_signature(self) -> None:
        """Raise `CertificateError` unless the first certificate's key has signed the request."""
        key = self.certificate.public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey) or not signatures.verifies(
            key, self.signature, _LABEL + self.body
        ):
            raise CertificateError("the request is not signed by the key of its certificate")

    def why_not_current(self, now_ms: int) -> str | None:
        """Return why the request's date is not acceptable at `now_ms`, or None if it is."""
        made = f"the request is dated {dates.to_text(self.made_ms)}"
        if self.made_ms > now_ms + limits.CLOCK_SKEW * 1000:
            return f"{made}, and it is {dates.to_text(now_ms)} here: one of the clocks is wrong"
        if self.made_ms < now_ms - RENEWAL_REQUEST_LIFETIME * 1000:
            days = RENEWAL_REQUEST_LIFETIME // limits.DAY
            return f"{made}, over {days} days ago: it is replayed, or its holder's clock is wrong"
        return None


def make(signer: Signer, certificates: Sequence[x509.Certificate], now_ms: int) -> bytes:
    """Make a renewal request for `certificates`. `signer` must have the first one's key."""
    ders = [each.public_bytes(Encoding.DER) for each in certificates]
    body = _HEAD.pack(_MAGIC, _VERSION, now_ms, len(ders))
    body += b"".join(_LENGTH.pack(len(der)) + der for der in ders)
    return body + signer.sign(_LABEL + body)


def holder_of(certificate: x509.Certificate) -> str:
    """Return an id that a certificate shares with all its renewals.

    The id is a hash of the certificate's issuer, names and key. Raises `CertificateError` if the
    certificate can't be read.
    """
    try:
        parts = [
            certificate.issuer.public_bytes(),
            certificate.subject.public_bytes(),
            certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
            _extension(certificate, x509.SubjectAlternativeName.oid),
        ]
    except names.UNREADABLE as error:
        raise CertificateError(f"the certificate can't be read: {error}") from error
    return sha256(b"".join(parts)).hexdigest()


def _extension(certificate: x509.Certificate, oid: x509.ObjectIdentifier) -> bytes:
    return b"".join(each.value.public_bytes() for each in certificate.extensions if each.oid == oid)


def due_ms(certificates: Sequence[x509.Certificate], *, early: bool = False) -> int:
    """Return the earliest time at which any of `certificates` is due for renewal.

    A certificate is due when the last third of its lifetime begins. With `early`, a certificate is
    also due once it has at most `EARLY_RENEWAL` seconds left. It is never due in the first half of
    its lifetime.
    """
    early_ms = EARLY_RENEWAL * 1000 if early else 0
    return min(
        end - max((end - begin) // 3, min((end - begin) // 2, early_ms))
        for begin, end in map(dates.validity_ms, certificates)
    )


def is_later(one: x509.Certificate, other: x509.Certificate) -> bool:
    """Return whether `one` was issued after `other`.

    This compares the start dates, because a later certificate can expire sooner if lifetimes were
    shortened.
    """
    return one.not_valid_before_utc > other.not_valid_before_utc


def encode_answer(certificates: Sequence[x509.Certificate]) -> bytes:
    """Encode the answer to a request: a renewal of each of the request's certificates, in PEM."""
    return b"".join(each.public_bytes(Encoding.PEM) for each in certificates)


def parse_answer(answer: bytes) -> tuple[x509.Certificate, ...]:
    """Return the unverified certificates in an answer.

    Raises `CertificateError` unless the answer has one or two readable certificates.
    """
    try:
        ders = pem.blocks("CERTIFICATE", answer) if len(answer) <= 2 * MAX_REQUEST else ()
    except IdentityError as error:
        raise CertificateError(f"the renewed certificate can't be read: {error}") from error
    if len(ders) not in {1, 2}:
        raise CertificateError("the answer to a request must have one certificate or two")
    return tuple(map(names.load, ders))


def check_answer(
    answer: bytes, present: Sequence[x509.Certificate], verifier: ChainVerifier, now_ms: int
) -> tuple[x509.Certificate, ...]:
    """Return the certificates in `answer` if they may replace the `present` ones.

    The answer comes through the broker, which could have put anything into it. Raises
    `CertificateError` if a check fails.
    """
    offered = parse_answer(answer)
    if len(offered) != len(present):
        raise CertificateError(f"{len(offered)} certificates can't replace {len(present)}")
    for new, old in zip(offered, present, strict=True):
        # 1. A trusted CA has issued the new certificate, for the same names and key.
        names.check_issued_by(new, verifier.authorities)
        if holder_of(new) != holder_of(old):
            raise CertificateError("the certificate is for another name or key")
        # 2. The new certificate has the same key usages. If it could no longer sign, its holder
        # could not send.
        if not names.same_usages(new, old):
            raise CertificateError("the certificate has other usages")
        # 3. It is valid now, and not revoked.
        begin_ms, end_ms = dates.validity_ms(new)
        if not begin_ms <= now_ms < end_ms:
            raise CertificateError(
                f"the certificate is valid from {dates.to_text(begin_ms)} to "
                f"{dates.to_text(end_ms)}, and this machine's clock says {dates.to_text(now_ms)}"
            )
        verifier.check_not_revoked(new)
    # 4. The answer is not a replay of an earlier one. The offered signing certificate must be newer
    # than the one in use. An offered TLS-only certificate may be the same as the one in use,
    # because a crash may have interrupted a renewal after installing only that certificate.
    if not is_later(offered[0], present[0]) or is_later(present[-1], offered[-1]):
        raise CertificateError("the certificate is not newer than the one in use")
    return offered
