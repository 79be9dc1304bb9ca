"""Clients and the broker ask for their certificates, and take them while they run."""

from __future__ import annotations

import asyncio
import shutil
import socket
import ssl
from pathlib import Path
from typing import Any

import httpx
import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec import structs

from ciphermq import Client, connect
from ciphermq.client import maintenance
from ciphermq.client.connection.short_connection import short_connection
from ciphermq.client.renewal.renewal_agent import run_once
from ciphermq.crypto.keystore.signatures import FileSigner
from ciphermq.crypto.pki import dates, keyfile, pem, renewal_request, renewing
from ciphermq.crypto.pki.authority import Authority
from ciphermq.crypto.pki.tls import ignore_dates
from ciphermq.errors import (
    AccessRefused,
    BadRequest,
    CertificateError,
    CipherMQError,
    TlsFailed,
    Unavailable,
)
from ciphermq.identity import enrol
from ciphermq.identity.identity import Identity
from ciphermq.identity.tokens import TokenPlan
from ciphermq.protocol import keyrecord
from ciphermq.protocol.cmq2 import frames
from ciphermq.server.assembly import check_dates
from ciphermq.server.settings.values import Address
from ciphermq.testing.processes import free_port
from ciphermq.transport.dialler import dial
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment, now_ms
from support.queues.engines import Engine
from support.security.adversary_kit import signer_of
from support.security.self_renewal import (
    DAY_MS,
    ago,
    certificate_of,
    enrolled_deployment,
    logged,
    request_of,
    taking_crls,
)
from support.security.softhsm import PIN, make_softhsm
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

SERVER = "server localhost, 127.0.0.1, ::1"


@pytest.fixture(autouse=True)
def short_hours(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "MAINTENANCE_INTERVAL", 0.1)


def is_fresh(certificate: Any) -> bool:
    return dates.validity_ms(certificate)[1] > now_ms() + 29 * DAY_MS


async def timer_until(deployment: Deployment, broker: Broker, *clients: Client) -> None:
    """Run the timer until the broker and these clients use fresh certificates."""
    async with asyncio.timeout(TIMEOUT):
        while not all(
            map(
                is_fresh,
                [broker.server._tls.current.certificate]
                + [each.identity.certificate for each in clients],
            )
        ):
            assert (await run_once(deployment.authority, broker.url)).failures == {}
            await asyncio.sleep(0.2)


async def passes(alice: Client, bob: Client) -> None:
    await bob.register_key()
    await alice.sender(bob.name).send("hello")
    async with bob.receiver(limit=1) as messages:
        assert [message.text async for message in messages] == ["hello"]


async def record_end_ms(client: Client) -> int:
    record = await client.ask(frames.KeyGet, client=client.name)
    return keyrecord.parse(record).record.not_after_ms


@pytest.mark.both_engines
async def test_running_clients_and_broker_are_renewed(tmp_path: Path, engine: Engine) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob", "retired"], days_ago=24)
    async with (
        running_broker(made, on=taking_crls(engine)) as broker,
        connect(broker.url, identity=made.load("alice")) as alice,
        connect(broker.url, identity=made.load("bob")) as bob,
        bob.receiver() as messages,
    ):
        await bob.register_key()
        certificates = broker.server.web.client_certificates
        await until_async(lambda: len(certificates.warnings()) == 2)
        await timer_until(made, broker, alice, bob)
        async with asyncio.timeout(TIMEOUT):
            while certificates.warnings() or await record_end_ms(bob) < now_ms() + 29 * DAY_MS:
                await certificates.refresh()
                await asyncio.sleep(0.05)
        await alice.sender("bob").send("hello")
        assert (await messages.next()).text == "hello"
        assert bob.identity.verifier.crl_number > 2
    renewed = [name for result, name in logged(made) if result == "renewed"]
    assert sorted(renewed) == ["alice", "bob", SERVER]
    assert all(is_fresh(certificate_of(made, name)) for name in ("alice", "bob", "server"))


