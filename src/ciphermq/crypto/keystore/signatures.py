"""Makes and verifies the ECDSA signatures of batches and key records, in a canonical encoding.

The hash is as strong as the curve: SHA-256 with P-256, SHA-384 with P-384, SHA-512 with P-521. A
signature is DER, with the lower of the two possible values of `s`. Anyone can turn an ECDSA
signature (r, s) into the equally valid (r, n - s) without the key, so a broker could produce a
second encoding of a batch. Accepting only the lower value ensures that nobody but the sender can
change any byte of a batch.
"""

from __future__ import annotations

import hashlib
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import (
    decode_dss_signature,
    encode_dss_signature,
)

from ciphermq.errors import CertificateError

_ALGORITHMS: Final = {
    "secp256r1": ec.ECDSA(hashes.SHA256()),
    "secp384r1": ec.ECDSA(hashes.SHA384()),
    "secp521r1": ec.ECDSA(hashes.SHA512()),
}
CURVES: Final = frozenset(_ALGORITHMS)
"""The supported curves for a certificate's key."""


def sign(key: ec.EllipticCurvePrivateKey, data: bytes) -> bytes:
    """Sign `data` with `key`, which is on one of `CURVES`."""
    return canonical(key.sign(data, _ALGORITHMS[key.curve.name]), key.curve)


def verifies(key: ec.EllipticCurvePublicKey, signature: bytes, data: bytes) -> bool:
    """Return whether `signature` is valid, and in the canonical form that `sign` produces."""
    algorithm = _ALGORITHMS.get(key.curve.name)
    if algorithm is None:
        return False
    try:
        if canonical(signature, key.curve) != signature:
            return False
        key.verify(signature, data, algorithm)
    except InvalidSignature, ValueError:
        return False
    return True


def canonical(signature: bytes, curve: ec.EllipticCurve) -> bytes:
    """Return the DER `signature` with the lower of its two valid values of `s`.

    Raises `ValueError` if `signature` is not DER.
    """
    r, s = decode_dss_signature(signature)
    return encode_dss_signature(r, min(s, curve.group_order - s))


class FileSigner:
    """A certificate's private key in memory."""

    blocking: Final = False

    def __init__(self, private_key: ec.EllipticCurvePrivateKey, chain: tuple[bytes, ...]) -> None:
        """Pair the private key with its certificate chain.

        Raises `CertificateError` if the key does not match the chain's first certificate, or is on
        an unsupported curve.
        """
        if not chain:
            raise CertificateError("a signer needs its certificate")
        if private_key.curve.name not in CURVES:
            raise CertificateError(
                f"the certificate's key is on {private_key.curve.name}; it must be on P-256, "
                "P-384 or P-521"
            )
        try:
            public_key = x509.load_der_x509_certificate(chain[0]).public_key()
        except ValueError as error:
            raise CertificateError(f"the signer's certificate can't be read: {error}") from error
        if public_key != private_key.public_key():
            raise CertificateError("the private key is not that of the certificate beside it")
        self._key = private_key
        self.chain = chain
        self.certificate_sha256 = hashlib.sha256(chain[0]).digest()

    def sign(self, data: bytes) -> bytes:
        return sign(self._key, data)
