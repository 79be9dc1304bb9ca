"""Which servers of others are trusted, by the certificates that companies have."""

from __future__ import annotations

import ssl
import time
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from ciphermq.crypto.pki.profiles import Issuer
from ciphermq.crypto.pki.tls import client_context
from support.security.odd_certificates import DAY_MS, authority, certificate, key

_NOW_MS = int(time.time() * 1000)
_DATES = {"start_ms": _NOW_MS - DAY_MS, "end_ms": _NOW_MS + DAY_MS}


def _server(issuer: Issuer, directory: Path) -> ssl.SSLContext:
    """A server's context, its certificate made by `issuer`."""
    own = key()
    made = certificate(
        issuer,
        "database",
        usages=[ExtendedKeyUsageOID.SERVER_AUTH],
        uris=None,
        extensions=[(x509.SubjectAlternativeName([x509.DNSName("database")]), False)],
        public_key=own.public_key(),
        **_DATES,
    )
    path = directory / "server.pem"
    secret = own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(secret + made.public_bytes(Encoding.PEM))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


def _connect(client: ssl.SSLContext, server: ssl.SSLContext, name: str = "database") -> None:
    """A handshake in memory; raises what the client finds wrong."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    here = client.wrap_bio(back, there, server_hostname=name)
    other = server.wrap_bio(there, back, server_side=True)
    for side in (here, other, here):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue


def test_a_companys_ca_without_key_usage_and_identifiers_is_usable(tmp_path: Path) -> None:
    issuer = authority(**_DATES)
    trusted = tmp_path / "ca.crt"
    trusted.write_bytes(issuer.certificate.public_bytes(Encoding.PEM))
    server = _server(issuer, tmp_path)
    _connect(client_context(trusted), server)
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        _connect(client_context(trusted), server, "elsewhere")
    trusted.write_bytes(authority(**_DATES).certificate.public_bytes(Encoding.PEM))
    with pytest.raises(ssl.SSLCertVerificationError):
        _connect(client_context(trusted), server)


def test_every_python_checks_alike() -> None:
    flags = client_context().verify_flags
    assert not flags & ssl.VERIFY_X509_STRICT
    assert flags & ssl.VERIFY_X509_PARTIAL_CHAIN