async def test_a_client_that_runs_for_a_moment_finds_its_answer_after_a_restart(
    tmp_path: Path,
) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=21)
    async with running_broker(made, on=taking_crls()) as broker:
        for step in (lambda: run_once(made.authority, broker.url), broker.restart, None):
            assert not is_fresh(certificate_of(made, "alice"))
            if step != broker.restart:
                await (await connect(broker.url, identity=made.load("alice"))).close()
            if step is not None:
                await step()
    assert is_fresh(certificate_of(made, "alice"))


@pytest.mark.needs("amqp")
async def test_a_sealing_proxys_source_of_records_renews_its_identity(tmp_path: Path) -> None:
    from ciphermq.amqp.records import BrokerRecords

    made = enrolled_deployment(tmp_path, ["alice"], days_ago=21)
    identity = made.load("alice")
    async with running_broker(made, on=taking_crls()) as broker, asyncio.timeout(TIMEOUT):
        while not is_fresh(identity.certificate):
            await run_once(made.authority, broker.url)
            await asyncio.to_thread(BrokerRecords(broker.url, identity).revocation_lists)


async def test_copies_and_a_mount_share_one_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = enrolled_deployment(tmp_path, ["bob"], days_ago=21)
    copy, mount = (shutil.copytree(made.identity("bob"), tmp_path / name) for name in "ab")
    before = (mount / "cert.pem").read_bytes()
    with monkeypatch.context() as patch:
        patch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "state"))
        mounted = Identity.load(mount)
    async with (
        running_broker(made, on=taking_crls()) as broker,
        connect(broker.url, identity=made.load("bob")) as first,
        connect(broker.url, identity=mounted) as second,
    ):
        await timer_until(made, broker, first, second)
        await first.register_key()
        # A copy with the former certificate registers a later record, which ends sooner.
        late = Identity.load(copy)
        await first.ask(frames.KeyPut, record=late.make_key_record(now_ms() + 1000))
        await first.register_key()
        assert await record_end_ms(first) > now_ms() + 29 * DAY_MS
        await (await connect(broker.url, identity=late)).close()
    assert late.certificate == mounted.certificate == certificate_of(made, "bob")
    assert logged(made).count(("renewed", "bob")) == 1
    assert (mount / "cert.pem").read_bytes() == before


async def test_an_identity_on_a_token_gets_both_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    hsm = make_softhsm(tmp_path / "hsm", monkeypatch)
    made = enrolled_deployment(tmp_path, ["bob"], days_ago=21)
    made.authority.enrol(lambda old: structs.replace(old, clients=("alice", "bob")))
    enrol.create(
        made.identity("alice"),
        name="alice",
        url="cmq://localhost:1",
        authority=made.authority,
        now_ms=ago(21),
        plan=TokenPlan(token=hsm.token(), signing=True),
    )
    async with (
        running_broker(made, on=taking_crls()) as broker,
        connect(broker.url, identity=made.load("alice")) as alice,
        connect(broker.url, identity=made.load("bob")) as bob,
    ):
        await timer_until(made, broker, alice, bob)
        assert is_fresh(alice.identity.directory.certificate("tls-cert.pem"))
        broker.cut()
        await passes(alice, bob)


async def test_a_broker_with_read_only_files_keeps_its_certificate_with_its_data(
    tmp_path: Path,
) -> None:
    made = enrolled_deployment(tmp_path, [], days_ago=21)
    link = made.server_dir / "server.crt"  # as in a Kubernetes volume
    link.symlink_to(link.rename(made.server_dir / "mounted.crt").name)
    async with running_broker(made, on=taking_crls()) as broker:
        await timer_until(made, broker)
        await broker.restart()
        assert is_fresh(broker.server._tls.current.certificate)
    assert link.is_symlink()
    assert not is_fresh(certificate_of(made, "server"))


async def test_a_broker_writes_its_own_file_again_once_it_can(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, [], days_ago=42)
    signer = signer_of(made.server_dir / "server.crt", made.server_dir / "server.key")
    request = renewal_request.make(signer, [certificate_of(made, "server")], ago(21))
    (last,) = renewing.decide(made.authority, request, ago(21)).certificates
    (made.server_dir / "data").mkdir(mode=0o700, exist_ok=True)
    (made.server_dir / "data/renewed-server.crt").write_bytes(last.public_bytes(Encoding.PEM))
    async with running_broker(made, on=taking_crls()) as broker:
        await timer_until(made, broker)
    assert is_fresh(certificate_of(made, "server"))


