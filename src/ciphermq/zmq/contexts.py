"""Makes the TLS contexts for ZeroMQ: those of `transport.tls`, plus our ALPN protocol name.

If our own certificate is faulty, TLS reports that only on the *other* side, and with little detail.
So this module logs the faults that it can see, to the logger ``ciphermq.zmq``.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq.client.identity import files
from ciphermq.crypto.pki import dates, keyfile, names, pem
from ciphermq.errors import PassphraseError, UsageError
from ciphermq.transport import tls
from ciphermq.zmq.crl_reload import follow_crls
from ciphermq.zmq.protocol.blocks import ALPN

if TYPE_CHECKING:
    from ciphermq.client.identity.identity import Identity


PathLike = str | Path

_ENCRYPTED: Final = b"ENCRYPTED"

_log = get_logger("zmq")


def server_context(
    *,
    certificate: PathLike,
    key: PathLike,
    authority: PathLike,
    revocations: PathLike | None = None,
    passphrase: str | None = None,
    anonymous: bool = False,
    tls_1_2: bool = False,
) -> ssl.SSLContext:
    """Make the TLS context of a `TlsRouter`. All files are PEM.

    A warning is logged for a certificate or CRL that has expired or soon will, and for a
    certificate that is not a server's.

    Args:
        certificate: The server's certificate chain, leaf first.
        key: Its private key.
        authority: The certificate of the CA whose clients may connect.
        revocations: The CA's CRL. Without a CRL, revoked clients can connect. With an expired CRL,
            no client can. A newer CRL in the same file is loaded automatically.
        passphrase: The passphrase of an encrypted `key`. If the key has a file `key.pass` beside
            it, as an identity's key does, give the passphrase that protects that file.
        anonymous: Also admit clients without a certificate.
        tls_1_2: Allow TLS 1.2 besides TLS 1.3.

    Returns:
        A new context.

    Raises:
        IdentityError: A file is unusable, or the passphrase is wrong. The message names the file.
    """
    certificate, key = Path(certificate), Path(key)
    context = tls.server_context(
        certificate=certificate,
        key=key,
        authority=Path(authority),
        revocations=_path(revocations),
        passphrase=_password(key, passphrase),
        protocols=(ALPN,),
        anonymous=anonymous,
        tls_1_2=tls_1_2,
    )
    _warn_of_certificate(certificate, ExtendedKeyUsageOID.SERVER_AUTH, "server")
    _follow_crl(context, _path(revocations), Path(authority))
    return context


def client_context(
    *,
    identity: Identity | PathLike | None = None,
    authority: PathLike | None = None,
    certificate: PathLike | None = None,
    key: PathLike | None = None,
    revocations: PathLike | None = None,
    passphrase: str | None = None,
    tls_1_2: bool = False,
) -> ssl.SSLContext:
    """Make the TLS context of a `TlsDealer` or `TlsReq`, from an identity or from PEM files.

    The context verifies the server's CA and name. If it has a CRL, it also refuses a revoked
    server. A warning is logged for a certificate or CRL that has expired or soon will. Checking an
    identity's passphrase takes about half a second, so asyncio code should call this function in a
    thread.

    Args:
        identity: An `Identity`, its directory or its name. It brings its own certificate, key, CA
            and CRL.
        authority: The certificate of the server's CA, instead of `identity`.
        certificate: The client's certificate. It may be left out only if the server admits
            `anonymous` clients.
        key: Its private key.
        revocations: The CA's CRL. A newer CRL in the same file is loaded automatically.
        passphrase: Decrypts the key. For an identity, the default is `$CIPHERMQ_PASSPHRASE`.
        tls_1_2: Allow TLS 1.2 besides TLS 1.3.

    Returns:
        A new context.

    Raises:
        UsageError: There is neither `identity` nor `authority`, `identity` comes with files, or
            only one of `certificate` and `key` is given.
        IdentityError: A file is unusable, or the passphrase is wrong. The message names the file.
        TokenAway: The hardware token that decrypts the identity's key files is unavailable.
    """
    if identity is not None:
        if (authority, certificate, key, revocations) != (None, None, None, None):
            raise UsageError(
                "an identity has its own certificate, key, CA and CRL: give either `identity` or "
                "those files, not both"
            )
        return _of_identity(identity, passphrase, tls_1_2=tls_1_2)
    if authority is None:
        raise UsageError("the client has no CA to trust: give an identity or an authority")
    if (certificate is None) is not (key is None):
        raise UsageError("give a certificate and its key together, or neither")
    context = tls.client_context(
        certificate=_path(certificate),
        key=_path(key),
        authority=Path(authority),
        revocations=_path(revocations),
        passphrase=None if key is None else _password(Path(key), passphrase),
        protocols=(ALPN,),
        tls_1_2=tls_1_2,
    )
    if certificate is not None:
        _warn_of_certificate(Path(certificate), ExtendedKeyUsageOID.CLIENT_AUTH, "client")
    _follow_crl(context, _path(revocations), Path(authority))
    return context


def _of_identity(
    identity: Identity | PathLike, passphrase: str | None, *, tls_1_2: bool
) -> ssl.SSLContext:
    # These are imported here, because a program that uses its own PEM files doesn't need the
    # message queue's client.
    from ciphermq.client.environment import load_identity
    from ciphermq.client.identity.directory import POSTDATED_CRL
    from ciphermq.client.identity.identity import Identity

    if not isinstance(identity, Identity):
        identity = load_identity(identity, passphrase)
    elif passphrase is not None:
        raise UsageError("this identity is open already: it needs no passphrase")
    context = identity.ssl_context(protocols=(ALPN,), tls_1_2=tls_1_2)
    for sentence in identity.warnings(clock.now_ms()):
        _log.warning(sentence, directory=str(identity.path))
    crls, authority = identity.path / files.CRL, identity.path / files.CA_CERTIFICATES
    follow_crls(context, crls, authority, identity.state / POSTDATED_CRL)
    return context


def _path(path: PathLike | None) -> Path | None:
    return None if path is None else Path(path)


def _password(key: Path, passphrase: str | None) -> str | None:
    """Return the password that decrypts the PEM file `key`.

    An identity's key is encrypted with a random password. A file beside the key holds that
    password, encrypted with the user's passphrase (see `pki.keyfile`).
    """
    wrapped = key.parent / files.WRAPPED
    try:
        encrypted = _ENCRYPTED in key.read_bytes()
    except OSError:
        # the error is reported later, when the key is loaded
        return passphrase
    if not encrypted:
        return None
    if (key.parent / files.HSM_WRAPPED).exists():
        raise PassphraseError(
            f"the private key {key} is opened by a hardware token: use "
            f"client_context(identity={str(key.parent)!r}) instead"
        )
    if passphrase is None or not wrapped.exists():
        return passphrase
    password = keyfile.read_password(wrapped, passphrase, files.PURPOSE)
    return None if password is None else password.decode()


# --- warnings -----------------------------------------------------------------------------------


def _warn_of_certificate(path: Path, usage: x509.ObjectIdentifier, whose: str) -> None:
    # OpenSSL has accepted the certificate, so don't fail if `cryptography` can't parse it.
    with suppress(*names.UNREADABLE):
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        _warn(dates.certificate_warning(certificate, f"the certificate in {path}", clock.now_ms()))
        with suppress(x509.ExtensionNotFound):
            usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
            if usage not in usages:
                _warn(
                    f"the certificate in {path} is not for a {whose} (its extended key usage), so "
                    "the other side will refuse it"
                )


def _follow_crl(context: ssl.SSLContext, path: Path | None, authority: Path) -> None:
    """Warn if the CRL in `path` expires soon, and make `context` load newer CRLs from that file."""
    if path is None:
        return
    with suppress(*names.UNREADABLE):
        for der in pem.blocks("X509 CRL", path.read_bytes()):
            crl = x509.load_der_x509_crl(der)
            if (end := crl.next_update_utc) is not None:
                what, end_ms = f"the CRL in {path}", dates.to_ms(end)
                notice_ms = dates.crl_notice_ms(dates.to_ms(crl.last_update_utc), end_ms)
                said = dates.ending(what, end_ms, notice_ms, clock.now_ms())
                _warn(said and f"{said}: with an expired one no client can connect")
    follow_crls(context, path, authority)


def _warn(sentence: str | None) -> None:
    if sentence is not None:
        _log.warning(sentence)
