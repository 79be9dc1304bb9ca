"""Builds the CA's, clients' and servers' certificates, and CRLs.

All of them are backdated by `limits.CLOCK_SKEW`. TLS allows no clock skew, so a machine with a slow
clock would otherwise refuse them as not valid yet. A CRL that quickly follows another may be
backdated by less, because it must have a later date than the previous CRL.
"""

from __future__ import annotations

import ipaddress
import re
import secrets
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ciphermq._common import limits
from ciphermq.crypto.pki import dates, names
from ciphermq.errors import AuthorityError, UsageError

CRL_LIFETIME: Final = limits.CERTIFICATE_LIFETIME + 30 * limits.DAY  # limit
"""The minimum lifetime of a CRL, unless the operator sets another. It is 30 days longer than a
certificate's lifetime, so a CRL also outlives the certificates that the CA issues during the
following 30 days. A deployment that nobody maintains therefore keeps working until its certificates
expire.
"""


SERVER_COMMON_NAME: Final = "CipherMQ server"
"""The CN of every server's certificate. It contains a space, so it can't be a client id."""

RENEWAL_AGENT: Final = "ciphermq-renewal"
"""The client id under which ``ciphermq ca renew`` connects."""

_AGENT_LIFETIME: Final = 3600
_CA_NAME: Final = "CipherMQ authority "
_SKEW: Final = timedelta(seconds=limits.CLOCK_SKEW)
_SECOND: Final = timedelta(seconds=1)
_HASH: Final = hashes.SHA384()
_HOST_NAME: Final = re.compile(r"(\*\.)?([A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?\.?)+")


class Issuer(NamedTuple):
    """A CA's certificate and private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def ca_certificate(key: ec.EllipticCurvePrivateKey, now_ms: int) -> x509.Certificate:
    """Make a CA's self-signed certificate. Its name has a random part, to tell CAs apart."""
    subject = _name(_CA_NAME + secrets.token_hex(4))
    now = dates.from_ms(now_ms)
    builder = (
        _builder(subject, subject, key.public_key(), now - _SKEW)
        .not_valid_after(now + timedelta(seconds=limits.CA_LIFETIME))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(authority=True), critical=True)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False
        )
    )
    return builder.sign(key, _HASH)


def is_own_ca(certificate: x509.Certificate) -> bool:
    """Return whether CipherMQ has made this CA, judging by the name in its certificate."""
    return certificate.subject.rfc4514_string().startswith(f"CN={_CA_NAME}")


def client_certificate(
    issuer: Issuer,
    name: str,
    public_key: ec.EllipticCurvePublicKey,
    now_ms: int,
    lifetime: int,
    *,
    signing_usage: x509.ObjectIdentifier | None = names.SIGNING_USAGE,
    issued: Iterable[x509.Certificate] = (),
) -> x509.Certificate:
    """Make the certificate of the client `name`, valid for `lifetime` seconds.

    If `signing_usage` is None, the certificate is only for TLS and can't sign. `issued` are the
    client's earlier certificates of the same kind.
    """
    # Of a client's two keys, the one with the later certificate is current (see `current_key`), and
    # dates have only whole seconds. So a certificate must begin after those of other keys, even if
    # they were issued in the same second, or the CA's clock has been set back a little since.
    start = dates.from_ms(now_ms) - _SKEW
    others = [each.not_valid_before_utc for each in issued if each.public_key() != public_key]
    start = max([start, *(each + _SECOND for each in others if each < start + _SKEW / 2)])
    uri = x509.UniformResourceIdentifier(names.URI_SCHEME + names.check_issuable(name))
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, *([signing_usage] if signing_usage else [])]
    return _end_entity(issuer, name, public_key, [uri], usages, now_ms, lifetime, start)


def v1_client_certificate(
    issuer: Issuer, name: str, public_key: ec.EllipticCurvePublicKey, now_ms: int, lifetime: int
) -> x509.Certificate:
    """Make a client's certificate as in CipherMQ 1.x, with the id as CN and no extended key usage.

    The certificate can't sign, and can connect only where 1.x certificates are accepted.
    """
    return _end_entity(issuer, names.check_issuable(name), public_key, [], [], now_ms, lifetime)


def server_certificate(
    issuer: Issuer,
    hosts: Sequence[str],
    public_key: ec.EllipticCurvePublicKey,
    now_ms: int,
    lifetime: int,
) -> x509.Certificate:
    """Make the certificate of a broker at `hosts`. Its only usage is serverAuth."""
    if not hosts:
        raise UsageError("a server's certificate needs at least one host name or address")
    alternatives = [_host(host) for host in dict.fromkeys(hosts)]
    usages = [ExtendedKeyUsageOID.SERVER_AUTH]
    return _end_entity(
        issuer, SERVER_COMMON_NAME, public_key, alternatives, usages, now_ms, lifetime
    )


def agent_certificate(
    issuer: Issuer, public_key: ec.EllipticCurvePublicKey, now_ms: int
) -> x509.Certificate:
    """Make the TLS-only certificate with which one run of ``ciphermq ca renew`` connects."""
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, names.RENEWAL_AGENT_USAGE]
    return _end_entity(issuer, RENEWAL_AGENT, public_key, [], usages, now_ms, _AGENT_LIFETIME)


