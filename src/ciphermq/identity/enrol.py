"""Creates, moves and renews identities, either on the CA's machine or through a signing request.

Private keys leave the machine that made them only in an export. Neither a request nor the
CA's answer holds a secret.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from ciphermq._common import disk, system, textfile, volumes
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists
from ciphermq.crypto import fips
from ciphermq.crypto.keystore.passphrase import STRONG, Cost
from ciphermq.crypto.pki import certificate_file, dates, keyfile, names, pem
from ciphermq.crypto.pki.authority import (
    Authority,
    CaDirectory,
    key_digest,
    load_companion,
    load_request,
)
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import (
    AuthorityError,
    CertificateError,
    IdentityError,
    RevocationListStale,
    SenderMayNotSign,
    UntrustedSender,
    UsageError,
)
from ciphermq.identity import bundle, files
from ciphermq.identity.bundle import Bundle
from ciphermq.identity.directory import IdentityDirectory, import_crl, store_crl
from ciphermq.identity.files import IdentitySettings, RotationSettings
from ciphermq.identity.identity import read_secret
from ciphermq.identity.scheduled_keys import ScheduledKeys
from ciphermq.identity.sealing_keys import SealingKeys
from ciphermq.protocol.suites import Suite

if TYPE_CHECKING:
    from ciphermq.crypto.keystore.pkcs11.pin import Pin
    from ciphermq.identity.tokens import TokenPlan

KEY_CURVE: Final = ec.SECP256R1()
"""The curve of clients' and servers' certificate keys. Every batch is signed and verified, and
P-384 takes eight times as long. The CA signs rarely, so it uses P-384.
"""


@holds_secrets
def create(
    path: Path,
    *,
    name: str,
    url: str,
    authority: Authority,
    now_ms: int,
    server_name: str = "",
    passphrase: str | None = None,
    suite: Suite | None = None,
    lifetime: int | None = None,
    replace: bool = False,
    cost: Cost = STRONG,
    plan: TokenPlan | None = None,
    rotation: RotationSettings | None = None,
) -> x509.Certificate:
    """Make the identity `name` in the new directory `path`, certified by `authority`.

    The certificate lasts `lifetime` seconds, or the CA's default. The keys are encrypted if there
    is a `passphrase`, and `plan` says which keys to keep on a hardware token. Raises
    `FileExistsError` if `path` exists, and `AuthorityError` as `Authority.issue_client` does.
    """
    suite = suite or fips.default_suite()
    settings = IdentitySettings(names.check_issuable(name), url, server_name, suite.name)
    with _undone_on_failure(plan), volumes.filling(path, last=[files.SETTINGS]) as directory:
        made = _write_keys(directory, settings, passphrase, cost, plan)
        certificate = authority.issue_client(
            name, made.key.public_key(), now_ms=now_ms, lifetime=lifetime, replace=replace
        )
        second = None
        if made.tls_key is not None:
            second = authority.issue_client(
                name,
                made.tls_key.public_key(),
                now_ms=now_ms,
                lifetime=lifetime,
                replace=replace,
                only_connects=True,
            )
        parts = _public_parts(
            authority, certificate, _with_schedule(made.settings, rotation), second
        )
        for part, data in parts.items():
            disk.write_file(directory / part, data, mode=disk.PUBLIC, replace=True)
    return certificate


@holds_secrets
def request(
    path: Path,
    *,
    name: str,
    passphrase: str | None = None,
    suite: Suite | None = None,
    cost: Cost = STRONG,
    plan: TokenPlan | None = None,
) -> bytes:
    """Make the identity `name` in the new directory `path`, without its certificate.

    Returns the request (PEM) for the CA to sign. If `plan` puts the certificate's key on a hardware
    token, which TLS can't use, the text also has a second request, for a TLS-only certificate.
    Raises `FileExistsError` if `path` exists.
    """
    suite = suite or fips.default_suite()
    settings = IdentitySettings(names.check_issuable(name), "", "", suite.name)
    with _undone_on_failure(plan), volumes.filling(path, last=[files.SETTINGS]) as directory:
        made = _write_keys(directory, settings, passphrase, cost, plan)
        text = certificate_request(name, made.key, made.tls_key)
        disk.write_file(directory / files.REQUEST, text, mode=disk.PUBLIC)
    return text


@holds_secrets
def request_again(path: Path, passphrase: str | None, pin: Pin | None = None) -> bytes:
    """Return a request to renew the certificate of the identity in `path`, for the same key."""
    settings = IdentitySettings.read(path)
    token = None
    if settings.token is not None:
        from ciphermq.identity import tokens

        token = tokens.open_token(path, settings.token, pin)
    secret = read_secret(path, passphrase, token)
    key: ec.EllipticCurvePrivateKey
    tls_key = None
    if token is not None and settings.token is not None and settings.token.signing_id is not None:
        from ciphermq.crypto.keystore.pkcs11.signer import TokenSigningKey

        key = TokenSigningKey.find(token, settings.token.signing_id)
        tls_key = keyfile.read_key(path / files.TLS_KEY, secret)
    else:
        key = keyfile.read_key(path / files.KEY, secret)
    text = certificate_request(settings.name, key, tls_key)
    disk.write_file(path / files.REQUEST, text, mode=disk.PUBLIC, replace=True)
    # An earlier request for a new key may have left this file. That request is now replaced.
    system.unlink(path / files.NEXT_KEY, missing_ok=True)
    return text


@holds_secrets
def request_with_new_key(path: Path, passphrase: str | None) -> bytes:
    """Return a certificate request for a new key of the identity in `path`.

    The identity uses its current key until `install_certificate` installs the CA's answer. Raises
    as `renew_with_new_key` does.
    """
    settings = IdentitySettings.read(path)
    secret = _secret_for_new_key(path, settings, passphrase)
    key = keyfile.new_key(KEY_CURVE)
    text = certificate_request(settings.name, key, None)
    # If there is no certificate yet, nothing uses the current key, so we can overwrite it.
    used = exists(path / files.CERTIFICATE)
    if used:
        _rotate_sealing_key(path, settings, secret)
    keyfile.write_key(path / (files.NEXT_KEY if used else files.KEY), key, secret, replace=True)
    disk.write_file(path / files.REQUEST, text, mode=disk.PUBLIC, replace=True)
    return text


def answer(
    authority: CaDirectory,
    certificate: x509.Certificate,
    url: str,
    server_name: str = "",
    second: x509.Certificate | None = None,
    rotation: RotationSettings | None = None,
) -> bytes:
    """Return the CA's answer to a request or a renewal: the identity's public files in one bundle.

    `second` is the separate certificate for TLS, if the identity has one. `rotation` is the key
    rotation schedule that a new identity adopts with its first certificate.
    """
    name = names.client_id_of(certificate)
    settings = IdentitySettings(name, url, server_name, rotation=rotation)
    parts = _public_parts(authority, certificate, settings, second)
    return bundle.pack("certificate", name, parts)


def renew(path: Path, *, authority: Authority, now_ms: int) -> RenewedCertificates:
    """Renew the certificate of the identity in `path`, and its TLS-only certificate if any."""
    name = IdentitySettings.read(path).name
    certificate = authority.issue_client(name, _own_public_key(path), now_ms=now_ms)
    second = None
    if exists(path / files.TLS_CERTIFICATE):
        key = _checked_ec_key(
            files.read_certificate(path, files.TLS_CERTIFICATE).public_key(), name
        )
        second = authority.issue_client(name, key, now_ms=now_ms, only_connects=True)
    _write_public(path, authority, certificate, second)
    return RenewedCertificates(certificate, second)


def renew_elsewhere(name: str, *, authority: Authority, now_ms: int) -> RenewedCertificates:
    """Renew the certificate of the client `name`, whose keys are on another machine.

    If the client has a valid TLS-only certificate, that is renewed too.

    Raises `AuthorityError` when the CA never certified that name.
    """
    known = [item for item in authority.issued_to(name) if not item.only_connects]
    if not known:
        raise AuthorityError(
            f"the CA never certified {name!r}: make it with `ciphermq identity add`, or on "
            "its own machine with `ciphermq identity request`"
        )
    key = _checked_ec_key(known[-1].certificate.public_key(), name)
    certificate = authority.issue_client(name, key, now_ms=now_ms)
    known_second = authority.newest(name, only_connects=True)
    second = None
    if known_second is not None:
        tls_key = _checked_ec_key(known_second.certificate.public_key(), name)
        second = authority.issue_client(name, tls_key, now_ms=now_ms, only_connects=True)
    return RenewedCertificates(certificate, second)


@holds_secrets
def renew_with_new_key(
    path: Path, *, authority: Authority, now_ms: int, passphrase: str | None
) -> RenewedCertificates:
    """Give the identity in `path` a new certificate with a new key, and a new decryption key.

    The new keys are encrypted with the same passphrase.

    Other clients remember the old certificate key, and each must run ``ciphermq keys trust`` to
    accept the new one. Raises `UsageError` if the old key is on a hardware token, or if a token
    decrypts its file.
    """
    settings = IdentitySettings.read(path)
    name = settings.name
    secret = _secret_for_new_key(path, settings, passphrase)
    key = keyfile.new_key(KEY_CURVE)
    # Replace the decryption key first, because that step fails if those keys were moved to the
    # state directory of a read-only identity. Failing later would be worse: once the CA has
    # certified a new key, it no longer renews the key in use.
    _rotate_sealing_key(path, settings, secret)
    certificate = authority.issue_client(name, key.public_key(), now_ms=now_ms, replace=True)
    disk.remove_temporaries(path, files.KEY)
    # After a crash between these two writes, the key doesn't match the certificate. Loading the
    # identity reports that, and running the same command again repairs it.
    keyfile.write_key(path / files.KEY, key, secret, replace=True)
    _write_public(path, authority, certificate)
    return RenewedCertificates(certificate)


def _rotate_sealing_key(path: Path, settings: IdentitySettings, secret: bytes | None) -> None:
    """Make a new decryption key, because a thief of the certificate's key may have the current one.

    An identity with a hardware token keeps its key, because a key on a token can't be copied.
    """
    suite = Suite.P256 if fips.active() else Suite[settings.suite]
    if settings.rotation is not None:
        ScheduledKeys(IdentityDirectory(path), secret, settings.rotation).rotate(suite)
    elif settings.token is None:
        SealingKeys(path / files.SEALING, secret).rotate(suite)


def _secret_for_new_key(
    path: Path, settings: IdentitySettings, passphrase: str | None
) -> bytes | None:
    """Return the password that encrypts the identity's key files, or None if there is none.

    Raises `UsageError` if a token holds the certificate's key or decrypts its file.
    """
    if settings.signs_on_token or exists(path / files.HSM_WRAPPED):
        raise UsageError(
            f"the certificate's key of {settings.name!r} is on a token: for another key, make the "
            "identity again, and certify it with --replace"
        )
    return keyfile.read_password(path / files.WRAPPED, passphrase, files.PURPOSE)


@holds_secrets
def export(path: Path, passphrase: str | None = None, cost: Cost = STRONG) -> bytes:
    """Return the identity in `path` as one file's text, encrypted if there is a `passphrase`.

    Keys that are already encrypted stay encrypted with the identity's own passphrase.
    """
    name = names.client_id_of(files.read_certificate(path))
    return bundle.pack("identity", name, bundle.collect(path), passphrase, cost)


@holds_secrets
def import_identity(exported: Bundle, path: Path, now_ms: int) -> None:
    """Unpack an exported identity into the new directory `path`, after checking it.

    Raises `FileExistsError`, and `IdentityError` or `CertificateError` when its parts don't fit.
    """
    with volumes.filling(path, last=[files.SETTINGS]) as directory:
        disk.keep_out_of_git(directory)
        for part, data in exported.files.items():
            target = directory / part
            disk.make_private_directory(target.parent)
            mode = disk.PUBLIC if part in bundle.PUBLIC_PARTS else disk.PRIVATE
            disk.write_file(target, data, mode=mode)
        settings = IdentitySettings.read(directory)
        if settings.name != exported.name:
            raise IdentityError("the settings in the file belong to another identity")
        certificate = files.read_certificate(directory)
        _check_certificate(certificate, settings, files.read_ca_certificates(directory), now_ms)


def install_certificate(
    answered: Bundle, path: Path, now_ms: int, *, dedicated: bool = False
) -> x509.Certificate:
    """Install a CA's answer into the identity in `path`, which made the request.

    With `dedicated`, also turn on the identity's setting `dedicated_issuer`, which says that its CA
    issues certificates only for this message queue.

    Raises `CertificateError` if the answer is for another name or key, or comes from another CA
    than the identity already trusts. An answer must not be able to change the trusted CA.
    """
    settings = before = IdentitySettings.read(path)
    if dedicated:
        settings = msgspec.structs.replace(settings, dedicated_issuer=True)
    if answered.name != settings.name:
        raise CertificateError(f"the answer is for {answered.name!r}, not for {settings.name!r}")
    with disk.locked(path / files.LOCK):
        authority_pem = answered.files[files.CA_CERTIFICATES]
        known = path / files.CA_CERTIFICATES
        first = not exists(known)
        authorities = (
            pem.blocks("CERTIFICATE", authority_pem) if first else files.read_ca_certificates(path)
        )
        certificate = _load(answered.files[files.CERTIFICATE])
        verifier = _check_certificate(certificate, settings, authorities, now_ms)
        new_key = certificate.public_key() != _own_public_key(path)
        if new_key and not _is_for_requested_key(path, certificate):
            raise CertificateError(
                f"the answer is for another key than the one in {path}: make a new request with "
                "`ciphermq identity request` and have that one signed"
            )
        second = _checked_companion(answered, path, settings, authorities)
        if first:
            disk.write_file(known, authority_pem, mode=disk.PUBLIC)
        for der in pem.blocks("X509 CRL", answered.files[files.CRL]):
            import_crl(path, verifier.use_crl(der), now_ms)
        if not settings.url:
            offered = IdentitySettings.parse(answered.files[files.SETTINGS], "the answer")
            settings = msgspec.structs.replace(
                _with_schedule(settings, offered.rotation),
                url=offered.url,
                server_name=offered.server_name,
            )
        if settings != before:
            settings.write(path)
        if settings.dedicated_issuer and not exists(path / files.CRL):
            disk.write_file(path / files.CRL, b"", mode=disk.PUBLIC)  # every export has this file
        # After a crash between replacing the key and writing the certificate, the two don't match.
        # Loading the identity reports that, and importing the same file again repairs it.
        if new_key:
            disk.remove_temporaries(path, files.KEY)
            with suppress(FileNotFoundError):
                system.replace(path / files.NEXT_KEY, path / files.KEY)
        _write_certificate(path, certificate, second)
    return certificate


def _with_schedule(
    settings: IdentitySettings, rotation: RotationSettings | None
) -> IdentitySettings:
    """Return `settings` with the key rotation schedule `rotation` added.

    They are returned unchanged if they already have a schedule, or if the identity's decryption
    keys are on a hardware token.
    """
    if settings.rotation is not None or settings.custody == files.PKCS11:
        return settings
    return msgspec.structs.replace(settings, rotation=rotation)


def _is_for_requested_key(path: Path, certificate: x509.Certificate) -> bool:
    """Return whether `certificate` is for the key of the last request."""
    try:
        asked = load_request(textfile.read_pem(path / files.REQUEST))
    except (OSError, *names.UNREADABLE):
        return False
    return certificate.public_key() == asked.public_key()


def install_crl(path: Path, crl: RevocationList) -> None:
    """Install the CA's new CRL in the identity in `path`, which need not be open."""
    with disk.locked(path / files.LOCK):
        store_crl(path, crl)


