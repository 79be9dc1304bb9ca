"""A CA and its clients that are the same in every process, so that a corpus stays valid."""

from __future__ import annotations

import atexit
import hashlib
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from unittest import mock

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from ciphermq._common import clock, limits
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.pki import keyfile, names, pem, profiles
from ciphermq.identity import files
from ciphermq.identity.identity import Identity
from ciphermq.identity.sealing_keys import SealingKeys
from ciphermq.protocol.suites import Suite
from fuzz.inputs import der
from support.security.sealing import DAY_MS, NOW_MS, DeterministicSigner, Party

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


def certificate(name: str, *, only_connects: bool = False, issued_ms: int = ISSUED_MS) -> bytes:
    """A client's certificate, or its second one with the key "tls"."""
    key = private_key("tls" if only_connects else name).public_key()
    usage = None if only_connects else names.SIGNING_USAGE
    serial = int.from_bytes(name.encode()) + only_connects + issued_ms - ISSUED_MS
    with mock.patch.object(x509, "random_serial_number", return_value=serial):
        made = profiles.client_certificate(
            ISSUER, name, key, issued_ms, limits.CERTIFICATE_LIFETIME, signing_usage=usage
        )
    return sign(made.tbs_certificate_bytes)


def party(name: str, suite: Suite = Suite.X25519) -> Party:
    signer = DeterministicSigner(private_key(name), (certificate(name),))
    return Party(name, signer, FileOpener(suite, _stream(name, suite.private_key_size)))


def crl(*serials: int, number: int = 1) -> bytes:
    reason = x509.ReasonFlags.key_compromise
    entries = [profiles.revoked_entry(serial, ISSUED_MS, reason) for serial in serials]
    made = profiles.revocation_list(
        ISSUER, number, entries, ISSUED_MS, number_in_batches=True, grace_days=30
    )
    return sign(made.tbs_certlist_bytes)


@cache
def alice() -> Identity:
    """An open identity for all inputs of this process, which must not change its files."""
    directory = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    files.IdentitySettings("alice", "cmq://broker.example:5671").write(directory)
    keyfile.write_key(directory / files.KEY, private_key("alice"), None)
    (directory / files.CERTIFICATE).write_bytes(pem.block("CERTIFICATE", certificate("alice")))
    (directory / files.CA_CERTIFICATES).write_bytes(pem.block("CERTIFICATE", CA))
    (directory / files.CRL).write_bytes(pem.block("X509 CRL", crl()))
    SealingKeys.create(directory / files.SEALING, Suite.X25519, None)
    return Identity(directory, None)


class _StoppedClock:
    """The time of day stands still for one thread: the suite may have servers in others."""

    def __init__(self, now_ms: int) -> None:
        self._now_ns = now_ms * 1_000_000
        self._thread = threading.get_ident()

    def time_ns(self) -> int:
        return self._now_ns if threading.get_ident() == self._thread else time.time_ns()

    def time(self) -> float:
        return self.time_ns() / 1e9

    def __getattr__(self, name: str) -> object:
        return getattr(time, name)


@contextmanager
def at(now_ms: int = NOW_MS) -> Iterator[None]:
    """Let the product see this time, at which the certificates here are valid by default."""
    with mock.patch.object(clock, "source", _StoppedClock(now_ms)):
        yield
