"""Reads a client's id from its certificate, and what the certificate's key may be used for.

A client's certificate has one CN, the client id. If it also has a URI ``ciphermq:NAME`` among its
alternative names, both must agree. Certificates from other CAs may have a CN that is not a client
id, or no CN. The id then comes from an alternative name: that URI, a SPIFFE id, an e-mail address
or a single DNS name. `client_id_of` has the rules.

The extended key usage contains clientAuth, and also `SIGNING_USAGE` if the key may sign batches
and key records. A key that is only for TLS lacks that usage.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ciphermq.errors import CertificateError, UsageError
from ciphermq.protocol import ids

SIGNING_USAGE: Final = x509.ObjectIdentifier(
    "1.2.840.113556.1.8000.2554.52462.49138.34864.17454.44566.7199977.8724048"
)
"""The extended key usage of keys that may sign CipherMQ batches and key records.

The identifier is a UUID split into seven parts, under an OID arc that Microsoft provides for use
without registration. The parts are small because programs in Go can't read an identifier that
contains a number of 2³¹ or more, nor a certificate with such an identifier.
"""

OLD_SIGNING_USAGE: Final = x509.ObjectIdentifier("2.25.272402170948052064726047398667311455824")
"""The former identifier of the key usage for signing. Certificates still have it, and automatic
renewals copy it. It is the UUID of `SIGNING_USAGE`, written as a single number (ITU-T X.667).
"""

_SIGNING_USAGES: Final = frozenset({SIGNING_USAGE, OLD_SIGNING_USAGE})

COMPANION: Final = x509.ObjectIdentifier(f"{OLD_SIGNING_USAGE.dotted_string}.1")
"""An attribute of a certificate request. It holds the hexadecimal SHA-256 of a second key, for
which the same client wants a TLS-only certificate.
"""

NUMBER_IN_BATCHES: Final = x509.ObjectIdentifier(f"{SIGNING_USAGE.dotted_string}.1")
"""A CRL extension that tells clients to put the CRL's number into each batch. Its value is NULL.
Because the setting is part of the CRL, it reaches every client and the broker can't change it.
"""

# The number 2 is taken: the certificates of older CAs have it as an extension, which is ignored.

SELF_RENEWAL: Final = x509.ObjectIdentifier(f"{SIGNING_USAGE.dotted_string}.3")
"""A CRL extension that says that the CA renews certificates on request. Its value is an INTEGER:
the number of days for which an expired certificate can still be renewed.
"""

RENEWAL_AGENT_USAGE: Final = x509.ObjectIdentifier(f"{SIGNING_USAGE.dotted_string}.4")
"""The extended key usage that lets ``ciphermq ca renew`` collect renewal requests from a broker."""

# The number 5 is taken: the CRLs of older CAs have it as an extension, which is ignored.

URI_SCHEME: Final = "ciphermq:"

_CN: Final = NameOID.COMMON_NAME
_MAX_READABLE_PART: Final = 39

UNREADABLE: Final = (
    ValueError,
    TypeError,
    KeyError,  # `cryptography` before version 50 raises this for a name with an unknown string type
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
    UnsupportedAlgorithm,
)
"""The errors of `cryptography` for malformed certificates, CRLs and requests. Some are only raised
when the faulty part is read."""


def load(der: bytes) -> x509.Certificate:
    """Read the certificate in `der`. Raises `CertificateError` if there is none."""
    try:
        return readable(x509.load_der_x509_certificate(der))
    except UNREADABLE as error:
        raise CertificateError(f"not a certificate: {error}") from error


def readable(certificate: x509.Certificate) -> x509.Certificate:
    """Return `certificate`, or raise one of `UNREADABLE` now if its names or dates can't be read.

    `cryptography` decodes these fields lazily. Without this check, decoding could fail later, for
    example while the message of another error is being built.
    """
    _ = certificate.subject.rfc4514_string(), certificate.issuer.rfc4514_string()
    _ = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return certificate


def format_serial(serial: int) -> str:
    """Format a serial number like ``openssl x509``, in whole bytes, but in lower case."""
    digits = f"{serial:x}"
    return digits if len(digits) % 2 == 0 else f"0{digits}"


def check_issuable(name: str) -> str:
    """Return `name` if it is valid as client id and directory name, or raise `UsageError`."""
    ids.check_client_id(name)
    if not name.strip("."):
        raise UsageError(f"{name!r} can't be a client id: it would name a directory's parent")
    return name


def client_id_of(certificate: x509.Certificate | bytes, *, usage_required: bool = True) -> str:
    """Return the client id that `certificate` (an object or DER) authenticates.

    If the CN is a valid client id, the CN is the result. Otherwise the id comes from the first of
    these kinds of alternative name that the certificate has exactly once:

    1. a URI ``ciphermq:NAME``
    2. a SPIFFE id, which `derived` turns into a client id
    3. an e-mail address, likewise
    4. a DNS name, but only if there is no CN

    Pass ``usage_required=False`` to accept certificates of CipherMQ 1.x, which have no extended key
    usage. A certificate that has one must still name clientAuth. Raises `CertificateError`, which
    names the rule that the certificate breaks.
    """
    if isinstance(certificate, bytes):
        certificate = load(certificate)
    try:
        name = _id_from_alternative_names(certificate) or _one_common_name(certificate.subject)
        _check_is_client(certificate, name, usage_required)
        _check_alternative_name(certificate, name)
    except UNREADABLE as error:
        raise CertificateError(f"the certificate can't be read: {error}") from error
    return name


def derived(name: str) -> str:
    """Derive a client id from a SPIFFE id or an e-mail address.

    The id is the last path segment of the SPIFFE id, or the local part of the address, followed by
    24 digits of the whole name's SHA-256. The hash keeps two different names from becoming the same
    client.
    """
    part = name.partition("@")[0] if "@" in name else name.rpartition("/")[2]
    telling = re.sub(r"[^A-Za-z0-9._-]+", "-", part)[:_MAX_READABLE_PART].strip(".-") or "client"
    return f"{telling}-{hashlib.sha256(name.encode()).hexdigest()[:24]}"


def _id_from_alternative_names(certificate: x509.Certificate) -> str | None:
    """Return the client id that the certificate's subject alternative names give.

    Return None if the alternative names give no id. Also return None if the certificate's subject
    has several common names (CNs), or has one CN that is itself a valid client id.
    """
    common = [str(each.value) for each in certificate.subject.get_attributes_for_oid(_CN)]
    if len(common) > 1 or (common and ids.is_client_id(common[0])):
        return None
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return None
    uris = found.get_values_for_type(x509.UniformResourceIdentifier)
    own = [uri[len(URI_SCHEME) :] for uri in uris if uri.startswith(URI_SCHEME)]
    if len(own) == 1 and ids.is_client_id(own[0]):
        return own[0]
    spiffe = [uri for uri in uris if uri.startswith("spiffe://")]
    addresses = [each.lower() for each in found.get_values_for_type(x509.RFC822Name)]
    for kind in (spiffe, addresses):
        if len(kind) == 1:
            return derived(kind[0])
    hosts = found.get_values_for_type(x509.DNSName)
    if not common and len(hosts) == 1 and ids.is_client_id(hosts[0]):
        return hosts[0]
    return None


def check_not_server(certificate: bytes, server: x509.Certificate) -> None:
    """Raise `CertificateError` if a client's certificate shares a key or a host with `server`.

    Certificates of CipherMQ 1.x have no extended key usage that tells servers from clients. Without
    this check, the server's own certificate could be used to connect as the client ``localhost``,
    and a client with the server's name could pose as the server.
    """
    try:
        presented = load(certificate)
        same_key = presented.public_key() == server.public_key()
        shared = sorted(_hosts(presented) & _hosts(server))
    except UNREADABLE as error:
        raise CertificateError(f"the certificate can't be read: {error}") from error
    if same_key:
        raise CertificateError("the certificate is of the server's own key, which is no client's")
    if shared:
        raise CertificateError(
            f"the certificate names {shared[0]!r}, which is this server: no client may have that "
            "name"
        )


def _hosts(certificate: x509.Certificate) -> set[str]:
    """Return all host names and addresses in the certificate, including its CN."""
    found = {
        str(name.value).lower()
        for name in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    }
    try:
        others = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return found
    found.update(name.lower() for name in others.get_values_for_type(x509.DNSName))
    found.update(map(str, others.get_values_for_type(x509.IPAddress)))
    return found


def may_sign(certificate: x509.Certificate) -> bool:
    """Return whether the certificate's key may sign batches and key records."""
    return _allows_signing(certificate) is True


