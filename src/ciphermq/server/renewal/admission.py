"""Checks the dates of a peer's certificate and of the CRL when OpenSSL doesn't.

An expired client must reach the broker to get its next certificate, and the CA must reach a broker
whose CRL has expired. OpenSSL would refuse both connections. So with self-renewal OpenSSL is told
to ignore dates, and this module decides who is refused, who may only renew, and who is served.
"""

from __future__ import annotations

from cryptography import x509

from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import AccessRefused, CertificateError, ReceiverFault, Refused, Unavailable


def why_only_renewal(verifier: ChainVerifier, der: bytes, now_ms: int) -> Refused | None:
    """Return why a peer may only renew its certificate, or None if it may do everything.

    TLS has already verified everything about the certificate except its dates. Raises
    `CertificateError` if the peer may not even renew.
    """
    certificate = names.load(der)
    begin_ms, end_ms = dates.validity_ms(certificate)
    if now_ms < begin_ms:
        raise CertificateError(
            f"the certificate is valid from {dates.to_text(begin_ms)}, but the broker's clock says "
            f"{dates.to_text(now_ms)}"
        )
    issuers = _valid_issuers(verifier, certificate, now_ms)
    # Find the CRL of the certificate's CA. `_is_same_ca` also matches a renewed CA certificate with
    # its predecessor, because the two have the same key and share one CRL.
    crls = [
        crl
        for crl in verifier.revocation_lists
        if any(_is_same_ca(crl.issuer, each) for each in issuers)
    ]
    if not crls:
        raise CertificateError("the certificate's CA has expired, or the broker has no CRL of it")
    crl = crls[0]
    if now_ms >= end_ms:
        expired = f"the certificate expired on {dates.to_text(end_ms)}"
        lapsed = f"{expired}, and no grace period is left"
        if not crl.grace_days:
            raise CertificateError(f"{lapsed}: run `ciphermq identity renew` where the CA is")
        # The peer may have started from an old copy of an identity that has been renewed ever
        # since. Only the CA knows the holder's newest certificate, and whether that one's grace
        # period has ended. So the peer may ask for a renewal, however old its own certificate is.
        if now_ms > end_ms + crl.grace_days * dates.DAY_MS:
            return AccessRefused(
                f"{lapsed}: unless the CA has renewed it, run `ciphermq identity renew` where the "
                "CA is"
            )
        return AccessRefused(f"{expired}: run `ciphermq ca renew --recover` where the CA is")
    try:
        crl.check_current(now_ms)
    except ReceiverFault as error:
        return Unavailable(f"the broker can't check certificates: {error}")
    return None


def _valid_issuers(
    verifier: ChainVerifier, certificate: x509.Certificate, now_ms: int
) -> list[x509.Certificate]:
    found = [each for each in verifier.authorities if each.subject == certificate.issuer]
    if len(found) > 1:  # if only one CA has that name, TLS has verified its signature
        found = [each for each in found if names.issued_by(certificate, each)]
    return [each for each in found if now_ms in range(*dates.validity_ms(each))]


def _is_same_ca(one: x509.Certificate, other: x509.Certificate) -> bool:
    return one == other or (one.subject == other.subject and one.public_key() == other.public_key())
