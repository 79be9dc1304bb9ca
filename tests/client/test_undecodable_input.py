"""Text that is not UTF-8, deep nesting and odd certificates are refused with our own errors."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509

from ciphermq.client.receiving.opening import unseal
from ciphermq.crypto.pki import names, pem
from ciphermq.crypto.pki.authority import Policy
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import AuthorityError, CertificateError, ConfigError, IdentityError, StoreError
from ciphermq.identity import files, sealing_keys
from ciphermq.identity.trust import TrustFile
from ciphermq.server.settings import load_server_settings
from support.security.sealing import MemoryAuthority

DEEP = 100_000
READERS: dict[str, tuple[Callable[[Path], object], bytes, type[Exception]]] = {
    "trust.json": (lambda path: TrustFile(path).clients(), b'{"clients":{"\xff":1}}', StoreError),
    "keys.json": (
        lambda path: sealing_keys.read_state(path.parent),
        b'{"current":"\xff"}',
        IdentityError,
    ),
    "policy.json": (lambda path: Policy.read(path.parent), b'{"x":' + b"[" * DEEP, AuthorityError),
    "nested.toml": (load_server_settings, b"x = " + b"[" * DEEP, ConfigError),
    "digits.toml": (load_server_settings, b"x = " + b"1" * 5000, ConfigError),
}


@pytest.mark.parametrize("name", READERS)
def test_a_file_that_cannot_be_decoded_is_named(tmp_path: Path, name: str) -> None:
    read, content, error = READERS[name]
    path = tmp_path / name
    path.touch(0o600)
    path.write_bytes(content)
    with pytest.raises(error, match=name):
        read(path)


@pytest.mark.parametrize(
    "dead", [b"\x81\xa5queue\xa1\xff", b"\x81\xa1x" + b"\x91" * 60_000], ids=["text", "nesting"]
)
def test_a_brokers_malformed_reason_for_a_dead_letter_is_left_out(dead: bytes) -> None:
    assert unseal._dead(dead) is None


def with_unknown_key(der: bytes) -> bytes:
    ec_key = bytes.fromhex("06072a8648ce3d0201")
    return der.replace(ec_key, ec_key[:-1] + b"\x7f")


def test_a_ca_with_an_unknown_kind_of_key_has_issued_nothing() -> None:
    authority = MemoryAuthority()
    certificate = names.load(authority.party("alice").signer.chain[0])
    assert not names.issued_by(certificate, names.load(with_unknown_key(authority.der)))


def test_a_certificate_with_an_unknown_kind_of_key_is_refused(tmp_path: Path) -> None:
    der = with_unknown_key(MemoryAuthority().party("alice").signer.chain[0])
    (tmp_path / files.CERTIFICATE).write_bytes(pem.block("CERTIFICATE", der))
    with pytest.raises(IdentityError, match=files.CERTIFICATE):
        files.read_certificate(tmp_path)


def test_a_certificate_whose_name_cannot_be_read_is_refused() -> None:
    with pytest.raises(CertificateError):
        names.load(MemoryAuthority().der.replace(b"CipherMQ", b"Cipher\xff\xff"))


def test_a_new_crl_replaces_a_damaged_one(tmp_path: Path) -> None:
    authority = MemoryAuthority()
    new = RevocationList(authority.crl(), [x509.load_der_x509_certificate(authority.der)])
    (tmp_path / files.CRL).write_bytes(pem.block("X509 CRL", new.der[:-9]))
    files.write_crls(tmp_path, new)
    assert files.read_crls(tmp_path) == (new.der,)
