"""OpenSSL's check of a peer's certificate, at a time that the caller names.

It knows what a deployment has: certificates that a trusted CA has issued directly.
`test_tls_stand_in.py` compares its verdicts with OpenSSL's.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum
from functools import lru_cache
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from ciphermq.crypto.pki import pem


class Refusal(Enum):
    """OpenSSL's X509_V_ERR_* code, and the alert that it sends with it."""

    NO_CRL = 3, "TLSV1_ALERT_UNKNOWN_CA"
    NOT_YET_VALID = 9, "SSLV3_ALERT_BAD_CERTIFICATE"
    EXPIRED = 10, "SSLV3_ALERT_CERTIFICATE_EXPIRED"
    CRL_NOT_YET_VALID = 11, "SSLV3_ALERT_BAD_CERTIFICATE"
    CRL_EXPIRED = 12, "SSLV3_ALERT_CERTIFICATE_EXPIRED"
    UNKNOWN_CA = 20, "TLSV1_ALERT_UNKNOWN_CA"
    REVOKED = 23, "SSLV3_ALERT_CERTIFICATE_REVOKED"
    WRONG_PURPOSE = 26, "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE"
    WRONG_NAME = 62, "SSLV3_ALERT_BAD_CERTIFICATE"

    def __init__(self, code: int, alert: str) -> None:
        self.code = code
        self.alert = alert

    @property
    def is_of_date(self) -> bool:
        """Whether the clock decides it."""
        return self.name.endswith(("NOT_YET_VALID", "EXPIRED"))

    def error(self) -> ssl.SSLError:
        """The error of the side that refuses."""
        error = tls_error("CERTIFICATE_VERIFY_FAILED", ssl.SSLCertVerificationError)
        error.verify_code, error.verify_message = self.code, self.name.lower()
        return error  # type: ignore[no-any-return]


def tls_error(reason: str, kind: type[ssl.SSLError] = ssl.SSLError) -> Any:
    """An error as the module `ssl` raises it."""
    error = kind(ssl.SSL_ERROR_SSL, f"[SSL: {reason}]")
    error.library, error.reason = "SSL", reason
    return error


@dataclass
class TrustStore:
    """The CAs and CRLs of one TLS context."""

    authorities: list[x509.Certificate] = field(default_factory=list)
    crls: list[x509.CertificateRevocationList] = field(default_factory=list)

    def add(self, text: bytes) -> None:
        """Add the content of a PEM file."""
        certificates, crls = _parsed(text)
        self.authorities += [each for each in certificates if each not in self.authorities]
        self.crls += crls

    def refusal(
        self, der: bytes, *, server_name: str | None, with_crl: bool, now_ms: int | None
    ) -> Refusal | None:
        """The first fault of a certificate: a server's with `server_name`, otherwise a client's.

        Without `now_ms`, dates are ignored.
        """
        certificate = _certificate(der)
        now = None if now_ms is None else datetime.fromtimestamp(now_ms // 1000, UTC)
        issuer = next((each for each in self.authorities if _issued(certificate, each)), None)
        if issuer is None:
            return Refusal.UNKNOWN_CA
        if found := _misuse(certificate, server_name):
            return found
        if with_crl and (found := self._crl_refusal(certificate, issuer, now)):
            return found
        if now is None:
            return None
        for each in (issuer, certificate):
            if now < each.not_valid_before_utc:
                return Refusal.NOT_YET_VALID
            if now >= each.not_valid_after_utc:
                return Refusal.EXPIRED
        return None

    def _crl_refusal(
        self, certificate: x509.Certificate, issuer: x509.Certificate, now: datetime | None
    ) -> Refusal | None:
        def outdated(crl: x509.CertificateRevocationList) -> Refusal | None:
            if now is None:
                return None
            if now < crl.last_update_utc:
                return Refusal.CRL_NOT_YET_VALID
            return (
                Refusal.CRL_EXPIRED if crl.next_update_utc and now >= crl.next_update_utc else None
            )

        usable = [each for each in self.crls if _signed(each.public_bytes(Encoding.DER), issuer)]
        if not usable:
            return Refusal.NO_CRL
        crl = max(usable, key=lambda each: (outdated(each) is None, each.last_update_utc))
        revoked = crl.get_revoked_certificate_by_serial_number(certificate.serial_number)
        return outdated(crl) or (None if revoked is None else Refusal.REVOKED)


def _misuse(certificate: x509.Certificate, server_name: str | None) -> Refusal | None:
    values: dict[type, Any] = {type(each.value): each.value for each in certificate.extensions}
    usage = ExtendedKeyUsageOID.SERVER_AUTH if server_name else ExtendedKeyUsageOID.CLIENT_AUTH
    if usage not in values.get(x509.ExtendedKeyUsage, [usage]):
        return Refusal.WRONG_PURPOSE
    names = [str(each.value) for each in values.get(x509.SubjectAlternativeName, ())]
    return Refusal.WRONG_NAME if server_name and server_name not in names else None


@lru_cache(maxsize=256)
def _parsed(text: bytes) -> tuple[list[x509.Certificate], list[x509.CertificateRevocationList]]:
    certificates = [_certificate(der) for der in pem.blocks("CERTIFICATE", text)]
    return certificates, [x509.load_der_x509_crl(der) for der in pem.blocks("X509 CRL", text)]


_certificate = lru_cache(maxsize=256)(x509.load_der_x509_certificate)


@lru_cache(maxsize=256)
def _issued(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, InvalidSignature:
        return False
    return True


@lru_cache(maxsize=256)
def _signed(der: bytes, issuer: x509.Certificate) -> bool:
    crl = x509.load_der_x509_crl(der)
    key: Any = issuer.public_key()
    return crl.issuer == issuer.subject and crl.is_signature_valid(key)