def fingerprint_of(certificate: x509.Certificate) -> bytes:
    """Return a certificate's SHA-256 fingerprint, which two people can compare."""
    return certificate.fingerprint(hashes.SHA256())


def _undone_on_failure(plan: TokenPlan | None) -> AbstractContextManager[None]:
    return plan.undone_on_failure() if plan is not None else nullcontext()


class RenewedCertificates(NamedTuple):
    """A client's new certificate, and its separate certificate for TLS if it has one."""

    certificate: x509.Certificate
    second: x509.Certificate | None = None


class _Made(NamedTuple):
    """The settings and keys of a newly created identity."""

    settings: IdentitySettings
    key: ec.EllipticCurvePrivateKey
    """The certificate's private key."""
    tls_key: ec.EllipticCurvePrivateKey | None
    """The key of the separate certificate for TLS. It is None unless `key` is on a hardware token,
    which TLS can't use.
    """


def _write_keys(
    directory: Path,
    settings: IdentitySettings,
    passphrase: str | None,
    cost: Cost,
    plan: TokenPlan | None,
) -> _Made:
    disk.keep_out_of_git(directory)
    secret = None
    if passphrase is not None:
        secret = keyfile.new_password()
        keyfile.write_password(directory / files.WRAPPED, secret, passphrase, files.PURPOSE, cost)
    key: ec.EllipticCurvePrivateKey
    tls_key = None
    if plan is not None and plan.signing:
        key, tls_key = plan.find_signing_key(), keyfile.new_key(KEY_CURVE)
        keyfile.write_key(directory / files.TLS_KEY, tls_key, secret)
    else:
        key = keyfile.new_key(KEY_CURVE)
        keyfile.write_key(directory / files.KEY, key, secret)
    if plan is not None:
        settings = plan.applied_to(settings, key)
    if plan is not None and plan.sealing:
        SealingKeys.create_on_token(directory / files.SEALING, plan.find_sealing_key())
    else:
        SealingKeys.create(directory / files.SEALING, Suite[settings.suite], secret)
    settings.write(directory)
    return _Made(settings, key, tls_key)


