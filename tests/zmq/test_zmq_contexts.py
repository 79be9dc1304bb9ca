"""Contexts for `ciphermq.zmq`: of files, of identities, and the warnings about expiry."""

from __future__ import annotations

import shutil
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import ciphermq.zmq
import ciphermq.zmq.asyncio
import zmq
from ciphermq._common import limits
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki.profiles import CRL_LIFETIME
from ciphermq.errors import IdentityNotFound, PassphraseError, TlsFailed, UsageError, WaitTimeout
from ciphermq.identity import enrol, tokens
from ciphermq.identity.identity import Identity
from ciphermq.identity.tokens import TokenPlan
from ciphermq.zmq import TlsReq, TlsRouter, client_context, server_context
from ciphermq.zmq.protocol import limits as zmq_limits
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.security.certificates import Certificates
from support.security.odd_certificates import DAY_MS
from support.security.softhsm import PIN, make_softhsm
from support.waiting import TIMEOUT

PHRASE = "correct horse"


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    """Alice's keys are in the clear, carol's under a passphrase."""
    made = make_deployment(tmp_path_factory.mktemp("bank"), clients=["alice"])
    made.add("carol", passphrase=PHRASE)
    return made


def of_server(bank: Deployment, **more: Any) -> ssl.SSLContext:
    place = bank.server_dir
    files = {
        "certificate": place / "server.crt",
        "key": place / "server.key",
        "authority": place / "ca.crt",
        "revocations": place / "crl.pem",
    }
    return server_context(**files | more)


def files_of(path: Path) -> dict[str, Any]:
    """Return the identity's files as separate arguments for a context."""
    return {
        "certificate": path / "cert.pem",
        "key": path / "key.pem",
        "authority": path / "ca.crt",
        "revocations": path / "crl.pem",
    }