def only_connects(certificate: x509.Certificate) -> bool:
    """Return whether this is a TLS-only certificate, whose extended key usage excludes signing.

    A certificate of CipherMQ 1.x has no extended key usage at all, and does not count as TLS-only.
    """
    return _allows_signing(certificate) is False


def is_renewal_agent(certificate: x509.Certificate) -> bool:
    """Return whether this is the certificate that ``ciphermq ca renew`` connects with."""
    return RENEWAL_AGENT_USAGE in (_extended_usages(certificate) or ())


def same_usages(one: x509.Certificate, other: x509.Certificate) -> bool:
    """Return whether two certificates have the same extended key usages.

    `SIGNING_USAGE` and `OLD_SIGNING_USAGE` count as the same usage.
    """

    def allowed(certificate: x509.Certificate) -> set[x509.ObjectIdentifier]:
        usages = _extended_usages(certificate) or ()
        return {SIGNING_USAGE if each in _SIGNING_USAGES else each for each in usages}

    return allowed(one) == allowed(other)


def server_hosts(certificate: x509.Certificate) -> list[str]:
    """Return the host names and addresses among a certificate's alternative names."""
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    addresses = [str(address) for address in found.get_values_for_type(x509.IPAddress)]
    return found.get_values_for_type(x509.DNSName) + addresses


