"""Finds the faults of certificates and CRLs that make every client's TLS handshake fail."""

from __future__ import annotations

from cryptography import x509

from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.crl import TIMER_STOPPED
from ciphermq.errors import CertificateError
from ciphermq.server.certificates.tls_state import TlsState

_NEW_CERTIFICATE = "run `ciphermq ca server` where the CA is"
_NEW_CRL = "run `ciphermq ca crl` where the CA is"
_NEW_CA = "make a new CA with `ciphermq init`, and have broker and clients trust it"


def why_tls_refuses_all(state: TlsState, now_ms: int) -> str | None:
    """Return why every handshake fails at `now_ms`, and what to do; None if some can succeed.

    While a CA is being replaced, two CAs are trusted. If only one has a fault, the other CA's
    clients are still served, unless the faulty CA has issued the broker's certificate.
    """
    authorities = state.verifier.authorities
    # Report an expired CA before an expired server certificate. The certificates that the CA has
    # issued have expired along with it, and advice to renew them would not help.
    if any(_invalid_ca(each, now_ms) for each in authorities):
        issuers = [each for each in authorities if names.issued_by(state.certificate, each)]
        if fault := _first_if_all([_invalid_ca(each, now_ms) for each in issuers]):
            return fault
    own = "the broker's certificate"
    remedy = state.how_to_renew(now_ms)
    if fault := _invalid(own, *dates.validity_ms(state.certificate), now_ms, remedy):
        return fault
    try:
        state.verifier.check_not_revoked(state.certificate)
    except CertificateError:
        return f"{own} is revoked: {_NEW_CERTIFICATE}"
    return _first_if_all(
        [_invalid_ca(each, now_ms) or _invalid_crl(state, each, now_ms) for each in authorities]
    )


def _first_if_all(faults: list[str | None]) -> str | None:
    return faults[0] if faults and all(faults) else None


def _invalid_ca(authority: x509.Certificate, now_ms: int) -> str | None:
    return _invalid("the CA's certificate", *dates.validity_ms(authority), now_ms, _NEW_CA)


def _invalid_crl(state: TlsState, authority: x509.Certificate, now_ms: int) -> str | None:
    """Return why the CRL of `authority` makes handshakes fail, or None if it doesn't.

    Handshakes use the CRL that is loaded into OpenSSL's context, which may be older than the CRL
    that our own verifier has.
    """
    if not state.in_context:
        return None
    # Find the CA's CRL by name and key, and not by certificate. A renewed CA certificate has the
    # same key as its predecessor, and shares its CRL.
    key = authority.public_key()
    # If the CA renews certificates automatically, OpenSSL is told to ignore dates, and our own
    # verifier checks them. So look at the verifier's CRLs in that case.
    renews = state.verifier.renews
    for crl in state.verifier.revocation_lists if renews else state.in_context:
        if crl.issuer.subject == authority.subject and crl.issuer.public_key() == key:
            what = f"the CRL (number {crl.number})"
            remedy = TIMER_STOPPED if renews else _NEW_CRL
            return _invalid(what, crl.this_update_ms, crl.next_update_ms, now_ms, remedy)
    return f"there is no CRL of {authority.subject.rfc4514_string()!r}: {_NEW_CRL}"


def _invalid(what: str, begin_ms: int, end_ms: int, now_ms: int, remedy: str) -> str | None:
    """Return why `what` is not valid at `now_ms`, or None. Like OpenSSL, allow no clock skew."""
    if now_ms < begin_ms:
        return (
            f"{what} is valid from {dates.to_text(begin_ms)}, but this machine's clock says "
            f"{dates.to_text(now_ms)}: set the clock"
        )
    if now_ms >= end_ms:
        return f"{what} expired on {dates.to_text(end_ms)}: {remedy}"
    return None
