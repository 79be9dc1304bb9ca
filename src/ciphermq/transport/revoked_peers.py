"""Makes a TLS context refuse peers that are revoked by a CRL which OpenSSL does not use.

OpenSSL chooses one CRL of each CA, by its dates. But the revocations in some other CRLs count too,
such as a newer CRL that is dated in the future (see `crypto.pki.crl_merge`). So this module checks
those CRLs when OpenSSL's handshake has ended, before any data is read or written.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary

from ciphermq.crypto.pki import names
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import CipherMQError

_REVOKED: Final = 23
"""OpenSSL's X509_V_ERR_CERT_REVOKED."""

_Crls = Callable[[Any], Sequence[RevocationList]]

_sources: Final[WeakKeyDictionary[ssl.SSLContext, list[_Crls]]] = WeakKeyDictionary()


def refuse_revoked(context: ssl.SSLContext, crls: _Crls) -> None:
    """Make each handshake of `context` fail if `crls(context)` revoke the peer's certificate.

    The error is the same as OpenSSL's own for a revoked certificate. A second call for the same
    context adds its CRLs to those of the first.
    """
    if context not in _sources:
        context.sslobject_class = _checking(getattr(context, "sslobject_class", ssl.SSLObject))
        context.sslsocket_class = _checking(getattr(context, "sslsocket_class", ssl.SSLSocket))
    _sources.setdefault(context, []).append(crls)


def is_revoked(peer: bytes, crls: Sequence[RevocationList]) -> bool:
    """Return whether one of `crls` revokes this certificate (DER).

    An unreadable certificate counts as revoked, unless the CRLs revoke nothing at all.
    """
    if not (crls := [crl for crl in crls if crl.serials]):
        return False
    try:
        certificate = names.load(peer)
    except CipherMQError:
        return True
    return any(
        certificate.serial_number in crl.serials and names.issued_by(certificate, crl.issuer)
        for crl in crls
    )


def _check(session: ssl.SSLObject | ssl.SSLSocket) -> None:
    context, peer = session.context, session.getpeercert(True)
    if peer and any(is_revoked(peer, crls(context)) for crls in _sources.get(context, ())):
        error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, "certificate revoked")
        error.library, error.reason = "SSL", "CERTIFICATE_VERIFY_FAILED"
        error.verify_code, error.verify_message = _REVOKED, "certificate revoked"
        raise error


@cache
def _checking(base: Any) -> Any:
    """Return a subclass of an `SSLObject` or `SSLSocket` class that checks for revocation."""

    def do_handshake(session: Any, *arguments: Any, **options: Any) -> None:
        base.do_handshake(session, *arguments, **options)
        _check(session)
        session.is_checked = True

    # If the caller never calls `do_handshake`, OpenSSL does the handshake implicitly at the first
    # read or write, which would skip the revocation check. So wrap the methods for reading and
    # writing too.
    names_of_io = [name for name in ("read", "write", "send") if hasattr(base, name)]
    members = {name: _after_handshake(getattr(base, name)) for name in names_of_io}
    return type(
        base.__name__, (base,), {**members, "do_handshake": do_handshake, "is_checked": False}
    )


def _after_handshake(method: Callable[..., Any]) -> Callable[..., Any]:
    def checked(session: Any, *arguments: Any, **options: Any) -> Any:
        if not session.is_checked:
            session.do_handshake()
        return method(session, *arguments, **options)

    return checked