def _allows_signing(certificate: x509.Certificate) -> bool | None:
    try:
        usages = _extended_usages(certificate)
    except UNREADABLE:
        return None
    return None if usages is None else not _SIGNING_USAGES.isdisjoint(usages)


def request_name(request: x509.CertificateSigningRequest) -> str:
    """Return the client id that `request` asks for, which is its only CN.

    Everything else in the request is ignored.
    """
    try:
        return check_issuable(_one_common_name(request.subject))
    except UNREADABLE as error:
        raise CertificateError(f"the request's subject can't be read: {error}") from error
    except UsageError as error:
        raise CertificateError(f"the request can't be granted: {error}") from error


def _one_common_name(subject: x509.Name) -> str:
    found = subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    if len(found) != 1:
        raise CertificateError(f"a client has exactly one CN, this one has {len(found)}")
    name = found[0].value
    if not isinstance(name, str) or not ids.is_client_id(name):
        raise CertificateError(
            f"CN {name!r} is no client id: 1 to 64 letters, digits, '.', '_' or '-', "
            f"not beginning with '{ids.DEAD_PREFIX}'"
        )
    return name


def _check_is_client(certificate: x509.Certificate, name: str, usage_required: bool) -> None:
    if is_ca(certificate):
        raise CertificateError(f"{name!r} is a CA's certificate, not a client's")
    usages = _extended_usages(certificate)
    if usages is None:
        if usage_required:
            raise CertificateError(f"the certificate of {name!r} names no usage (clientAuth)")
        return
    # Require clientAuth, but don't refuse a certificate that has serverAuth too: the CAs Vault and
    # step-ca issue both usages by default. `check_not_server` separately stops a client from using
    # the broker's own certificate.
    if ExtendedKeyUsageOID.CLIENT_AUTH not in usages:
        if ExtendedKeyUsageOID.SERVER_AUTH in usages:
            raise CertificateError(f"{name!r} has a server's certificate, which is no client's")
        raise CertificateError(f"the certificate of {name!r} lacks the usage clientAuth")


def _check_alternative_name(certificate: x509.Certificate, name: str) -> None:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return
    uris = extension.value.get_values_for_type(x509.UniformResourceIdentifier)
    for uri in uris:
        if uri.lower().startswith(URI_SCHEME) and uri != URI_SCHEME + name:
            raise CertificateError(f"CN {name!r} and alternative name {uri!r} don't agree")


def _extended_usages(certificate: x509.Certificate) -> frozenset[x509.ObjectIdentifier] | None:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage)
    except x509.ExtensionNotFound:
        return None
    return frozenset(extension.value)


def check_issued_by(certificate: x509.Certificate, authorities: Iterable[x509.Certificate]) -> None:
    """Raise `CertificateError` when none of `authorities` has issued `certificate` directly."""
    if not any(issued_by(certificate, authority) for authority in authorities):
        raise CertificateError(
            f"the certificate was issued by {certificate.issuer.rfc4514_string()!r}, whose "
            "clients are not accepted here. To accept them, add that CA to the file of trusted CAs"
        )


def issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Return whether `authority` has issued `certificate` directly."""
    try:
        certificate.verify_directly_issued_by(authority)
    except (InvalidSignature, *UNREADABLE):
        return False
    return True


def addresses(found: Iterable[x509.GeneralName]) -> frozenset[str]:
    """Return the URIs among these names."""
    return frozenset(
        each.value for each in found if isinstance(each, x509.UniformResourceIdentifier)
    )


def crl_addresses(certificate: x509.Certificate) -> frozenset[str]:
    """Return the URIs of the certificate's CRL distribution points."""
    try:
        points = certificate.extensions.get_extension_for_class(x509.CRLDistributionPoints).value
    except x509.ExtensionNotFound:
        return frozenset()
    return frozenset().union(*(addresses(point.full_name or ()) for point in points))


def is_ca(certificate: x509.Certificate) -> bool:
    """Return whether this is a CA's certificate."""
    try:
        extension = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    except x509.ExtensionNotFound:
        return False
    return extension.value.ca
