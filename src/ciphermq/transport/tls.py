"""TLS contexts for both sides: each presents a certificate, and CRLs are checked.

TLS 1.3 only, except for clients of CipherMQ 1.x, which may use 1.2.

Brokers issue no session tickets: a resumed session would skip the certificate check, and so a newer
CRL.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

from cryptography import x509

from ciphermq.crypto import fips
from ciphermq.crypto.keystore import formats
from ciphermq.crypto.pki import names, pem
from ciphermq.errors import CertificateError, IdentityError, PassphraseError

ALPN: Final = "cmq/2"
"""The protocol's name in TLS (RFC 7301)."""
TLS_1_3: Final = "TLSv1.3"
_TLS_1_2_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""Forward secrecy and AEAD, as always in TLS 1.3."""


_issuers: Final[WeakKeyDictionary[ssl.SSLContext, tuple[Path, Path]]] = WeakKeyDictionary()
"""The files with a server's CAs and with its own chain, by its context."""


def server_context(
    *,
    certificate: Path,
    key: Path,
    authority: Path,
    revocations: Path | None,
    passphrase: str | None = None,
    protocols: Iterable[str] = (ALPN,),
    tls_1_2: bool = False,
    anonymous: bool = False,
) -> ssl.SSLContext:
    """A server's context, which requires a client certificate of `authority`.

    `certificate` holds the chain, leaf first; all files are PEM. Without `revocations`, no
    certificate is refused as revoked. `tls_1_2` admits clients of CipherMQ 1.x with that version;
    `TcpListener` refuses it for others. `anonymous` admits clients without a certificate; any
    certificate sent must still be valid. Raises `IdentityError` and its kinds, naming the file.
    """
    context = _context(ssl.PROTOCOL_TLS_SERVER, authority, revocations, protocols)
    _load_own(context, certificate, key, passphrase)
    context.verify_mode = ssl.CERT_OPTIONAL if anonymous else ssl.CERT_REQUIRED
    context.num_tickets = 0
    _issuers[context] = (authority, certificate)
    if tls_1_2:
        _allow_1_2(context)
    return context


def client_context(
    *,
    certificate: Path | None,
    key: Path | None,
    authority: Path,
    revocations: Path | None,
    passphrase: str | None = None,
    protocols: Iterable[str] = (ALPN,),
    tls_1_2: bool = False,
) -> ssl.SSLContext:
    """A client's context, which checks the server's name, CA and revocation.

    Omit `certificate` and `key` together if the server needs none. `protocols`: the protocols to
    offer; none for the text protocol of 1.x.

    Raises as `server_context` does.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, authority, revocations, protocols)
    if certificate is not None and key is not None:
        _load_own(context, certificate, key, passphrase)
    if tls_1_2:
        _allow_1_2(context)
    return context


def check_issuer(context: ssl.SSLContext, certificate: bytes) -> None:
    """Raise `CertificateError` if a client's certificate (DER) has the wrong issuer.

    The issuer must be a CA of the server's `context`, or an issuer of the server's own certificate.

    If a server trusts a company's root, TLS accepts the certificates of every department's CA. One
    department could then give its client the name of another's.
    """
    files = _issuers.get(context)
    if files is None:
        return  # a context made by the application
    trusted = [one for path in files for one in _authorities(path)]
    names.check_issued_by(names.load(certificate), trusted)


def _authorities(path: Path) -> list[x509.Certificate]:
    found = pem.blocks("CERTIFICATE", path.read_bytes())
    return [each for each in map(names.load, found) if names.is_ca(each)]


def _allow_1_2(context: ssl.SSLContext) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_TLS_1_2_CIPHERS)
    # TLS 1.2 has its own option for tickets. Renegotiation could change the client's identity.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION


def _context(
    side: int, authority: Path, revocations: Path | None, protocols: Iterable[str]
) -> ssl.SSLContext:
    fips.check()
    context = ssl.SSLContext(side)
    # Python 3.11.2 sets this option, with which an attacker's cut looks like the peer's close.
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if offered := list(protocols):
        context.set_alpn_protocols(offered)
    # Without this, only root CAs could be trusted; a company's root has more clients than are meant
    # here.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    _trust(context, authority, "CA's certificate")
    if revocations is not None:
        trusted = context.cert_store_stats()["x509"]
        _trust(context, revocations, "CRL")
        # OpenSSL trusts every certificate in this file. CRLs are public and downloaded unprotected,
        # so an attacker who changed one could add a CA.
        if context.cert_store_stats()["x509"] != trusted:
            raise IdentityError(
                f"the CRL file {revocations} holds a certificate, which would make its "
                "owner a CA: the file may have only CRLs"
            )
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return context


def _trust(context: ssl.SSLContext, path: Path, what: str) -> None:
    try:
        context.load_verify_locations(cafile=path)
    except FileNotFoundError:
        raise IdentityError(f"the {what} {path} doesn't exist") from None
    except (OSError, ssl.SSLError) as error:
        why = formats.explain(path) or f": {error}"
        raise IdentityError(f"the {what} {path} can't be read{why}") from error


def _load_own(
    context: ssl.SSLContext, certificate: Path, key: Path, passphrase: str | None
) -> None:
    def password() -> str:
        # Called only for an encrypted key: without it OpenSSL would prompt on the terminal.
        if passphrase is None:
            raise PassphraseError(
                f"the private key {key} is encrypted, and no passphrase was given"
            )
        return passphrase

    for path in (certificate, key):
        if not path.is_file():
            raise IdentityError(f"{path} doesn't exist or isn't a file")
    try:
        context.load_cert_chain(certificate, key, password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            if formats.is_behind_another(certificate, key, passphrase):
                raise CertificateError(
                    f"{certificate} begins with another certificate than that of {key}: put its "
                    "own first, and those that lead to its CA after it"
                ) from error
            raise CertificateError(f"the private key {key} is not that of {certificate}") from error
        for path in (certificate, key):
            if why := formats.explain(path):
                raise IdentityError(f"{path} can't be used{why}") from error
        if error.reason in {"BAD_DECRYPT", "BAD_PASSWORD_READ"} or passphrase is not None:
            raise PassphraseError(f"the passphrase of the private key {key} is wrong") from error
        raise IdentityError(f"{certificate} with {key} can't be used: {error}") from error
    except OSError as error:
        raise IdentityError(f"{certificate} with {key} can't be read: {error}") from error