def successor(
    issuer: Issuer, certificate: x509.Certificate, now_ms: int, lifetime: int
) -> x509.Certificate:
    """Make a renewal of `certificate`, with the same names, key and usages but new dates.

    `certificate` must have been made by this module.
    """
    extension = certificate.extensions.get_extension_for_class
    (name,) = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    key = certificate.public_key()
    # This module certifies only elliptic-curve keys.
    assert isinstance(key, ec.EllipticCurvePublicKey)  # noqa: S101
    alternatives = list(extension(x509.SubjectAlternativeName).value)
    usages = list(extension(x509.ExtendedKeyUsage).value)
    return _end_entity(issuer, str(name.value), key, alternatives, usages, now_ms, lifetime)


def revocation_list(
    issuer: Issuer,
    number: int,
    revoked: Iterable[x509.RevokedCertificate],
    now_ms: int,
    end_ms: int | None = None,
    *,
    last_ms: int = 0,
    number_in_batches: bool = False,
    grace_days: int | None = None,
) -> x509.CertificateRevocationList:
    """Make a complete CRL that is valid until `end_ms`, or by default for `CRL_LIFETIME`.

    `last_ms` is the date of the previous CRL. With `number_in_batches`, the CRL tells clients to
    put the CRL's number into each batch that they send.

    If `grace_days` is not None, the CRL announces that the CA renews certificates on request, until
    that many days after their expiry.
    """
    end_ms = now_ms + CRL_LIFETIME * 1000 if end_ms is None else end_ms
    begin = dates.from_ms(now_ms) - _SKEW
    # Given two CRLs, OpenSSL uses the one with the later date, and dates have only whole seconds.
    # So a new CRL needs a later date than the previous one. If its date would be the same or
    # slightly earlier, date it one second after the previous CRL instead.
    if 0 <= last_ms - dates.to_ms(begin) < limits.CLOCK_SKEW * 500:
        begin = dates.from_ms(last_ms) + timedelta(seconds=1)
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(issuer.certificate.subject)
        .last_update(begin)
        .next_update(dates.from_ms(end_ms))
        .add_extension(x509.CRLNumber(number), critical=False)
        .add_extension(_issuer_id(issuer), critical=False)
    )
    if number_in_batches:
        flag = x509.UnrecognizedExtension(names.NUMBER_IN_BATCHES, b"\x05\x00")
        builder = builder.add_extension(flag, critical=False)
    if grace_days is not None:
        digits = grace_days.to_bytes(grace_days.bit_length() // 8 + 1)
        grace = x509.UnrecognizedExtension(names.SELF_RENEWAL, bytes([2, len(digits)]) + digits)
        builder = builder.add_extension(grace, critical=False)
    for entry in revoked:
        builder = builder.add_revoked_certificate(entry)
    return builder.sign(issuer.key, _HASH)


def revoked_entry(
    serial: int, now_ms: int, reason: x509.ReasonFlags = x509.ReasonFlags.unspecified
) -> x509.RevokedCertificate:
    """Make an entry of a CRL."""
    builder = x509.RevokedCertificateBuilder().serial_number(serial)
    builder = builder.revocation_date(dates.from_ms(now_ms))
    if reason is not x509.ReasonFlags.unspecified:  # RFC 5280 says to omit "unspecified"
        builder = builder.add_extension(x509.CRLReason(reason), critical=False)
    return builder.build()


def _end_entity(
    issuer: Issuer,
    common_name: str,
    public_key: ec.EllipticCurvePublicKey,
    alternatives: Sequence[x509.GeneralName],
    usages: Sequence[x509.ObjectIdentifier],
    now_ms: int,
    lifetime: int,
    start: datetime | None = None,
) -> x509.Certificate:
    now = dates.from_ms(now_ms)
    end = issuer.certificate.not_valid_after_utc
    if not issuer.certificate.not_valid_before_utc <= now < end:
        raise AuthorityError(
            f"the CA is valid from {issuer.certificate.not_valid_before_utc:%Y-%m-%d} to "
            f"{end:%Y-%m-%d}, and today is {now:%Y-%m-%d}: set the clock, or make a new CA"
        )
    builder = (
        _builder(_name(common_name), issuer.certificate.subject, public_key, start or now - _SKEW)
        .not_valid_after(min(now + timedelta(seconds=lifetime), end))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(authority=False), critical=True)
        .add_extension(_issuer_id(issuer), critical=False)
    )
    if usages:
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    if alternatives:
        builder = builder.add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
    return builder.sign(issuer.key, _HASH)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, start: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _issuer_id(issuer: Issuer) -> x509.AuthorityKeyIdentifier:
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.key.public_key())


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        key_cert_sign=authority,
        crl_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def spell_host(host: str) -> str:
    """Return a host name or address as it would be read back from a certificate.

    Raises `UsageError` if `host` is neither.
    """
    return str(_host(host).value)


def _host(host: str) -> x509.GeneralName:
    """Encode `host` as an IP address, or else as a DNS name."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        pass
    if len(host) > limits.MAX_NAME or not _HOST_NAME.fullmatch(host):
        raise UsageError(
            f"{host!r} is neither an IP address nor a host name (without port; a name in other "
            "letters than a to z in its xn-- spelling)"
        )
    return x509.DNSName(host.rstrip("."))
