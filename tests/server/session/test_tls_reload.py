"""Certificates, keys, CAs and CRLs that are replaced under a running broker."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq import deployment as real
from ciphermq._common import disk
from ciphermq.crypto.pki import keyfile
from ciphermq.crypto.pki.authority import Authority
from ciphermq.errors import AccessRefused, TlsFailed
from ciphermq.protocol.cmq2.frames import Close, Consume, Declare, Frame, Ping, Status
from ciphermq.server.certificates import tls_reload
from support.queues.deployment import Deployment, make_deployment
from support.queues.server_rig import Client, Rig, batch, now_ms
from support.security.odd_certificates import DAY_MS
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

SOON = {"reload_seconds": 0.02}
Start = Callable[..., Any]
over_each_transport = pytest.mark.parametrize(
    "zmq", [False, pytest.param(True, marks=pytest.mark.needs("zmq"))], ids=["tcp", "zmq"]
)


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return make_deployment(tmp_path_factory.mktemp("reload"), ["alice", "bob"])


@pytest.fixture
def deployment(template: Deployment, tmp_path: Path) -> Deployment:
    """A copy for each test, since they change it."""
    return template.copy(tmp_path / "deployment")


@pytest.fixture(autouse=True)
def short_settle(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests replace several files without yielding to the loop, so any delay is enough."""
    monkeypatch.setattr(tls_reload, "_SETTLE", 0.01)


async def more_checks(rig: Rig) -> None:
    """Wait until the broker has checked its files twice more."""
    reloader, checks = rig.broker.server._tls, []
    reload = reloader._reload

    async def counted(*, requested: bool) -> bool:
        checks.append(await reload(requested=requested))
        return checks[-1]

    reloader._reload = counted
    await until_async(lambda: len(checks) >= 2)


def reloads(rig: Rig, *, failed: bool = False) -> int:
    server = rig.broker.server.status()["server"]
    return int(server["tls_reloads_failed" if failed else "tls_reloads"])


def renew_server(deployment: Deployment) -> int:
    """A new certificate for the broker's key; its serial."""
    made = real.renew_server(deployment.made, deployment.authority, now_ms=now_ms())
    return made.serial_number


async def served(rig: Rig, *, zmq: bool = False) -> int:
    """The serial of the certificate that the broker presents now."""
    client = await rig.client("bob", zmq=zmq)
    serial = x509.load_der_x509_certificate(client.link.peer_certificate).serial_number
    await client.leave()
    return serial


# --- revoked --------------------------------------------------------------------------------------


@over_each_transport
async def test_only_the_revoked_client_is_disconnected(
    start: Start, deployment: Deployment, zmq: bool
) -> None:
    rig = await start(tls=SOON, zmq=zmq)
    alice, again = await rig.client("alice", zmq=zmq), await rig.client("alice", zmq=zmq)
    bob = await rig.client("bob", zmq=zmq)
    admin = await rig.client("admin")
    await alice.ask(Declare, queue={"name": "hers"})
    assert await alice.send(batch(to="hers", receivers=("alice",))) == ""
    await alice.ask(Consume, queue="hers", credit=1)
    await alice.until(lambda: alice.deliveries)
    deployment.revoke("alice")
    for client in (alice, again):
        error = await client.ended()
        assert isinstance(error, AccessRefused)
        assert re.search(r"'alice'.*serial.*revoked.*CRL 2", str(error))
    with pytest.raises(TlsFailed, match="revoked"):
        await rig.client("alice", zmq=zmq)
    # What she held is back in its queue, and the others have not noticed.
    await until_async(lambda: rig.broker.queue("hers") == (1, 0))
    assert await bob.ask(Ping) is None
    status = (await admin.ask(Status))["server"]
    assert (status["clients_shut_out"], status["crl_number"]) == (2, 2)


