"""A context of `ciphermq.zmq` loads a renewed certificate by itself, and no unusable one.

`tests/system/key_changes` follows the manual's renewal with running sockets.
"""

from __future__ import annotations

import getpass
import shutil
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from ciphermq._common import limits
from ciphermq.errors import CertificateError, WaitTimeout
from ciphermq.identity.identity import Identity
from ciphermq.transport import tls
from ciphermq.zmq import TlsDealer, TlsRouter, client_context, server_context
from support.queues.deployment import make_deployment, now_ms
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, until


@pytest.fixture(autouse=True)
def checks_at_every_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TRUST_POLL", 0.0)
    monkeypatch.setattr(getpass, "getpass", lambda *_, **__: pytest.fail("a context has prompted"))


@pytest.fixture
def warned(caplog: pytest.LogCaptureFixture) -> Callable[[], list[str]]:
    caplog.set_level("WARNING", "ciphermq.zmq")
    return lambda: [record.getMessage() for record in caplog.records]


def presented(client: ssl.SSLContext, server: ssl.SSLContext) -> dict[str, int]:
    """Make a handshake in memory, and return the serial number that each side has presented."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    at_client = client.wrap_bio(down, up, server_hostname="localhost")
    at_server = server.wrap_bio(up, down, server_side=True)
    for session in (at_client, at_server) * 2:
        with suppress(ssl.SSLWantReadError):
            session.do_handshake()
    seen = {"server": at_client.getpeercert(True), "client": at_server.getpeercert(True)}
    tls.check_issuer(server, seen["client"])
    return {role: x509.load_der_x509_certificate(der).serial_number for role, der in seen.items()}


@dataclass
class Holder:
    """One side of a connection, whose files a test replaces."""

    certificates: Certificates
    role: str
    contexts: dict[str, ssl.SSLContext]

    @property
    def name(self) -> str:
        return "server" if self.role == "server" else "alice"

    def path(self, kind: str) -> Path:
        return self.certificates.path(self.name, kind)

    def issue(self, **dates: Any) -> int:
        """Replace the certificate and the key, and return the new serial number."""
        authority: Any = self.certificates.authority
        authority.issue_client = partial(authority.issue_client, replace=True)
        self.certificates.issue(self.name, server=self.role == "server", **dates)
        return self.certificates.serial

    def take(self, name: str, *kinds: str) -> None:
        """Replace files by those that were issued under `name`."""
        for kind in kinds:
            shutil.copy(self.certificates.path(name, kind), self.path(kind))

    def presents(self) -> int:
        return presented(**self.contexts)[self.role]


def contexts(certificates: Certificates, **more: Any) -> dict[str, ssl.SSLContext]:
    def files(name: str) -> dict[str, Any]:
        return {
            "certificate": certificates.path(name, "crt"),
            "key": certificates.path(name, "key"),
            "authority": certificates.authority.path / "ca.crt",
            "revocations": certificates.authority.path / "crl.pem",
        } | more

    return {"client": client_context(**files("alice")), "server": server_context(**files("server"))}


@pytest.fixture(params=["client", "server"])
def holder(request: pytest.FixtureRequest, certificates: Certificates) -> Holder:
    return Holder(certificates, request.param, contexts(certificates))


@pytest.mark.parametrize("more", [{}, {"revocations": None}], ids=["with a CRL", "without a CRL"])
def test_each_renewal_is_used_for_the_next_session(
    holder: Holder, more: dict[str, Any], warned: Any
) -> None:
    holder.contexts = contexts(holder.certificates, **more)
    for _ in range(2):
        serial = holder.issue()
        assert holder.presents() == serial
    assert warned() == []


def test_a_server_whose_ca_file_is_gone_refuses_the_client(certificates: Certificates) -> None:
    both = contexts(certificates)
    (certificates.authority.path / "ca.crt").unlink()
    with pytest.raises(CertificateError, match=r"ca\.crt"):
        presented(**both)


def without_its_key(holder: Holder) -> None:
    key = holder.path("key").read_bytes()
    holder.issue()
    holder.path("key").write_bytes(key)


def half_written(holder: Holder) -> None:
    holder.issue()
    holder.path("crt").write_bytes(holder.path("crt").read_bytes()[:300])


def with_a_damaged_key(holder: Holder) -> None:
    holder.issue()
    holder.path("key").write_bytes(holder.path("key").read_bytes()[:100])


def with_an_encrypted_key(holder: Holder) -> None:
    holder.issue()
    holder.certificates.encrypted(holder.name, b"never given", holder.path("key"))


def missing(holder: Holder) -> None:
    holder.path("crt").unlink()


def expired(holder: Holder) -> None:
    holder.issue(days=(-30, -1))


def postdated(holder: Holder) -> None:
    holder.issue(days=(2, 30))


def revoked(holder: Holder) -> None:
    holder.issue()
    holder.certificates.revoke_last()


def of_the_other_role(holder: Holder) -> None:
    holder.certificates.issue("other", server=holder.role == "client")
    holder.take("other", "crt", "key")


def of_another_client(holder: Holder) -> None:
    holder.certificates.issue("bob")
    holder.take("bob", "crt", "key")


def of_another_ca(holder: Holder) -> None:
    other = Holder(Certificates(holder.certificates.directory / "other"), holder.role, {})
    other.issue()
    for kind in ("crt", "key"):
        shutil.copy(other.path(kind), holder.path(kind))


def with_another_type_of_key(holder: Holder) -> None:
    old = x509.load_pem_x509_certificate(holder.path("crt").read_bytes())
    key = ed25519.Ed25519PrivateKey.generate()
    ca_key: Any = load_pem_private_key(
        (holder.certificates.authority.path / "ca.key").read_bytes(), None
    )
    new = x509.CertificateBuilder(
        old.issuer,
        old.subject,
        key.public_key(),
        x509.random_serial_number(),
        old.not_valid_before_utc,
        old.not_valid_after_utc,
        list(old.extensions),
    ).sign(ca_key, SHA384())
    holder.path("crt").write_bytes(new.public_bytes(Encoding.PEM))
    text = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    holder.path("key").write_bytes(text)


@pytest.mark.parametrize(
    "replace",
    [
        without_its_key,
        half_written,
        with_a_damaged_key,
        with_an_encrypted_key,
        missing,
        expired,
        postdated,
        revoked,
        of_the_other_role,
        of_another_client,
        of_another_ca,
        with_another_type_of_key,
    ],
)
def test_an_unusable_pair_leaves_the_old_one_in_use_with_one_warning(
    holder: Holder, replace: Callable[[Holder], None], warned: Any
) -> None:
    old = holder.presents()
    replace(holder)
    assert [holder.presents(), holder.presents()] == [old, old]
    (warning,) = warned()
    assert str(holder.path("crt").with_suffix("")) in warning
    repaired = holder.issue()
    assert holder.presents() == repaired


def test_a_certificate_that_arrives_before_its_key_is_loaded_with_the_key(holder: Holder) -> None:
    old, old_key = holder.presents(), holder.path("key").read_bytes()
    new, new_key = holder.issue(), holder.path("key").read_bytes()
    holder.path("key").write_bytes(old_key)
    assert holder.presents() == old
    holder.path("key").write_bytes(new_key)
    assert holder.presents() == new


def test_a_new_key_is_opened_with_the_passphrase_that_was_given(holder: Holder) -> None:
    holder.contexts = contexts(holder.certificates, passphrase="correct horse")
    serial = holder.issue()
    holder.certificates.encrypted(holder.name, b"correct horse", holder.path("key"))
    assert holder.presents() == serial


def test_relative_paths_survive_a_change_of_directory(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch, warned: Any
) -> None:
    holder = Holder(certificates, "client", contexts(certificates))
    monkeypatch.chdir(certificates.directory)
    holder.contexts["client"] = client_context(
        certificate="alice.crt", key="alice.key", authority="ca/ca.crt", revocations="ca/crl.pem"
    )
    monkeypatch.chdir("/")
    serial = holder.issue()
    assert (holder.presents(), warned()) == (serial, [])


@pytest.mark.parametrize("is_mounted", [False, True])
def test_an_encrypted_identity_is_renewed_without_its_passphrase(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_mounted: bool
) -> None:
    """A read-only identity stores its renewed certificate and its CRLs in its state directory."""
    made = make_deployment(tmp_path / "bank")
    path = made.add("carol", passphrase="correct horse")
    if is_mounted:
        monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "state"))
    carol = Identity.load(path, "correct horse")
    client = client_context(identity=path, passphrase="correct horse")
    place = made.server_dir
    server = server_context(
        certificate=place / "server.crt", key=place / "server.key", authority=place / "ca.crt"
    )
    (path / "key.pass").unlink()  # after a change of the passphrase, the old one can't open it
    public_key: Any = carol.certificate.public_key()
    renewed = made.authority.issue_client("carol", public_key, now_ms=now_ms() + 1000)
    carol.directory.store_certificate(renewed)
    assert presented(client, server)["client"] == renewed.serial_number

    servers = presented(client, server)["server"]
    carol.install_crl(made.authority.issue_crl(now_ms=now_ms(), revoke=[servers]).der)
    with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
        presented(client, server)


@pytest.mark.extended
def test_sockets_that_only_wait_warn_before_their_certificates_expire(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch, warned: Any
) -> None:
    made = contexts(certificates, revocations=None)
    with (
        TlsRouter(made["server"]) as router,
        TlsDealer(made["client"], server_name="localhost") as dealer,
    ):
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        dealer.connect(f"tcp://127.0.0.1:{port}")
        dealer.send(b"hello")
        router.recv(timeout=TIMEOUT)
        assert warned() == []
        real = time.time_ns
        monkeypatch.setattr(time, "time_ns", lambda: real() + 360 * limits.DAY * 10**9)

        def both_have_warned() -> bool:
            for socket in (router, dealer):
                with suppress(WaitTimeout):
                    socket.recv(timeout=0.01)
            return len(warned()) >= 2

        until(both_have_warned)
        assert dealer.sessions == 1
    alice, server = sorted(warned())
    assert "alice.crt expires in 4 days" in alice
    assert "server.crt expires in 4 days" in server