@pytest.mark.parametrize("zmq", [False, pytest.param(True, marks=pytest.mark.needs("zmq"))])
async def test_one_command_recovers_when_everything_has_expired(tmp_path: Path, zmq: bool) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob"], days_ago=45, crl_days=7)
    async with running_broker(made, on=taking_crls(), zmq=zmq) as broker:
        check_dates(broker.settings)  # it may start
        url = broker.zmq_url if zmq else broker.url
        with pytest.raises(CertificateError, match="--recover"):
            await connect(url, identity=made.load("alice"))
        await run_once(made.authority, url)
        assert sorted(logged(made)) == [("expired", "alice"), ("expired", SERVER)]
        await run_once(made.authority, url, recover=True)
        await timer_until(made, broker)
        # Bob asks only now, and needs no further command.
        with pytest.raises(CertificateError):
            await connect(url, identity=made.load("bob"))
        await run_once(made.authority, url)
        async with (
            connect(url, identity=made.load("alice")) as alice,
            connect(url, identity=made.load("bob")) as bob,
        ):
            await passes(alice, bob)


def without_dates(made: Deployment, name: str) -> ssl.SSLContext:
    found = made.load(name).ssl_context()
    ignore_dates(found)
    return found


async def greet(broker: Broker, tls: ssl.SSLContext) -> None:
    """Connect as any release does."""
    ignore = {"on_frame": lambda _: None, "on_lost": lambda _: None}
    (await dial(broker.url, tls, hello=frames.Hello(), **ignore)).close()


async def ask(made: Deployment, broker: Broker, name: str, kind: Any, **members: Any) -> Any:
    """One request on a connection for renewals."""
    async with short_connection(
        broker.url,
        without_dates(made, name),
        made.load("admin").verifier,
        server_name=None,
        options=None,
        timeout=TIMEOUT,
    ) as connection:
        return await connection.request(kind, **members)


async def test_a_silent_broker_has_not_refused_an_expired_client(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=40)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"cmq://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(TlsFailed) as raised:
            await connect(url, identity=made.load("alice"), connect_timeout=1)
    assert raised.value.temporary


