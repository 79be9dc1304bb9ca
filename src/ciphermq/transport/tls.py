"""Creates the TLS contexts of servers and clients, with certificates on both sides and CRLs.

Only TLS 1.3 is allowed, except that clients of CipherMQ 1.x may use TLS 1.2.

Brokers issue no session tickets. A resumed session would skip the certificate check, so a client
could still connect after its certificate was revoked.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

from cryptography import x509

from ciphermq._common import textfile
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import is_file
from ciphermq.crypto import fips
from ciphermq.crypto.keystore import formats
from ciphermq.crypto.pki import names, pem
from ciphermq.errors import CertificateError, IdentityError, PassphraseError

ALPN: Final = "cmq/2"
"""The name by which TLS negotiates CipherMQ's protocol (ALPN, RFC 7301)."""
TLS_1_3: Final = "TLSv1.3"
_TLS_1_2_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""The ciphers for TLS 1.2. Like all ciphers of TLS 1.3, they have forward secrecy and AEAD."""


_issuers: Final[WeakKeyDictionary[ssl.SSLContext, tuple[Path, list[x509.Certificate]]]] = (
    WeakKeyDictionary()
)
"""For each server context, the file with its trusted CAs, and the CAs in the chain that it has
loaded. The chain's file may have been replaced since by one that the context has refused.
"""


@dataclass(frozen=True)
class OwnFiles:
    """Where to find the certificate and the key that a context presents, also after a renewal."""

    certificate: Callable[[], Path]
    """Returns the certificate's file. A read-only identity stores a renewal in another file."""
    key: Path
    password: str | None = field(repr=False)
    """The password that decrypts `key`."""

    @holds_secrets
    def load(self, context: ssl.SSLContext, certificate: Path) -> None:
        """Load `certificate` and the key into `context`, without ever asking for a password.

        Raises as `server_context` does, and may then leave `context` without a usable key.
        """
        _load_own(context, certificate, self.key, self.password)
        if context in _issuers:
            _issuers[context] = (_issuers[context][0], _own_authorities(certificate))


@holds_secrets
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
    """Return a server's context, which requires a client certificate from `authority`.

    All files are PEM, and `certificate` holds the server's chain, leaf first. Without the CRL file
    `revocations`, no certificate is refused as revoked.

    `tls_1_2` allows TLS 1.2 for clients of CipherMQ 1.x. `ConnectionAcceptor` still refuses that
    version for other clients. `anonymous` admits clients without a certificate, but a certificate
    that is sent must still be valid.

    Raises `IdentityError` or a subclass, whose message names the faulty file.
    """
    context = _context(ssl.PROTOCOL_TLS_SERVER, authority, revocations, protocols)
    _load_own(context, certificate, key, passphrase)
    context.verify_mode = ssl.CERT_OPTIONAL if anonymous else ssl.CERT_REQUIRED
    context.num_tickets = 0
    _issuers[context] = (authority, _own_authorities(certificate))
    if tls_1_2:
        _allow_1_2(context)
    return context


@holds_secrets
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
    """Return a client's context, which checks the server's name, CA and revocation.

    Pass None for both `certificate` and `key` if the server needs no client certificate.
    `protocols` are the ALPN names to offer, and must be empty for the text protocol of 1.x.

    Raises the same errors as `server_context`.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, authority, revocations, protocols)
    if certificate is not None and key is not None:
        _load_own(context, certificate, key, passphrase)
    if tls_1_2:
        _allow_1_2(context)
    return context


def check_issuer(context: ssl.SSLContext, certificate: bytes) -> None:
    """Raise `CertificateError` if a client's certificate (DER) has the wrong issuer.

    The certificate must be issued directly by a CA that the server's `context` trusts, or by a CA
    in the server's own chain. TLS alone is not enough: if a server trusts a company's root, TLS
    accepts certificates from every department's CA. One department could then give its client the
    name of another department's client.
    """
    if context not in _issuers:
        return  # the application made this context, so its files are unknown
    authority, own = _issuers[context]
    try:
        trusted = _authorities(authority)
    except OSError as error:
        raise CertificateError(f"the CA's file {authority} can't be read: {error}") from error
    names.check_issued_by(names.load(certificate), [*trusted, *own])


def _own_authorities(certificate: Path) -> list[x509.Certificate]:
    # OpenSSL has accepted the chain, so a server starts even if `cryptography` can't parse it.
    try:
        return _authorities(certificate)
    except IdentityError:
        return []
    except OSError as error:
        raise IdentityError(f"the certificate {certificate} can't be read: {error}") from error


def _authorities(path: Path) -> list[x509.Certificate]:
    found = pem.blocks("CERTIFICATE", textfile.read_pem(path))
    return [each for each in map(names.load, found) if names.is_ca(each)]


def _allow_1_2(context: ssl.SSLContext) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_TLS_1_2_CIPHERS)
    # TLS 1.2 needs a separate option to switch off session tickets. Renegotiation is switched off
    # because it could change the client's identity during a connection.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION


def _context(
    side: int, authority: Path, revocations: Path | None, protocols: Iterable[str]
) -> ssl.SSLContext:
    fips.check()
    context = ssl.SSLContext(side)
    # Turn off OP_IGNORE_UNEXPECTED_EOF, which OpenSSL's configuration file can set. With that
    # option, a connection that an attacker has cut would look as if the peer had closed it.
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if offered := list(protocols):
        context.set_alpn_protocols(offered)
    # Allow trusting an intermediate CA. Otherwise only a root could be trusted, and a company's
    # root certifies far more clients than should connect here.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    _trust(context, authority, "CA's certificate")
    if revocations is not None:
        trusted = context.cert_store_stats()["x509"]
        _trust(context, revocations, "CRL")
        # OpenSSL would trust any certificate that it finds in the CRL file. CRLs are public and
        # often downloaded without protection, so an attacker could add a CA to the file.
        if context.cert_store_stats()["x509"] != trusted:
            raise IdentityError(
                f"the CRL file {revocations} holds a certificate, which would make its "
                "owner a CA: the file may have only CRLs"
            )
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return context


def _trust(context: ssl.SSLContext, path: Path, what: str) -> None:
    try:
        textfile.check_pem_size(path)
        context.load_verify_locations(cafile=path)
    except FileNotFoundError:
        raise IdentityError(f"the {what} {path} doesn't exist") from None
    except (OSError, ssl.SSLError) as error:
        why = formats.explain(path) or f": {error}"
        raise IdentityError(f"the {what} {path} can't be read{why}") from error


def _check_own_file(path: Path) -> None:
    if not is_file(path):
        raise IdentityError(f"{path} doesn't exist or isn't a file")
    try:
        textfile.check_pem_size(path)
    except OSError as error:
        raise IdentityError(f"{path} can't be read: {error.strerror}") from error


def _load_own(
    context: ssl.SSLContext, certificate: Path, key: Path, passphrase: str | None
) -> None:
    def password() -> str:
        # OpenSSL calls this only for an encrypted key. Without the callback it would prompt on the
        # terminal.
        if passphrase is None:
            raise PassphraseError(
                f"the private key {key} is encrypted, and no passphrase was given"
            )
        return passphrase

    for path in (certificate, key):
        _check_own_file(path)
    try:
        context.load_cert_chain(certificate, key, password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            if formats.is_behind_another(certificate, key, passphrase):
                raise CertificateError(
                    f"{certificate} does not begin with the certificate of the key {key}: put that "
                    "certificate first, and those that lead to its CA after it"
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
