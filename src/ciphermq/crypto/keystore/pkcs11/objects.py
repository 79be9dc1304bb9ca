"""Reads the attributes of objects on a token, and finds the public key for a private key.

Most tools store a public key object beside the private key object. But some HSMs keep no public
objects, and a key may have been imported without one. The public key then comes from the key's
certificate or from attributes of the private object.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from enum import IntEnum
from functools import partial
from typing import Any, Final, cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import load_der_public_key

from ciphermq._common.linux_only import refuse_on_windows
from ciphermq.errors import TokenError

refuse_on_windows("a hardware token")

from pkcs11 import Attribute, KeyType, ObjectClass
from pkcs11.attributes import AttributeMapper
from pkcs11.exceptions import (
    AttributeSensitive,
    AttributeTypeInvalid,
)

PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey

CURVES: Final = {
    bytes.fromhex("06082a8648ce3d030107"): ec.SECP256R1(),
    bytes.fromhex("06052b81040022"): ec.SECP384R1(),
    bytes.fromhex("06052b81040023"): ec.SECP521R1(),
}
"""The supported curves, by their DER-encoded object identifiers as CKA_EC_PARAMS gives them."""


def how_to_add(key_id: str) -> str:
    """Return advice, for an error message, on how to add a missing public key to a token."""
    return (
        f"add it with `pkcs11-tool --login --write-object PUBLIC.der --type pubkey --id {key_id}`, "
        "or its certificate with `--type cert`"
    )


def of_public_object(key: Any, name: str) -> PublicKey:
    """Return the public key in the token's public key object `key`.

    Raises `TokenError` if CipherMQ can't use the key. `name` names the key in the message.
    """
    if key.key_type is KeyType.RSA:
        try:
            return _rsa(key[Attribute.PUBLIC_EXPONENT], key[Attribute.MODULUS])
        except ValueError as error:
            raise TokenError(f"{name} is no usable RSA key: {error}") from error
    curve = CURVES.get(key[Attribute.EC_PARAMS]) if key.key_type is KeyType.EC else None
    if curve is None:
        raise TokenError(f"{name} is neither RSA nor on P-256, P-384 or P-521")
    try:
        return _ec(key[Attribute.EC_POINT], curve)
    except ValueError as error:
        raise TokenError(f"{name} has no usable public point: {error}") from error


def of_certificates(certificates: Iterable[Any]) -> PublicKey | None:
    """Return the public key that a token's certificate objects contain.

    Return None if they contain no usable key, or several different ones.
    """
    found: list[PublicKey] = []
    for each in certificates:
        try:
            key = x509.load_der_x509_certificate(get(each, Attribute.VALUE, b"")).public_key()
        except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
            continue
        if isinstance(key, PublicKey) and key not in found:
            found.append(key)
    return found[0] if len(found) == 1 else None


def of_private_object(key: Any) -> PublicKey | None:
    """Return the public key that the private key object `key` contains, or None if it has none."""
    try:
        told = load_der_public_key(get(key, PUBLIC_KEY_INFO, b""))
    except ValueError, UnsupportedAlgorithm:
        pass
    else:
        return told if isinstance(told, PublicKey) else None
    exponent, modulus = (
        get(key, which, b"") for which in (Attribute.PUBLIC_EXPONENT, Attribute.MODULUS)
    )
    try:
        if exponent and modulus:
            return _rsa(exponent, modulus)
        return _ec(get(key, Attribute.EC_POINT, b""), CURVES[get(key, Attribute.EC_PARAMS, b"")])
    except ValueError, KeyError:
        return None


def _rsa(exponent: bytes, modulus: bytes) -> rsa.RSAPublicKey:
    numbers = rsa.RSAPublicNumbers(int.from_bytes(exponent, "big"), int.from_bytes(modulus, "big"))
    return numbers.public_key()


def _ec(point: bytes, curve: ec.EllipticCurve) -> ec.EllipticCurvePublicKey:
    """Decode the value of CKA_EC_POINT.

    The value should be a point inside a DER OCTET STRING, but some devices give the bare point.
    Taking only the last bytes handles both.
    """
    size = 1 + 2 * ((curve.key_size + 7) // 8)
    return ec.EllipticCurvePublicKey.from_encoded_point(curve, point[-size:])


PUBLIC_KEY_INFO: Final = cast("Attribute", 0x129)
"""The attribute CKA_PUBLIC_KEY_INFO of a private key object. It holds the matching public key,
encoded as in a certificate.
"""


def mapper() -> AttributeMapper:
    """Return the python-pkcs11 `AttributeMapper` with which a session decodes attributes.

    Unlike python-pkcs11's default mapper, this one reads whatever other programs have stored:
    labels in any encoding, and vendor-specific kinds of objects and keys.
    """
    made = AttributeMapper()
    made.register_handler(PUBLIC_KEY_INFO, bytes, bytes)
    made.register_handler(Attribute.LABEL, str.encode, lambda raw: raw.decode(errors="replace"))
    made.register_handler(Attribute.CLASS, _ULONG.pack, partial(_member_or_number, ObjectClass))
    made.register_handler(Attribute.KEY_TYPE, _ULONG.pack, partial(_member_or_number, KeyType))
    return made


_ULONG: Final = struct.Struct("L")


def _member_or_number(kind: type[IntEnum], raw: bytes) -> int:
    number: int = _ULONG.unpack(raw)[0]
    try:
        return kind(number)
    except ValueError:
        return number


def get(thing: Any, attribute: Attribute, otherwise: Any) -> Any:
    """Return an attribute of a token's object, or `otherwise` if the device does not reveal it."""
    try:
        return thing[attribute]
    except AttributeTypeInvalid, AttributeSensitive:
        return otherwise