def _own_public_key(path: Path) -> ec.EllipticCurvePublicKey:
    """Return the public key of the identity's certificate or request. This needs no passphrase."""
    try:
        if exists(path / files.CERTIFICATE):
            key = files.read_certificate(path).public_key()
        else:
            key = load_request(textfile.read_pem(path / files.REQUEST)).public_key()
    except (OSError, *names.UNREADABLE) as error:
        raise IdentityError(f"the public key of {path} can't be read: {error}") from error
    return _checked_ec_key(key, str(path))


def _checked_ec_key(key: object, whose: str) -> ec.EllipticCurvePublicKey:
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise CertificateError(f"the key of {whose} must be on P-256, P-384 or P-521")
    return key


def _load(text: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(text)
    except names.UNREADABLE as error:
        raise CertificateError(f"the answer's certificate can't be read: {error}") from error


def _check_certificate(
    certificate: x509.Certificate,
    settings: IdentitySettings,
    authorities: Sequence[bytes],
    now_ms: int,
) -> ChainVerifier:
    """Check that `certificate` is for this identity, and that one of `authorities` issued it.

    An expired certificate passes this check.
    """
    name = settings.name
    if names.client_id_of(certificate) != name:
        raise CertificateError(f"the certificate is not for {name!r}")
    verifier = ChainVerifier(authorities, dedicated=settings.dedicated_issuer)
    start_ms = dates.to_ms(certificate.not_valid_before_utc)
    try:
        verifier.check_signer([certificate.public_bytes(Encoding.DER)], start_ms, now_ms)
    except RevocationListStale:
        # This verifier has no CRL. Revocation is checked whenever the certificate is used.
        pass
    except SenderMayNotSign as error:
        raise CertificateError(
            f"{error}. If its CA, such as cert-manager's, issues for this queue only, use "
            "--dedicated-issuer"
        ) from error
    except UntrustedSender as error:
        raise CertificateError(
            f"{error}. If {name!r} is to move to another CA, make a new identity"
        ) from error
    return verifier


def _write_public(
    path: Path,
    authority: Authority,
    certificate: x509.Certificate,
    second: x509.Certificate | None = None,
) -> None:
    install_crl(path, authority.revocation_list())
    with disk.locked(path / files.LOCK):
        _write_certificate(path, certificate, second)


def _write_certificate(
    path: Path, certificate: x509.Certificate, second: x509.Certificate | None
) -> None:
    for name, each in ((files.TLS_CERTIFICATE, second), (files.CERTIFICATE, certificate)):
        if each is not None:
            certificate_file.replace(path / name, each)
    if not exists(path / files.NEXT_KEY):
        # No request for a new key awaits its answer, so the request file is no longer needed.
        system.unlink(path / files.REQUEST, missing_ok=True)


def _public_parts(
    authority: CaDirectory,
    certificate: x509.Certificate,
    settings: IdentitySettings,
    second: x509.Certificate | None = None,
) -> dict[str, bytes]:
    parts = {
        files.SETTINGS: settings.to_toml(),
        files.CERTIFICATE: certificate.public_bytes(Encoding.PEM),
        files.CA_CERTIFICATES: authority.certificate_pem,
        files.CRL: pem.block("X509 CRL", authority.revocation_list().der),
    }
    if second is not None:
        parts[files.TLS_CERTIFICATE] = second.public_bytes(Encoding.PEM)
    return parts


# Python's TLS can't use a key on a hardware token. So an identity whose certificate's key is on a
# token has two certificates with the same name. The first, whose key never leaves the token, signs
# batches and key records. The second, whose key is in a file, is only for TLS. It lacks the signing
# usage, so an attacker who steals the file can neither sign messages in the owner's name nor
# register another key for the owner.
#
# Both certificates are requested together. The first request names the second certificate's key in
# an attribute, and so vouches for it. The CA's operator therefore needs to compare only one
# fingerprint.


def certificate_request(
    name: str, key: ec.EllipticCurvePrivateKey, tls_key: ec.EllipticCurvePrivateKey | None
) -> bytes:
    """Return the certificate request (PEM) of the client `name` for its `key`.

    If there is a `tls_key`, a second request, for a TLS-only certificate, follows the first.
    """
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    if tls_key is None:
        return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    # The first request, which `key` signs, includes the digest of the TLS key. That signature
    # thereby vouches for the TLS key too.
    named = key_digest(tls_key.public_key()).encode()
    first = builder.add_attribute(names.COMPANION, named).sign(key, hashes.SHA256())
    second = builder.sign(tls_key, hashes.SHA256())
    return first.public_bytes(Encoding.PEM) + second.public_bytes(Encoding.PEM)


def _checked_companion(
    answered: bundle.Bundle,
    path: Path,
    settings: IdentitySettings,
    authorities: Sequence[bytes],
) -> x509.Certificate | None:
    """Return the TLS-only certificate in the CA's answer, after checking its usage and its key.

    Returns None if the identity needs no such certificate. Raises `CertificateError` if it needs
    one and the answer has none.
    """
    if not settings.signs_on_token:
        return None
    text = answered.files.get(files.TLS_CERTIFICATE)
    if text is None:
        raise CertificateError(
            "the answer has one certificate, and this identity needs a second one for TLS: have "
            "the request signed by the same version of this program"
        )
    second = _load(text)
    if names.client_id_of(second) != settings.name:
        raise CertificateError(f"the certificate is not for {settings.name!r}")
    if not any(names.issued_by(second, names.load(der)) for der in authorities):
        raise CertificateError(
            f"the certificate of {settings.name!r} for TLS was issued by another CA"
        )
    if not names.only_connects(second):
        raise CertificateError(
            "the answer's second certificate may sign, but it must be only for TLS"
        )
    if second.public_key() != _tls_public_key(path):
        raise CertificateError(f"the answer's second certificate is not for the TLS key of {path}")
    return second


def _tls_public_key(path: Path) -> object:
    """Return the public key of the TLS-only certificate or of its request, without a passphrase."""
    try:
        if exists(path / files.TLS_CERTIFICATE):
            return files.read_certificate(path, files.TLS_CERTIFICATE).public_key()
        request = load_companion(textfile.read_pem(path / files.REQUEST))
    except (OSError, *names.UNREADABLE) as error:
        raise IdentityError(f"the public key of {path} can't be read: {error}") from error
    return request.public_key() if request is not None else None
