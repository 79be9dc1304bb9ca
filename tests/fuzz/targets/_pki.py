"""A CA and its clients that are the same in every process, so that a corpus stays valid."""

from __future__ import annotations

import hashlib
from unittest import mock

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from ciphermq._common import limits
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.pki import profiles
from ciphermq.protocol.suites import Suite
from fuzz.inputs import der
from support.sealing import DAY_MS, NOW_MS, DeterministicSigner, Party

_ECDSA_SHA384 = bytes.fromhex("300a06082a8648ce3d040303")
ISSUED_MS = NOW_MS - DAY_MS


def private_key(name: str) -> ec.EllipticCurvePrivateKey:
    return ec.derive_private_key(int.from_bytes(_stream(name, 31)), ec.SECP256R1())


def _stream(name: str, size: int) -> bytes:
    return hashlib.shake_128(name.encode()).digest(size)


CA_KEY = private_key("ca")


def sign(to_be_signed: bytes, key: ec.EllipticCurvePrivateKey = CA_KEY) -> bytes:
    """A certificate, CRL or request (DER) with any content and a valid signature."""
    signature = key.sign(to_be_signed, ec.ECDSA(hashes.SHA384(), deterministic_signing=True))
    return der(0x30, to_be_signed + _ECDSA_SHA384 + der(0x03, b"\0" + signature))


def _authority() -> bytes:
    with (
        mock.patch.object(x509, "random_serial_number", return_value=1),
        mock.patch.object(profiles.secrets, "token_hex", return_value="0" * 8),
    ):
        return sign(profiles.ca_certificate(CA_KEY, ISSUED_MS).tbs_certificate_bytes)


CA = _authority()
ISSUER = profiles.Issuer(x509.load_der_x509_certificate(CA), CA_KEY)


def party(name: str, suite: Suite = Suite.X25519) -> Party:
    key = private_key(name)
    with mock.patch.object(
        x509, "random_serial_number", return_value=int.from_bytes(name.encode())
    ):
        made = profiles.client_certificate(
            ISSUER, name, key.public_key(), ISSUED_MS, limits.CERTIFICATE_LIFETIME
        )
    signer = DeterministicSigner(key, (sign(made.tbs_certificate_bytes),))
    return Party(name, signer, FileOpener(suite, _stream(name, suite.private_key_size)))


def crl(*serials: int, number: int = 1) -> bytes:
    reason = x509.ReasonFlags.key_compromise
    entries = [profiles.revoked_entry(serial, ISSUED_MS, reason) for serial in serials]
    made = profiles.revocation_list(ISSUER, number, entries, ISSUED_MS, number_in_batches=True)
    return sign(made.tbs_certlist_bytes)
