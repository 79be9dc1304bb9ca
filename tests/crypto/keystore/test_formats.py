"""For a certificate or key that is not PEM, the error names the format and the remedy."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
    pkcs7,
    pkcs12,
)

from ciphermq.crypto.pki import keyfile
from ciphermq.errors import CertificateError, IdentityError
from ciphermq.identity import bundle
from ciphermq.transport import tls
from support.queues.deployment import Deployment, make_deployment

Write = Callable[[bytes], Path]


@pytest.fixture
def deployment(tmp_path: Path) -> Deployment:
    return make_deployment(tmp_path)


@pytest.fixture
def server(deployment: Deployment) -> dict[str, Path]:
    """The files of a server, by what they are for."""
    directory = deployment.server_dir
    return {
        "certificate": directory / "server.crt",
        "key": directory / "server.key",
        "authority": directory / "ca.crt",
        "revocations": directory / "crl.pem",
    }


def refusal(files: dict[str, Path]) -> str:
    with pytest.raises(IdentityError) as caught:
        tls.server_context(**files)
    return str(caught.value)


@pytest.mark.parametrize("which", ["certificate", "authority"])
def test_a_certificate_that_is_not_pem_gets_a_conversion_command(
    server: dict[str, Path], which: str
) -> None:
    path = server[which]
    certificate = x509.load_pem_x509_certificate(path.read_bytes())
    forms = {
        "a certificate in DER": certificate.public_bytes(Encoding.DER),
        "PKCS #7": pkcs7.serialize_certificates([certificate], Encoding.DER),
        "PKCS #7, ": pkcs7.serialize_certificates([certificate], Encoding.PEM),
        "UTF-16 text": path.read_text().encode("utf-16"),
    }
    for what, data in forms.items():
        path.write_bytes(data)
        said = refusal(server)
        assert what in said
        assert str(path) in said.partition("PEM is needed: ")[2]


def test_a_key_in_der_gets_a_conversion_command(server: dict[str, Path]) -> None:
    key = load_pem_private_key(server["key"].read_bytes(), None)
    for form in (PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL):
        server["key"].write_bytes(key.private_bytes(Encoding.DER, form, NoEncryption()))
        assert "openssl pkey -inform DER" in refusal(server)


def test_a_crl_in_der_gets_a_conversion_command(server: dict[str, Path]) -> None:
    crl = x509.load_pem_x509_crl(server["revocations"].read_bytes())
    server["revocations"].write_bytes(crl.public_bytes(Encoding.DER))
    assert "openssl crl -inform DER" in refusal(server)


def test_a_pkcs12_file_gets_a_conversion_command(server: dict[str, Path]) -> None:
    key = load_pem_private_key(server["key"].read_bytes(), None)
    certificate = x509.load_pem_x509_certificate(server["certificate"].read_bytes())
    data = pkcs12.serialize_key_and_certificates(b"it", key, certificate, None, NoEncryption())  # type: ignore[arg-type]
    server["certificate"].write_bytes(data)
    assert "openssl pkcs12 -nodes" in refusal(server)


def test_a_chain_that_begins_with_the_ca_is_refused(server: dict[str, Path]) -> None:
    own, authority = server["certificate"].read_bytes(), server["authority"].read_bytes()
    server["certificate"].write_bytes(authority + own)
    with pytest.raises(CertificateError, match="first"):
        tls.server_context(**server)
    server["certificate"].write_bytes(own + authority)
    tls.server_context(**server)
    server["certificate"].write_bytes(authority)
    with pytest.raises(CertificateError, match="not that of"):
        tls.server_context(**server)


def test_pem_files_with_a_byte_order_mark_are_accepted(server: dict[str, Path]) -> None:
    for path in server.values():
        path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes())
    tls.server_context(**server)


def test_importing_a_der_file_names_its_format(server: dict[str, Path], tmp_path: Path) -> None:
    der = tmp_path / "alice.cer"
    certificate = x509.load_pem_x509_certificate(server["certificate"].read_bytes())
    der.write_bytes(certificate.public_bytes(Encoding.DER))
    der.chmod(0o600)
    with pytest.raises(IdentityError, match="openssl x509 -inform DER"):
        bundle.read(der)
    with pytest.raises(IdentityError, match="certificate in DER"):
        keyfile.read_key(der, None)
