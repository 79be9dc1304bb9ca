"""Decides which of a client's two certificate keys has replaced the other."""

from __future__ import annotations

from cryptography import x509

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto.pki import dates
from ciphermq.errors import CertificateError


def has_replaced(
    identity: Identity, other: x509.Certificate, own: x509.Certificate, *, if_same_age: bool
) -> bool:
    """Return whether the key of the certificate `other` has replaced the key of `own`.

    A CA stops renewing a client's key when it certifies another one, so the later certificate has
    the current key. Certificates are dated in whole seconds; `if_same_age` decides a tie.
    """
    other_ms, own_ms = (dates.to_ms(each.not_valid_before_utc) for each in (other, own))
    if is_revoked(identity, other) or other_ms > now_ms() + limits.CLOCK_SKEW * 1000:
        return False
    if is_revoked(identity, own):
        return True
    return if_same_age if other_ms == own_ms else other_ms > own_ms


def is_revoked(identity: Identity, certificate: x509.Certificate) -> bool:
    """Return whether the identity's CRLs revoke `certificate`."""
    try:
        identity.verifier.check_not_revoked(certificate)
    except CertificateError:
        return True
    return False
