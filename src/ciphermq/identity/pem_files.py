"""Imports certificates from external CAs (a company's own, Vault, step-ca) as PEM files.

An answer of ``ciphermq ca sign`` contains everything that an identity needs. Other CAs provide it
in parts: a certificate with its chain, the CA's own certificate if that is not in the chain, its
CRL, and the broker's address. Parts that an identity already has may be left out.

The identity trusts the CA that issued the certificate, not the root CA above it. Trusting the root
would admit the clients of every department of the company.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq._common import disk, system, textfile, volumes
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists
from ciphermq.crypto import fips
from ciphermq.crypto.pki import keyfile, names, pem
from ciphermq.errors import CertificateError, IdentityError, UsageError
from ciphermq.identity import enrol
from ciphermq.identity import files as layout
from ciphermq.identity.bundle import Bundle
from ciphermq.identity.files import IdentitySettings
from ciphermq.identity.sealing_keys import SealingKeys

_MARK = b"-----BEGIN CERTIFICATE-----"


def is_pem(text: bytes) -> bool:
    """Return whether `text` contains a PEM certificate, and so can be passed to `bundle_of`."""
    return _MARK in text


def bundle_of(
    text: bytes, *, authority: bytes = b"", lists: bytes = b"", url: str = "", server_name: str = ""
) -> Bundle:
    """Convert an external CA's files to a `Bundle`, for `enrol.install_certificate`.

    `text` holds the client's certificate, followed by its chain. `authority` holds the CA's
    certificates, and `lists` the CRLs in PEM or DER. Raises `CertificateError` if the certificate
    is not a client's, or its issuer's certificate is missing.
    """
    own, *above = _certificates(text)
    name = names.client_id_of(own)
    trusted = _certificates(authority) if authority else above
    found = [one for one in [*trusted, *above] if _issued(own, one)]
    if not found:
        raise CertificateError(
            f"the certificate of {name!r} was issued by {own.issuer.rfc4514_string()!r}, and "
            "that CA's own certificate is missing: give it with --authority"
        )
    issuer = found[0]
    if issuer not in trusted and not any(_issued(issuer, one) for one in trusted):
        raise CertificateError(
            f"{issuer.subject.rfc4514_string()!r}, which issued the certificate of {name!r}, is "
            "not certified by the CA that was given"
        )
    if lists and b"-----BEGIN" not in lists:
        lists = pem.block("X509 CRL", lists)
    files = {
        layout.SETTINGS: IdentitySettings(name, url, server_name).to_toml(),
        layout.CERTIFICATE: own.public_bytes(Encoding.PEM),
        layout.CA_CERTIFICATES: issuer.public_bytes(Encoding.PEM),
        layout.CRL: lists,
    }
    return Bundle("certificate", name, files)


@holds_secrets
def make_identity(
    path: Path,
    answered: Bundle,
    key: Path,
    passphrase: str | None,
    now_ms: int,
    *,
    dedicated: bool = False,
) -> None:
    """Create an identity in `path` from a certificate and a private `key` that were made elsewhere.

    `passphrase` decrypts that key, and becomes the identity's passphrase.

    If the identity exists already, its key is replaced. That is allowed only with `dedicated` or
    the setting `dedicated_issuer`, which are for CAs that make a new key at each renewal.
    """
    private = keyfile.read_key(key, passphrase.encode() if passphrase else None)
    certificate = x509.load_pem_x509_certificate(answered.files[layout.CERTIFICATE])
    if private.public_key() != certificate.public_key():
        raise CertificateError(f"{key} is not the key of the certificate of {answered.name!r}")
    if exists(path / layout.SETTINGS):
        _replace_key(path, answered, private, passphrase, now_ms, dedicated=dedicated)
        return
    with volumes.filling(path, last=[layout.SETTINGS]) as directory:
        secret = None
        if passphrase is not None:
            secret = keyfile.new_password()
            keyfile.write_password(directory / layout.WRAPPED, secret, passphrase, layout.PURPOSE)
        keyfile.write_key(directory / layout.KEY, private, secret)
        suite = fips.default_suite()
        SealingKeys.create(directory / layout.SEALING, suite, secret)
        IdentitySettings(answered.name, "", suite=suite.name).write(directory)
        disk.write_file(
            directory / layout.CERTIFICATE, answered.files[layout.CERTIFICATE], mode=disk.PUBLIC
        )
        enrol.install_certificate(answered, directory, now_ms, dedicated=dedicated)


def _replace_key(
    path: Path,
    answered: Bundle,
    key: ec.EllipticCurvePrivateKey,
    passphrase: str | None,
    now_ms: int,
    *,
    dedicated: bool,
) -> None:
    settings = IdentitySettings.read(path)
    if not (dedicated or settings.dedicated_issuer):
        raise UsageError(
            f"{path} exists, and its senders know it by its key. Renew it for that key, and import "
            "the certificate without --key; or see --dedicated-issuer"
        )
    if settings.token is not None:
        raise UsageError(f"{path} has a token, so its key can't come from a file")
    secret = keyfile.read_password(path / layout.WRAPPED, passphrase, layout.PURPOSE)
    # Write the files as if this identity had requested the new key. `install_certificate` then does
    # all its checks before it replaces anything.
    request = enrol.certificate_request(settings.name, key, None)
    try:
        keyfile.write_key(path / layout.NEXT_KEY, key, secret, replace=True)
        disk.write_file(path / layout.REQUEST, request, mode=disk.PUBLIC, replace=True)
        enrol.install_certificate(answered, path, now_ms, dedicated=True)
    finally:
        for name in (layout.NEXT_KEY, layout.REQUEST):
            system.unlink(path / name, missing_ok=True)


def check_complete(answered: Bundle, path: Path, *, dedicated: bool = False) -> None:
    """Raise `IdentityError` if the identity in `path` would lack a CRL or the broker's URL."""
    has_crl = exists(path / layout.CRL)
    if not answered.files[layout.CRL] and not has_crl and not dedicated:
        raise IdentityError(
            "the CA's CRL is needed once, with --revocations: without one no "
            "certificate can be checked. Later ones come from the broker. If the CA has "
            "none, see --dedicated-issuer"
        )
    offered = IdentitySettings.parse(answered.files[layout.SETTINGS], "the command")
    if not offered.url and not (exists(path / layout.SETTINGS) and IdentitySettings.read(path).url):
        raise IdentityError("the broker's URL is missing: use --url cmq://HOST:PORT")


def read(path: Path | None) -> bytes:
    """Return a file's bytes; empty when `path` is None."""
    if path is None:
        return b""
    try:
        return textfile.read_pem(path)
    except OSError as error:
        raise IdentityError(f"{path} can't be read: {error.strerror}") from error


def _certificates(text: bytes) -> Sequence[x509.Certificate]:
    found = [names.load(der) for der in pem.blocks("CERTIFICATE", text)]
    if not found:
        raise CertificateError("there is no certificate (PEM) in the file")
    return found


def _issued(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        names.check_issued_by(certificate, [authority])
    except CertificateError:
        return False
    return True
