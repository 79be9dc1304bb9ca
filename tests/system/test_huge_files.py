"""A wrong path can name a disk image or a device where a key, a certificate or a CRL belongs.
Every reader of such files refuses it unread, and states the limit."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from ciphermq import deployment
from ciphermq._common import clock, textfile
from ciphermq.crypto.pki import crl_file
from ciphermq.crypto.pki import tls as web_tls
from ciphermq.crypto.pki.authority import CaDirectory
from ciphermq.database.address import DatabaseAddress
from ciphermq.errors import CipherMQError
from ciphermq.identity import files, pem_files
from ciphermq.transport import tls

LIMIT = "over 64 MiB"


def make_huge(path: Path) -> Path:
    path.touch(0o600)
    os.truncate(path, 1 << 36)  # a sparse file, which no reader could hold in memory
    return path


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("made") / "home"
    return deployment.make(path, now_ms=clock.now_ms(), passphrase=None).home


@pytest.fixture
def home(made: Path, tmp_path: Path) -> Path:
    return shutil.copytree(made, tmp_path / "home")


@pytest.mark.parametrize("name", ["server.crt", "server.key", "ca.crt", "crl.pem"])
def test_tls_refuses_a_huge_file(home: Path, name: str) -> None:
    server = home / "server"
    make_huge(server / name)
    with pytest.raises(CipherMQError, match=f"{name}.*{LIMIT}"):
        tls.server_context(
            certificate=server / "server.crt",
            key=server / "server.key",
            authority=server / "ca.crt",
            revocations=server / "crl.pem",
        )


@pytest.mark.parametrize(
    ("name", "read"),
    [
        (files.CERTIFICATE, lambda path: files.read_certificate(path.parent)),
        (files.CA_CERTIFICATES, lambda path: files.read_ca_certificates(path.parent)),
        (files.CRL, lambda path: files.read_crls(path.parent)),
        ("ca.crt", lambda path: CaDirectory(path.parent)),
        ("crl.pem", lambda path: crl_file.read(path, ())),
        ("import.pem", pem_files.read),
        ("db.pem", lambda path: DatabaseAddress(f"host=db sslrootcert={path}").completed()),
    ],
)
def test_a_reader_refuses_a_huge_file(
    tmp_path: Path, name: str, read: Callable[[Path], object]
) -> None:
    with pytest.raises(CipherMQError, match=LIMIT):
        read(make_huge(tmp_path / name))


@pytest.mark.parametrize("read", [textfile.read_pem, web_tls.client_context])
def test_an_endless_device_is_refused(read: Callable[[Path], object]) -> None:
    with pytest.raises(OSError, match=LIMIT):
        read(Path("/dev/zero"))


def test_the_check_for_openssl_leaves_a_pipe_unread() -> None:
    source, sink = os.pipe()
    os.write(sink, b"a certificate")
    os.close(sink)
    with os.fdopen(source, "rb") as pipe:
        textfile.check_pem_size(Path(f"/dev/fd/{source}"))
        assert pipe.read() == b"a certificate"


@pytest.mark.needs("proxy")
@pytest.mark.parametrize("setting", ["chain_file", "key_file", "ca_file", "dh_file"])
def test_the_proxy_refuses_a_huge_file(home: Path, setting: str) -> None:
    from ciphermq.proxy.model import Configuration, TlsSettings
    from ciphermq.proxy.session.tls import TlsContexts

    given = {"chain_file": f"{home}/server/server.crt", "key_file": f"{home}/server/server.key"}
    given[setting] = str(make_huge(home / "huge"))
    with pytest.raises(CipherMQError, match=f"huge.*{LIMIT}"):
        _ = TlsContexts(Configuration(ingress=TlsSettings(**given))).for_clients
