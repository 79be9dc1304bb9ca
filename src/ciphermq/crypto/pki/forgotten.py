"""Handles certificates that a CA signed but has no record of, after a restore from a backup.

The CA learns of these certificates from the broker, which is not trusted and could present any
certificate. So the CA uses them only to find further certificates to revoke, and never to grant
anything. It renews none of them until its operator has certified their key again.
"""

from __future__ import annotations

from collections.abc import Iterable

from cryptography import x509

from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.authority import Authority, CaDirectory
from ciphermq.crypto.pki.issued import Issued, issued_as
from ciphermq.crypto.pki.renewal_request import due_ms
from ciphermq.crypto.pki.renewing import history_of, is_known, name_of


def revoke_for_revoked_keys(
    authority: Authority, shown: Iterable[x509.Certificate], now_ms: int
) -> list[x509.Certificate]:
    """Revoke the certificates in `shown` that this CA signed for a revoked key, and return them.

    `shown` are the certificates that the broker has presented.
    """
    shown, revoked = dict.fromkeys(shown), authority.revocation_list().serials
    # The CA may have been restored from a backup, and may have both issued and revoked a
    # certificate after that backup was made. It then knows only the certificate's serial number,
    # from the CRL. Store the certificate, so that its key counts as revoked too.
    unrecorded = revoked - authority.issued_serials()
    for each in shown:
        if each.serial_number in unrecorded and names.issued_by(each, authority.certificate):
            authority.keep_revoked(each)
    keys = authority.revoked_keys()
    found: dict[x509.ReasonFlags, list[x509.Certificate]] = {}
    for each in shown:
        if each.serial_number in revoked:
            continue
        own = issued_as(each)
        why = keys.find(own.name if own.is_client else None, each.public_key())
        # Check that this CA really signed the certificate. Otherwise a broker could get anybody
        # revoked, by inventing a certificate with a revoked key and the victim's serial number.
        if why is not None and names.issued_by(each, authority.certificate):
            found.setdefault(why.reason, []).append(each)
    for reason, certificates in found.items():
        serials = [each.serial_number for each in certificates]
        authority.issue_crl(now_ms=now_ms, revoke=serials, reason=reason)
    return [each for certificates in found.values() for each in certificates]


def needing_renewal_by_hand(
    authority: CaDirectory, shown: Iterable[x509.Certificate], now_ms: int
) -> list[x509.Certificate]:
    """Return the unexpired certificates in `shown` that the CA signed but has no record of.

    The CA won't renew these automatically, so the operator must renew them by hand.
    """
    known = authority.issued_serials() | authority.revocation_list().serials
    return [
        each
        for each in dict.fromkeys(shown)
        if each.serial_number not in known
        and now_ms < dates.validity_ms(each)[1]
        and names.issued_by(each, authority.certificate)
        and not is_known(each, history_of(authority, each))
    ]


def may_have_been_renewed(
    authority: CaDirectory, certificates: Iterable[Issued], now_ms: int
) -> list[str]:
    """Return the names of the clients and servers whose last renewal the CA may have lost.

    If the CA was restored from a backup, it has no record of the renewals since that backup. A
    certificate that was renewed meanwhile then still looks due for renewal. So this returns each
    holder of `certificates` whose last recorded certificate is due. The CA can't tell whether it
    was restored, so the result is only a suspicion.
    """
    last = {name_of(each.certificate): each for each in certificates}
    return [
        name
        for name, each in sorted(last.items())
        if now_ms
        >= due_ms(
            history_of(authority, each.certificate)[-1:] or [each.certificate], early=each.is_client
        )
    ]