async def test_an_expired_client_is_admitted_only_for_its_renewal(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=1)
    for name, days in {"expired": 40, "long-expired": 61, "early": -1, "revoked": 40}.items():
        made.add(name, at_ms=ago(days), lifetime=30 * DAY_MS // 1000)
    made.revoke("revoked")
    async with running_broker(made, on=taking_crls()) as broker:
        await greet(broker, without_dates(made, "alice"))
        for name in ("expired", "long-expired", "early"):
            with pytest.raises(AccessRefused, match=r"expired on|valid from"):
                await greet(broker, without_dates(made, name))
        for name in ("expired", "long-expired"):
            assert await ask(made, broker, name, frames.CrlGet)
        for kind, members in [
            (frames.KeyGet, {"client": "alice"}),
            (frames.Declare, {"queue": {"name": "jobs"}}),
            (frames.Consume, {"queue": "expired"}),
            (frames.RenewalList, {}),
        ]:
            for name in ("expired", "long-expired"):
                with pytest.raises(AccessRefused, match="expired on"):
                    await ask(made, broker, name, kind, **members)
        for name in ("early", "revoked"):
            with pytest.raises(CipherMQError, match=r"valid from|revoked"):
                await ask(made, broker, name, frames.CrlGet)
        with pytest.raises(CertificateError, match="grace period"):
            await connect(broker.url, identity=made.load("long-expired"))
        assert broker.engine.queue("jobs") is None


@pytest.mark.needs("v1")
async def test_an_expired_client_of_1x_is_refused(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=1)
    made.add("expired", at_ms=ago(40), lifetime=30 * DAY_MS // 1000)
    async with running_broker(made, one_x={"enabled": True}) as broker:
        answers = []
        for name in ("alice", "expired"):
            tls = made.load(name).ssl_context(protocols=())
            reader, writer = await asyncio.open_connection("localhost", broker.port, ssl=tls)
            writer.write(b"nonsense\n")
            (line,) = await asyncio.gather(reader.readline(), return_exceptions=True)
            answers.append(isinstance(line, bytes) and bool(line))
            writer.close()
        assert answers == [True, False]


async def test_a_broker_whose_crl_has_expired_serves_nobody_and_says_so(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=8, crl_days=7)
    port = free_port()
    http = {"address": Address("127.0.0.1", port)}

    async def metrics() -> list[str]:
        async with httpx.AsyncClient(verify=False, trust_env=False, timeout=TIMEOUT) as client:
            return (await client.get(f"http://127.0.0.1:{port}/metrics")).text.splitlines()

    def age(lines: list[str]) -> float:
        return next(float(one.split()[1]) for one in lines if one.startswith("ciphermq_renewal_"))

    async with running_broker(made, on=taking_crls(), http=http) as broker:
        with pytest.raises(Unavailable, match="ca renew"):
            await greet(broker, without_dates(made, "alice"))
        late = await metrics()
        assert 'ciphermq_certificate_on_schedule{what="revocation_list"} 0.0' in late
        assert "ciphermq_ready 0.0" in late
        await run_once(made.authority, broker.url)
        well = await metrics()
        assert 'ciphermq_certificate_on_schedule{what="revocation_list"} 1.0' in well
        assert 'ciphermq_certificate_on_schedule{what="certificate"} 1.0' in well
        assert age(well) < 6 * 3600 < age(late)
        await (await connect(broker.url, identity=made.load("alice"))).close()


async def test_the_broker_refuses_bad_requests(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob"], days_ago=21)
    alice = made.load("alice")
    former = alice.certificate
    enrol.renew(made.identity("alice"), authority=made.authority, now_ms=ago(1))
    crl = made.authority.issue_crl(now_ms=now_ms(), revoke=[former.serial_number])
    own = request_of(made, "alice", now_ms())
    async with running_broker(made, on=taking_crls()) as broker:
        await ask(made, broker, "bob", frames.CrlPut, crl=crl.der)
        for error, text, signed in [
            (AccessRefused, "'bob'", request_of(made, "bob", now_ms())),
            (AccessRefused, "revoked", renewal_request.make(alice.signer, [former], now_ms())),
            (BadRequest, "replayed", request_of(made, "alice", ago(8))),
            (BadRequest, "not signed", own[:-1] + bytes([own[-1] ^ 1])),
            (BadRequest, "malformed", own[:50]),
        ]:
            with pytest.raises(error, match=text):
                await ask(made, broker, "alice", frames.RenewalAsk, signed=signed)
        for kind, members in [(frames.RenewalList, {}), (frames.RenewalPut, {"holder": ""})]:
            with pytest.raises(AccessRefused, match="'admin'"):
                await ask(made, broker, "admin", kind, **members)
        await run_once(made.authority, broker.url)
    assert logged(made) == [("renewed", SERVER)]


async def test_a_client_is_told_why_the_ca_refuses(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    made = enrolled_deployment(tmp_path, ["bob"], days_ago=1)
    made.add("carol", at_ms=ago(70), lifetime=90 * DAY_MS // 1000)
    async with (
        running_broker(made, on=taking_crls()) as broker,
        connect(broker.url, identity=made.load("carol")) as carol,
        connect(broker.url, identity=made.load("bob")) as bob,
    ):
        async with asyncio.timeout(TIMEOUT):
            while not any("not-enrolled" in str(vars(each)) for each in caplog.records):
                await run_once(made.authority, broker.url)
                await asyncio.sleep(0.2)
        await passes(carol, bob)
    assert logged(made) == []


async def test_an_answer_waits_for_a_client_that_expires_while_it_is_offline(
    tmp_path: Path,
) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=1)
    made.authority.enrol(lambda old: structs.replace(old, clients=("bob",)))
    made.add("bob", at_ms=ago(35), lifetime=30 * DAY_MS // 1000)
    outcome = renewing.decide(made.authority, request_of(made, "bob", ago(14)), ago(14))
    answer = renewal_request.encode_answer(outcome.certificates)
    async with running_broker(made, on=taking_crls()) as broker:
        await broker.server.context.renewals.answer(outcome.holder, answer, "")
        async with connect(broker.url, identity=made.load("bob")) as bob:
            assert (bob.identity.certificate,) == outcome.certificates
            await passes(bob, bob)


@pytest.mark.parametrize("missed_runs", [0, 1, 5])
async def test_a_ca_from_a_backup_undoes_no_revocation(tmp_path: Path, missed_runs: int) -> None:
    """Each run raises the CRL's number, which soon exceeds that of the broker's."""
    made = enrolled_deployment(tmp_path, ["alice", "stolen"], days_ago=1)
    backup = shutil.copytree(made.ca_dir, tmp_path / "backup")
    serial = certificate_of(made, "stolen").serial_number
    made.authority.issue_crl(now_ms=now_ms(), revoke=[serial])
    async with running_broker(made, on=taking_crls()) as broker:
        await run_once(made.authority, broker.url)
        restored = Authority.open(backup, None)
        for _ in range(missed_runs):
            restored.issue_crl(now_ms=now_ms())
        run = await run_once(restored, broker.url)
        (in_use,) = broker.server._tls.verifier().revocation_lists
    assert (run.failures, in_use.serials) == ({}, {serial})
    assert in_use.der == run.crl.der == restored.revocation_list().der


@pytest.mark.parametrize("others", ["of another CA", "issued after the backup"])
async def test_requests_that_the_ca_cant_answer_hold_up_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, others: str
) -> None:
    monkeypatch.setattr("ciphermq.client.renewal.renewal_agent._MAX_SURPLUS", 1)
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=21)
    ca = Authority.open(shutil.copytree(made.ca_dir, tmp_path / "backup"), None)
    home = made
    if others == "of another CA":
        home = enrolled_deployment(tmp_path / "next", [], days_ago=21)
        for name in ("ca.crt", "crl.pem"):
            with (made.server_dir / name).open("ab") as file:
                file.write((home.ca_dir / name).read_bytes())
    home.add("bob", at_ms=ago(21), lifetime=30 * DAY_MS // 1000)
    async with running_broker(made, on=taking_crls()) as broker:
        desk = broker.server.context.renewals
        await desk.ask("bob", request_of(home, "bob", ago(0.5)))
        await desk.ask("alice", request_of(made, "alice", now_ms()))
        run = await run_once(ca, broker.url)
    results = {each.name: each.result for each in run.outcomes.values() if each.name != SERVER}
    unknown = {"bob": "unknown"} if home is made else {}
    assert (run.failures, results) == ({}, {"alice": "renewed", **unknown})


async def test_the_broker_passes_on_no_request_of_a_key_for_tls_alone(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=21)
    key = keyfile.new_key(enrol.KEY_CURVE)
    own = made.authority.issue_client("alice", key.public_key(), now_ms=ago(21), only_connects=True)
    signer = FileSigner(key, (own.public_bytes(Encoding.DER),))
    request = renewal_request.make(signer, [own], now_ms())
    async with running_broker(made, on=taking_crls()) as broker:
        with pytest.raises(AccessRefused):
            await broker.server.context.renewals.ask("alice", request)


async def test_a_server_stores_only_the_certificate_that_it_has_checked(tmp_path: Path) -> None:
    """The answer comes from the catalog, and OpenSSL reads blocks with other labels too."""
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=21)
    signer = signer_of(made.server_dir / "server.crt", made.server_dir / "server.key")
    request = renewal_request.make(signer, [certificate_of(made, "server")], now_ms())
    outcome = renewing.decide(made.authority, request, now_ms())
    answer = renewal_request.encode_answer(outcome.certificates)
    other = pem.block("X509 CERTIFICATE", certificate_of(made, "alice").public_bytes(Encoding.DER))
    async with running_broker(made, on=taking_crls()) as broker:
        await broker.catalog.renewals.put_answer(outcome.holder, other + answer)
        await broker.server._renewal.own.check()
    assert (made.server_dir / "server.crt").read_bytes() == answer
