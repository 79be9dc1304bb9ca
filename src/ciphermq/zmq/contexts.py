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

from ciphermq._common import clock, textfile
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.pki import dates, keyfile, names, pem
from ciphermq.errors import PassphraseError, UsageError
from ciphermq.identity import files
from ciphermq.transport import tls
from ciphermq.zmq.certificate_reload import ContextCertificate, Role
from ciphermq.zmq.crl_reload import CrlFiles
from ciphermq.zmq.protocol.blocks import ALPN
from ciphermq.zmq.reloading import follow_files

if TYPE_CHECKING:
    from ciphermq.identity.identity import Identity


PathLike = str | Path

_ENCRYPTED: Final = b"ENCRYPTED"

_log = get_logger("zmq")


@holds_secrets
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

    The context loads a renewed certificate and its key from the same files, for new sessions. If
    the new files are unusable, the old ones stay in use. A warning is logged for such files, for a
    certificate or CRL that has expired or soon will, and for a certificate that is not a server's.

    Args:
        certificate: The server's certificate chain, leaf first.
        key: Its private key.
        authority: The certificate of the CA whose clients may connect.
        revocations: The CA's CRL. Without a CRL, revoked clients can connect. With an expired CRL,
            no client can. A newer CRL in the same file is loaded automatically, and ends the
            sessions of the clients that it revokes.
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
    password = _password(key, passphrase)
    own = _own(certificate, key, password or passphrase, Path(authority), "server")
    context = tls.server_context(
        certificate=certificate,
        key=key,
        authority=Path(authority),
        revocations=_path(revocations),
        passphrase=password,
        protocols=(ALPN,),
        anonymous=anonymous,
        tls_1_2=tls_1_2,
    )
    _follow(context, own, _path(revocations), Path(authority))
    return context


@holds_secrets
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
    server. The context loads a renewed certificate as `server_context` describes. A warning is
    logged for a certificate or CRL that has expired or soon will. Checking an identity's passphrase
    takes about half a second, so asyncio code should call this function in a thread.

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
    password = None
    own = None
    if certificate is not None and key is not None:
        password = _password(Path(key), passphrase)
        own = _own(Path(certificate), Path(key), password or passphrase, Path(authority), "client")
    context = tls.client_context(
        certificate=_path(certificate),
        key=_path(key),
        authority=Path(authority),
        revocations=_path(revocations),
        passphrase=password,
        protocols=(ALPN,),
        tls_1_2=tls_1_2,
    )
    _follow(context, own, _path(revocations), Path(authority))
    return context


def _of_identity(
    identity: Identity | PathLike, passphrase: str | None, *, tls_1_2: bool
) -> ssl.SSLContext:
    # These are imported here, because a program that uses its own PEM files doesn't need the
    # message queue's client.
    from ciphermq.client.environment import load_identity
    from ciphermq.identity import variable
    from ciphermq.identity.directory import POSTDATED_CRL
    from ciphermq.identity.identity import Identity

    if not isinstance(identity, Identity):
        identity = load_identity(identity, passphrase)
    elif passphrase is not None:
        raise UsageError("this identity is open already: it needs no passphrase")
    variable.refuse_without_renewal(identity.path, "a ZeroMQ context")
    authority = identity.path / files.CA_CERTIFICATES
    own = ContextCertificate(identity.tls_files(), authority, "client")
    context = identity.ssl_context(protocols=(ALPN,), tls_1_2=tls_1_2)
    for sentence in identity.warnings(clock.now_ms()):
        _log.warning(sentence, directory=str(identity.path))
    own.warn_of_expiry(is_logged=True)
    # Another program with the same read-only identity stores the CRLs that it has fetched from a
    # broker in the state directory.
    stored = [identity.state / POSTDATED_CRL]
    if identity.directory.mounted:
        stored.append(identity.state / files.CRL)
    follow_files(context, own, CrlFiles(identity.path / files.CRL, authority, stored))
    return context


def _own(
    certificate: Path, key: Path, password: str | None, authority: Path, role: Role
) -> ContextCertificate:
    # The paths are made absolute, because the program may change its working directory later.
    absolute = certificate.absolute()
    return ContextCertificate(
        tls.OwnFiles(lambda: absolute, key.absolute(), password), authority, role
    )


def _follow(
    context: ssl.SSLContext, own: ContextCertificate | None, crl: Path | None, authority: Path
) -> None:
    """Warn of the faults in the files that `context` has loaded, and make it load newer files."""
    if own is not None:
        own.warn_of_role()
    if crl is not None:
        _warn_of_crl(crl)
    follow_files(context, own, None if crl is None else CrlFiles(crl.absolute(), authority))


def _path(path: PathLike | None) -> Path | None:
    return None if path is None else Path(path)


def _password(key: Path, passphrase: str | None) -> str | None:
    """Return the password that decrypts the PEM file `key`.

    An identity's key is encrypted with a random password. A file beside the key holds that
    password, encrypted with the user's passphrase (see `pki.keyfile`).
    """
    wrapped = key.parent / files.WRAPPED
    try:
        encrypted = _ENCRYPTED in textfile.read_pem(key)
    except OSError:
        # the error is reported later, when the key is loaded
        return passphrase
    if not encrypted:
        return None
    if exists(key.parent / files.HSM_WRAPPED):
        raise PassphraseError(
            f"the private key {key} is opened by a hardware token: use "
            f"client_context(identity={str(key.parent)!r}) instead"
        )
    if passphrase is None or not exists(wrapped):
        return passphrase
    password = keyfile.read_password(wrapped, passphrase, files.PURPOSE)
    return None if password is None else password.decode()


def _warn_of_crl(path: Path) -> None:
    # OpenSSL has accepted the file, so don't fail if `cryptography` can't parse it.
    with suppress(*names.UNREADABLE):
        for der in pem.blocks("X509 CRL", textfile.read_pem(path)):
            crl = x509.load_der_x509_crl(der)
            if (end := crl.next_update_utc) is not None:
                what, end_ms = f"the CRL in {path}", dates.to_ms(end)
                notice_ms = dates.crl_notice_ms(dates.to_ms(crl.last_update_utc), end_ms)
                if said := dates.ending(what, end_ms, notice_ms, clock.now_ms()):
                    _log.warning(f"{said}: with an expired one no client can connect")