@pytest.fixture
def known_as(bank: Deployment) -> Iterator[Any]:
    """Asks a server, with a client's context, whom it takes the client for."""
    done = threading.Event()
    with TlsRouter(of_server(bank)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")

        def serve() -> None:
            while not done.is_set():
                try:
                    peer, _ = router.recv(timeout=0.05)
                except WaitTimeout:
                    continue
                router.send(peer, (peer.client or "nobody").encode())

        def ask(tls: ssl.SSLContext) -> str:
            with TlsReq(tls, server_name="localhost") as client:
                client.connect(f"tcp://127.0.0.1:{port}")
                client.send(b"who am I?")
                return client.recv(timeout=TIMEOUT).decode()

        thread = threading.Thread(target=serve)
        thread.start()
        yield ask
        done.set()
        thread.join()


# --- identities -----------------------------------------------------------------------------------


def test_an_identity_alone_is_enough_for_a_client_context(bank: Deployment, known_as: Any) -> None:
    assert known_as(client_context(identity=bank.identity("alice"))) == "alice"
    assert known_as(client_context(identity=str(bank.identity("carol")), passphrase=PHRASE)) == (
        "carol"
    )
    assert known_as(client_context(identity=bank.load("alice"))) == "alice"


def test_an_identity_is_found_as_the_queue_finds_it(
    bank: Deployment, known_as: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_HOME", str(bank.home))
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", PHRASE)
    assert known_as(client_context(identity="carol")) == "carol"
    with pytest.raises(IdentityNotFound, match="'nobody'"):
        client_context(identity="nobody")


def test_a_passphrase_opens_the_key_through_the_file_beside_it(
    bank: Deployment, known_as: Any
) -> None:
    files = files_of(bank.identity("carol"))
    assert known_as(client_context(**files, passphrase=PHRASE)) == "carol"
    with pytest.raises(PassphraseError, match="carol"):
        client_context(**files, passphrase="another")
    with pytest.raises(PassphraseError, match=r"key\.pem.*no passphrase"):
        client_context(**files)
    with pytest.raises(PassphraseError):
        client_context(identity=bank.identity("carol"), passphrase="another")


def test_an_unencrypted_key_ignores_the_passphrase(bank: Deployment, known_as: Any) -> None:
    files = files_of(bank.identity("alice"))
    assert known_as(client_context(**files, passphrase=PHRASE)) == "alice"


def test_a_key_encrypted_by_another_tool_needs_its_passphrase(
    tmp_path: Path, certificates: Certificates
) -> None:
    """Another tool encrypts the key directly with the passphrase, without a file beside the key."""
    certificates.issue("dave")
    key = certificates.encrypted("dave", PHRASE.encode(), tmp_path / "dave.key")
    more = {
        "certificate": certificates.path("dave", "crt"),
        "authority": certificates.authority.path / "ca.crt",
    }
    client_context(**more, key=key, passphrase=PHRASE)
    with pytest.raises(PassphraseError, match="wrong"):
        client_context(**more, key=key, passphrase="another")
    with pytest.raises(PassphraseError, match="no passphrase"):
        client_context(**more, key=key)


@pytest.mark.extended
def test_an_identity_on_a_token_gives_a_working_context(
    bank: Deployment, known_as: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The certificate's key is on the token, and a second key does TLS.

    Then the identity's files are wrapped by the token too.
    """
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    token = make_softhsm(tmp_path / "hsm", monkeypatch).token()
    path = bank.identity("erin")
    url, server_name = bank.made.broker()
    enrol.create(
        path,
        name="erin",
        url=url,
        server_name=server_name,
        authority=bank.authority,
        now_ms=now_ms(),
        cost=CHEAP,
        plan=TokenPlan(token=token, signing=True),
    )
    assert known_as(client_context(identity=path)) == "erin"
    tokens.wrap_identity(path, token, token.make_rsa("kek", 2048), phrase=None)
    assert known_as(client_context(identity=path)) == "erin"
    with pytest.raises(PassphraseError, match=r"client_context\(identity="):
        client_context(
            certificate=path / "tls-cert.pem", key=path / "tls-key.pem", authority=path / "ca.crt"
        )


@pytest.mark.parametrize("extra", ["certificate", "key", "authority", "revocations"])
def test_an_identity_and_files_together_are_refused(bank: Deployment, extra: str) -> None:
    path = bank.identity("alice")
    with pytest.raises(UsageError, match="either"):
        client_context(identity=path, **{extra: files_of(path)[extra]})


def test_incomplete_or_conflicting_arguments_are_refused(bank: Deployment) -> None:
    files = files_of(bank.identity("alice"))
    with pytest.raises(UsageError, match="no CA"):
        client_context()
    with pytest.raises(UsageError, match="key together"):
        client_context(authority=files["authority"], key=files["key"])
    with pytest.raises(UsageError, match="open already"):
        client_context(identity=Identity.load(bank.identity("alice")), passphrase=PHRASE)


# --- expired and unsuitable certificates ----------------------------------------------------------


@pytest.fixture
def warned(caplog: pytest.LogCaptureFixture) -> Any:
    """What has been warned about."""
    caplog.set_level("WARNING", "ciphermq.zmq")
    return lambda: [record.getMessage() for record in caplog.records]


def server_files(certificates: Certificates, name: str) -> dict[str, Any]:
    return {
        "certificate": certificates.path(name, "crt"),
        "key": certificates.path(name, "key"),
        "authority": certificates.authority.path / "ca.crt",
    }


def test_valid_files_get_no_warning(bank: Deployment, warned: Any) -> None:
    of_server(bank)
    client_context(identity=bank.identity("alice"))
    client_context(**files_of(bank.identity("alice")))
    assert warned() == []


@pytest.mark.parametrize(
    ("days", "said"), [((-30, -1), "expired on"), ((-30, 3), "expires in 2 days")]
)
def test_an_expiring_certificate_gets_a_warning(
    certificates: Certificates, warned: Any, days: tuple[int, int], said: str
) -> None:
    certificates.issue("old", server=True, days=days)
    files = server_files(certificates, "old")
    server_context(**files)
    (sentence,) = warned()
    assert f"{files['certificate']} {said}" in sentence


def test_an_expired_identity_gets_a_warning(bank: Deployment, warned: Any) -> None:
    client_context(identity=bank.add("frank", lifetime=-60))
    assert any("'frank' expired" in sentence for sentence in warned())


def test_a_certificate_for_the_wrong_role_gets_a_warning(bank: Deployment, warned: Any) -> None:
    """A client's certificate can't serve.

    Without the warning, only the clients would report that.
    """
    path = bank.identity("alice")
    server_context(**files_of(path))
    (sentence,) = warned()
    assert f"{path / 'cert.pem'} is not for a server" in sentence
    place = bank.server_dir
    client_context(
        certificate=place / "server.crt", key=place / "server.key", authority=place / "ca.crt"
    )
    assert "server.crt is not for a client" in warned()[-1]


def test_an_expired_crl_gets_a_warning(tmp_path: Path, warned: Any) -> None:
    certificates = Certificates(tmp_path)
    certificates.renew_crl(at_ms=int(time.time() * 1000) - 60 * 86_400_000)
    crl = shutil.copy(certificates.authority.path / "crl.pem", tmp_path / "list.pem")
    server_context(**server_files(certificates, "server"), revocations=crl)
    (sentence,) = warned()
    assert f"{crl} expired" in sentence


def test_an_idle_service_loads_newer_crls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, warned: Any
) -> None:
    """Nothing tells it of the next CRL: it checks the file when a session begins."""
    monkeypatch.setattr(limits, "TRUST_POLL", 0.0)
    place = make_deployment(tmp_path, clients=["alice", "bob"])
    place.issue_short_list(now_ms() - 60 * DAY_MS)
    text = (place.ca_dir / "crl.pem").read_bytes()
    (place.server_dir / "crl.pem").write_bytes(text)
    with TlsRouter(of_server(place)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")

        def let_in(name: str) -> bool:
            tls = client_context(**files_of(place.identity(name)))
            with TlsReq(tls, server_name="localhost") as client:
                client.connect(f"tcp://127.0.0.1:{port}")
                client.send(b"hello", timeout=TIMEOUT)
                done = threading.Event()
                answering = threading.Thread(target=answer, args=(router, done))
                answering.start()
                try:
                    return client.recv(timeout=TIMEOUT) == b"hello"
                except TlsFailed:
                    return False
                finally:
                    done.set()
                    answering.join()

        assert not let_in("alice")
        place.revoke()
        assert let_in("alice")
        # A newer CRL from the same second is loaded too, but not an older CRL or another CA's.
        place.revoke("alice")
        assert not let_in("alice")
        (place.server_dir / "crl.pem").write_bytes(text)
        assert not let_in("alice")
        assert let_in("bob")
    assert "expired on" in warned()[0]


@pytest.mark.extended
def test_a_service_that_only_waits_is_warned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, warned: Any
) -> None:
    monkeypatch.setattr(limits, "TRUST_POLL", 0.0)
    place = make_deployment(tmp_path)
    with TlsRouter(of_server(place)) as router:
        router.socket.bind_to_random_port("tcp://127.0.0.1")
        now, monotonic = time.time_ns, time.monotonic
        later = CRL_LIFETIME - 5 * limits.DAY
        monkeypatch.setattr(time, "time_ns", lambda: now() + later * 10**9)
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + later)
        with pytest.raises(WaitTimeout):
            router.recv_multipart(timeout=2 * zmq_limits.ZMQ_TICK)
    assert "CRL 1 expires in" in warned()[0]


def answer(router: TlsRouter, done: threading.Event) -> None:
    while not done.is_set():
        with suppress(WaitTimeout):
            peer, parts = router.recv_multipart(timeout=0.02)
            router.send_multipart(peer, parts, timeout=TIMEOUT)


# --- names ----------------------------------------------------------------------------------------


def test_the_sockets_for_an_event_loop_have_the_same_names() -> None:
    assert ciphermq.zmq.asyncio.__all__ == ciphermq.zmq.__all__
    of_their_own = {"TlsDealer", "TlsReq", "TlsRouter"}
    for name in ciphermq.zmq.__all__:
        here, there = getattr(ciphermq.zmq, name), getattr(ciphermq.zmq.asyncio, name)
        assert (here is there) is (name not in of_their_own)


def test_a_zeromq_context_in_place_of_the_tls_context_is_named() -> None:
    with zmq.Context() as context:
        with pytest.raises(UsageError, match=r"TLS context, not a zmq\..*server_context"):
            TlsRouter(context)
        with pytest.raises(UsageError, match=r"TLS context, not a zmq\..*client_context"):
            TlsReq(context, server_name="localhost")