async def test_a_revoked_clients_last_frames_are_ignored(
    start: Start, deployment: Deployment
) -> None:
    rig = await start(tls=SOON)
    bob = await rig.registered("bob")

    class Last(Client):
        """A client that publishes once more after the broker's CLOSE."""

        def on_frame(self, frame: Frame) -> None:
            if isinstance(frame, Close):
                self.publish(batch(to="bob"))
            super().on_frame(frame)

    alice = await rig.client("alice")
    last = Last("alice")
    last.link = alice.link
    alice.link.attach(last.on_frame, last.on_lost)
    assert await last.send(batch(to="bob")) == ""
    deployment.revoke("alice")
    assert isinstance(await last.ended(), AccessRefused)
    await until_async(lambda: rig.broker.server.acceptor.connections == 1)
    assert await bob.ask(Ping) is None
    assert rig.broker.queue("bob") == (1, 0)


async def test_a_handshake_that_began_before_the_revocation_is_refused(
    start: Start, deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    """The handshake still uses the old TLS context, so TLS itself accepts the certificate."""
    rig = await start(tls=SOON)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    context = deployment.load("alice").ssl_context()
    alice = context.wrap_bio(incoming, outgoing, server_hostname="localhost")
    reader, writer = await asyncio.open_connection("127.0.0.1", rig.broker.port)
    with pytest.raises(ssl.SSLWantReadError):
        alice.do_handshake()
    writer.write(outgoing.read())
    incoming.write(await reader.read(65536))
    deployment.revoke("alice")
    await until_async(lambda: reloads(rig) == 1)
    while True:
        try:
            alice.do_handshake()
            break
        except ssl.SSLWantReadError:
            incoming.write(await reader.read(65536))
    writer.write(outgoing.read())
    async with asyncio.timeout(TIMEOUT):
        while await reader.read(65536):
            pass
    writer.close()
    await writer.wait_closed()
    assert rig.broker.server.acceptor.counters["refused"] == 1
    assert re.search("revoked.*CRL 2", caplog.text)
    assert not rig.broker.server.context.sessions


async def test_clients_of_a_removed_ca_are_disconnected(
    start: Start, deployment: Deployment, tmp_path: Path
) -> None:
    other = make_deployment(tmp_path / "other", ["carol"])
    server, identity = deployment.server_dir, deployment.made.identities / "carol"
    other.identity("carol").rename(identity)

    def trust(name: str, directory: Path, *whom: Deployment) -> None:
        text = b"".join((one.ca_dir / name).read_bytes() for one in whom)
        (directory / name).write_bytes(text)

    for directory in (server, identity):
        trust("ca.crt", directory, deployment, other)
        trust("crl.pem", directory, deployment, other)
    rig = await start(tls=SOON)
    carol, bob = await rig.client("carol"), await rig.client("bob")
    trust("ca.crt", server, deployment)
    trust("crl.pem", server, deployment)
    error = await carol.ended()
    assert isinstance(error, AccessRefused)
    assert "not trusted" in str(error)
    with pytest.raises(TlsFailed, match="trust"):
        await rig.client("carol")
    assert await bob.ask(Ping) is None


# --- renewed --------------------------------------------------------------------------------------


@over_each_transport
async def test_a_renewed_certificate_is_presented_to_the_next_client(
    start: Start, deployment: Deployment, zmq: bool
) -> None:
    rig = await start(tls=SOON, zmq=zmq)
    alice = await rig.client("alice", zmq=zmq)
    first = await served(rig, zmq=zmq)
    second = renew_server(deployment)
    await until_async(lambda: reloads(rig) == 1)
    assert first != second
    assert await served(rig, zmq=zmq) == second
    assert await alice.ask(Ping) is None


async def test_a_new_certificate_is_used_once_its_key_is_written_too(
    start: Start, deployment: Deployment
) -> None:
    rig = await start(tls=SOON)
    first = await served(rig)
    key = keyfile.new_key(ec.SECP256R1())
    made = deployment.authority.issue_server(real.DEFAULT_HOSTS, key.public_key(), now_ms=now_ms())
    server = deployment.server_dir
    (server / "server.crt").write_bytes(made.public_bytes(Encoding.PEM))
    await until_async(lambda: reloads(rig, failed=True) == 1)
    assert await served(rig) == first
    keyfile.write_key(server / "server.key", key, None, replace=True)
    await until_async(lambda: reloads(rig) == 1)
    assert await served(rig) == made.serial_number


async def test_with_reload_seconds_zero_files_are_reloaded_only_on_request(
    start: Start, deployment: Deployment
) -> None:
    rig = await start(tls={"reload_seconds": 0.0})
    first = await served(rig)
    second = renew_server(deployment)
    assert await served(rig) == first
    rig.broker.server.reread()
    await until_async(lambda: reloads(rig) == 1)
    assert await served(rig) == second
    rig.broker.server.reread()  # a requested reload counts even if nothing has changed
    await until_async(lambda: reloads(rig) == 2)


# --- what is wrong with the new ones --------------------------------------------------------------


def half(deployment: Deployment) -> None:
    path = deployment.server_dir / "server.crt"
    path.write_bytes(path.read_bytes()[:300])


def no_key(deployment: Deployment) -> None:
    (deployment.server_dir / "server.key").unlink()


def other_key(deployment: Deployment) -> None:
    key = keyfile.new_key(ec.SECP256R1())
    keyfile.write_key(deployment.server_dir / "server.key", key, None, replace=True)


def expired_certificate(deployment: Deployment) -> None:
    key = keyfile.read_key(deployment.server_dir / "server.key", None).public_key()
    made = deployment.authority.issue_server(real.DEFAULT_HOSTS, key, now_ms=now_ms(), lifetime=-60)
    (deployment.server_dir / "server.crt").write_bytes(made.public_bytes(Encoding.PEM))


def not_yet(deployment: Deployment) -> x509.Certificate:
    """As if it were copied from the CA's machine: no former certificate is beside it."""
    path = deployment.server_dir / "server.crt"
    present = x509.load_pem_x509_certificate(path.read_bytes())
    new = deployment.authority.successor(present, now_ms() + 3 * DAY_MS)
    disk.write_file(path, new.public_bytes(Encoding.PEM), replace=True)
    return new


def no_crl(deployment: Deployment) -> None:
    (deployment.server_dir / "crl.pem").unlink()


def empty_crl(deployment: Deployment) -> None:
    (deployment.server_dir / "crl.pem").write_bytes(b"")


def expired_crl(deployment: Deployment) -> None:
    deployment.issue_short_list(now_ms() - 60 * DAY_MS)
    text = (deployment.ca_dir / "crl.pem").read_bytes()
    (deployment.server_dir / "crl.pem").write_bytes(text)


def bad_ca(deployment: Deployment) -> None:
    (deployment.server_dir / "ca.crt").write_text("nobody")


def stray_ca_key(deployment: Deployment) -> None:
    (deployment.server_dir / "ca.key").write_text("secret")
    renew_server(deployment)


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (half, r"server\.crt"),
        (no_key, r"server\.key.*exist"),
        (other_key, r"server\.key.*server\.crt"),
        (expired_certificate, r"server\.crt expired"),
        (not_yet, r"server\.crt.*clock"),
        (no_crl, r"crl\.pem.*exist"),
        (empty_crl, r"crl\.pem"),
        (expired_crl, r"2 expired on"),
        (bad_ca, r"ca\.crt"),
        (stray_ca_key, r"ca\.key"),
    ],
)
async def test_bad_files_leave_the_former_in_use(
    start: Start,
    deployment: Deployment,
    caplog: pytest.LogCaptureFixture,
    spoil: Callable[[Deployment], None],
    why: str,
) -> None:
    rig = await start(tls=SOON)
    alice, first = await rig.client("alice"), await served(rig)
    saved = {path: path.read_bytes() for path in deployment.server_dir.iterdir() if path.is_file()}
    spoil(deployment)
    await until_async(lambda: reloads(rig, failed=True) == 1)
    assert await served(rig) == first
    assert await alice.ask(Ping) is None
    await more_checks(rig)
    said = [record for record in caplog.records if record.levelno == logging.ERROR]
    (record,) = said
    assert re.search(why, str(record.__dict__)), record.__dict__
    (deployment.server_dir / "ca.key").unlink(missing_ok=True)
    for path, data in saved.items():
        path.write_bytes(data)
        path.chmod(0o600 if path.suffix == ".key" else 0o644)
    await until_async(lambda: reloads(rig) >= 1)
    assert await served(rig) == first


@pytest.mark.parametrize("spoil", [not_yet, expired_certificate])
async def test_a_refusal_that_quotes_the_clock_is_not_repeated_every_minute(
    start: Start, deployment: Deployment, spoil: Callable[[Deployment], object]
) -> None:
    rig = await start(tls=SOON)
    spoil(deployment)
    await until_async(lambda: reloads(rig, failed=True) == 1)
    rig.broker.server._tls._now_ms = lambda: now_ms() + 120_000
    await more_checks(rig)
    assert reloads(rig, failed=True) == 1


async def test_an_older_crl_is_refused(start: Start, deployment: Deployment) -> None:
    rig = await start(tls=SOON)
    before = (deployment.server_dir / "crl.pem").read_bytes()
    deployment.revoke("alice")
    await until_async(lambda: reloads(rig) == 1)
    (deployment.server_dir / "crl.pem").write_bytes(before)
    await until_async(lambda: reloads(rig, failed=True) == 1)
    with pytest.raises(TlsFailed, match="revoked"):
        await rig.client("alice")


async def test_revocation_works_despite_another_bad_file(
    start: Start, deployment: Deployment
) -> None:
    rig = await start(tls=SOON)
    alice, bob = await rig.client("alice"), await rig.client("bob")
    expired_certificate(deployment)
    deployment.revoke("alice")
    assert isinstance(await alice.ended(), AccessRefused)
    # The old TLS context lacks the new CRL, so the broker itself must refuse Alice.
    with pytest.raises(AccessRefused, match="revoked"):
        await rig.client("alice")
    assert await bob.ask(Ping) is None
    assert reloads(rig) == 0
    renew_server(deployment)
    await until_async(lambda: reloads(rig) == 1)
    with pytest.raises(TlsFailed, match="revoked"):
        await rig.client("alice")


async def test_refused_files_are_retried(
    start: Start, deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Files can become usable without changing: time passes, or permissions or a disk are fixed."""
    later = 0
    rig = await start(tls=SOON)
    monkeypatch.setattr(rig.broker.server._tls, "_now_ms", lambda: now_ms() + later)
    made = not_yet(deployment)
    await until_async(lambda: reloads(rig, failed=True) == 1)
    assert await served(rig) != made.serial_number
    later = 3 * DAY_MS
    await until_async(lambda: reloads(rig) == 1)
    assert reloads(rig, failed=True) == 1
    assert rig.broker.server._tls.current.certificate.serial_number == made.serial_number


async def test_another_fault_of_the_same_files_is_logged(
    start: Start, deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    rig = await start(tls=SOON)
    other_key(deployment)
    await until_async(lambda: reloads(rig, failed=True) == 1)
    no_key(deployment)
    await until_async(lambda: re.search(r"server\.key.*exist", caplog.text))
    assert reloads(rig, failed=True) == 2


async def test_files_that_were_caught_half_written_are_complained_about_once(
    start: Start, deployment: Deployment
) -> None:
    """A check between two writes is repeated, and doesn't count as a requested reload."""
    rig = await start(tls=SOON)
    reloader = rig.broker.server._tls
    look = reloader._stamps
    looks: list[Any] = []

    def between() -> Any:
        found = look()
        if not looks and found != reloader._seen:
            found = (None, *found[1:])
            looks.append(found)
        return found

    reloader._stamps = between
    half(deployment)
    await until_async(lambda: bool(looks) and reloads(rig, failed=True) >= 1)
    await more_checks(rig)
    assert reloads(rig, failed=True) == 1


async def test_a_replaced_file_with_the_same_time_and_size_is_reloaded(
    start: Start, deployment: Deployment
) -> None:
    """Archives without timestamps produce such files."""
    path = deployment.server_dir / "server.crt"
    path.write_bytes(path.read_bytes() + b"\n" * (900 - path.stat().st_size))
    before = path.stat()
    rig = await start(tls=SOON)
    key = keyfile.read_key(deployment.server_dir / "server.key", None).public_key()
    made = deployment.authority.issue_server(real.DEFAULT_HOSTS, key, now_ms=now_ms())
    text = made.public_bytes(Encoding.PEM)
    with path.open("r+b") as file:
        file.write(text + b"\n" * (900 - len(text)))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    after = path.stat()
    assert (after.st_mtime_ns, after.st_ino, after.st_size) == (
        before.st_mtime_ns,
        before.st_ino,
        before.st_size,
    )
    await until_async(lambda: current_serial(rig) == made.serial_number)


def current_serial(rig: Rig) -> int:
    return int(rig.broker.server._tls.current.certificate.serial_number)


async def test_a_newer_crl_is_used_despite_a_bad_one_before_it(
    start: Start, deployment: Deployment, tmp_path: Path
) -> None:
    """With two CAs, a bad CRL of one does not block the other's."""
    other = make_deployment(tmp_path / "other", ["carol"])
    server = deployment.server_dir
    for name in ("ca.crt", "crl.pem"):
        text = b"".join((one.ca_dir / name).read_bytes() for one in (other, deployment))
        (server / name).write_bytes(text)
    rig = await start(tls=SOON)
    alice, bob = await rig.client("alice"), await rig.client("bob")
    other.issue_short_list(now_ms() - 60 * DAY_MS)
    deployment.revoke("alice")
    text = b"".join((one.ca_dir / "crl.pem").read_bytes() for one in (other, deployment))
    (server / "crl.pem").write_bytes(text)
    assert isinstance(await alice.ended(), AccessRefused)
    assert await bob.ask(Ping) is None
    assert reloads(rig) == 0


async def test_revoked_clients_are_aborted_if_disconnect_fails(
    start: Start, deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    rig = await start(tls=SOON)
    clients = [await rig.client("alice") for _ in range(3)]

    def broken(_: Exception) -> None:
        raise RuntimeError("a fault of this program")

    for session in rig.broker.server.context.sessions:
        session.disconnect = broken
    deployment.revoke("alice")
    for client in clients:
        await client.ended()
    assert sum(bool(record.exc_info) for record in caplog.records) == 3


# --- warnings -------------------------------------------------------------------------------------


async def test_a_crl_gets_a_warning_ten_days_before_it_expires(
    tmp_path: Path, deployment: Deployment, start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    deployment.issue_short_list(now_ms() - 21 * DAY_MS)
    text = (deployment.ca_dir / "crl.pem").read_bytes()
    (deployment.server_dir / "crl.pem").write_bytes(text)
    rig = await start(tls=SOON)
    assert re.search("CRL 2 .* 8 days", caplog.text)
    assert "ciphermq ca crl" in caplog.text
    deployment.revoke()
    await until_async(lambda: reloads(rig) == 1)
    caplog.clear()
    rig.broker.server.reread()
    await until_async(lambda: reloads(rig) == 2)
    assert "CRL 3 expires" not in caplog.text


async def test_a_revoked_server_certificate_gets_a_warning(
    start: Start, deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    rig = await start(tls=SOON)
    own = x509.load_pem_x509_certificate((deployment.server_dir / "server.crt").read_bytes())
    authority: Authority = deployment.authority
    authority.issue_crl(now_ms=now_ms(), revoke=[own.serial_number])
    deployment.revoke()
    await until_async(lambda: reloads(rig) == 1)
    await until_async(lambda: re.search("revoked.*ciphermq ca server", caplog.text))
