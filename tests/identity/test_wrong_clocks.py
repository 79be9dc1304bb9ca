"""What was signed while a clock was ahead displaces nothing valid, and brings nothing old back."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from ciphermq import connect
from ciphermq._common import clock
from ciphermq.client.maintenance import Trigger
from ciphermq.client.receiving.acks import DeliveryInfo
from ciphermq.client.receiving.inbox_base import too_old
from ciphermq.client.renewal.renewal_agent import run_once
from ciphermq.crypto.pki import crl_file, renewing
from ciphermq.errors import CertificateError, CipherMQError, ClockWrong, KeyRecordRevoked, TlsFailed
from ciphermq.identity import enrol, files, renewed_mounts
from ciphermq.identity.directory import import_crl
from ciphermq.identity.identity import Identity
from ciphermq.server.certificates.tls_reload import TlsReloader
from ciphermq.server.settings import load_server_settings
from support.machine.mounts import project, secret_of
from support.machine.passing_days import Calendar, calendar
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment, now_ms
from support.security.adversary_kit import SECRET
from support.security.scheduled import schedule
from support.security.self_renewal import (
    DAY_MS,
    ago,
    certificate_of,
    enrolled_deployment,
    request_of,
    taking_crls,
)
from support.waiting import until_async

pytestmark = pytest.mark.extended

__all__ = ["calendar"]


@contextmanager
def ahead(days: float) -> Iterator[None]:
    """The clock of all but the broker's sessions and OpenSSL is wrong."""
    source = SimpleNamespace(**vars(time))
    source.time_ns = lambda: time.time_ns() + int(days * DAY_MS) * 10**6
    with patch.object(clock, "source", source):
        yield


def postdated_crl(deployment: Deployment, revoked: str) -> bytes:
    serial = certificate_of(deployment, revoked).serial_number
    return deployment.authority.issue_crl(now_ms=ago(-2), revoke=[serial]).der


def test_the_former_certificate_serves_until_the_next_is_valid(deployment: Deployment) -> None:
    valid, path = certificate_of(deployment, "alice"), deployment.identity("alice")
    for days in (6, 6.1):
        enrol.renew(path, authority=deployment.authority, now_ms=ago(-days))
        assert deployment.load("alice").certificate == valid
    with ahead(7):
        assert deployment.load("alice").certificate == certificate_of(deployment, "alice") != valid


def test_the_ca_renews_despite_a_postdated_certificate(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=16)
    for at_ms in (ago(-9), now_ms()):
        outcome = renewing.decide(made.authority, request_of(made, "alice", at_ms), at_ms)
        assert outcome.result == "renewed"


@pytest.mark.parametrize("source", ["peer", "import", "mount"])
async def test_of_a_postdated_crl_only_the_revocations_count(
    deployment: Deployment,
    broker: Broker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    source: str,
) -> None:
    async with connect(broker.url, identity=deployment.load("bob")) as bob:
        await bob.register_key()
    path, der = deployment.identity("alice"), postdated_crl(deployment, "bob")
    if source == "peer":
        assert Identity.load(path).install_crl(der)
    elif source == "import":
        import_crl(path, deployment.authority.revocation_list(), now_ms())
    else:
        secret = secret_of(path)
        monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "state"))
        project(path := tmp_path / "mount", secret)
        Identity.load(path).check(now_ms())
        project(path, secret | {files.CRL: (deployment.ca_dir / files.CRL).read_bytes()})
    async with connect(broker.url, identity=path) as alice:
        await alice.register_key()
        await alice.sender("alice").send("hello")
        with pytest.raises(KeyRecordRevoked):
            await alice.sender("bob").send("hello")


async def test_a_postdated_crl_revokes_the_broker(deployment: Deployment, broker: Broker) -> None:
    deployment.load("alice").install_crl(postdated_crl(deployment, "server"))
    with pytest.raises(TlsFailed, match="revoked"):
        await connect(broker.url, identity=deployment.load("alice"))


async def test_a_broker_with_a_postdated_crl_serves_all_but_the_revoked(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob"], days_ago=1)
    async with running_broker(made) as broker:
        postdated_crl(made, "bob")
        crl_file.write(made.server_dir / files.CRL, [made.authority.revocation_list()])
        tls = broker.server._tls
        tls.reload_soon()
        await until_async(lambda: tls.verifier().revocation_lists[0].set_aside)
        for then in (broker.restart, broker.stop):
            async with connect(broker.url, identity=made.load("alice")) as alice:
                await alice.register_key()
            with pytest.raises(CipherMQError):
                await connect(broker.url, identity=made.load("bob"))
            await then()


async def test_only_a_later_crl_replaces_one_that_was_taken_by_a_wrong_clock(
    tmp_path: Path,
) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=1)
    enrol.install_crl(made.identity("alice"), made.authority.issue_crl(now_ms=ago(-2)))
    async with running_broker(made, on=taking_crls()) as broker:
        with pytest.raises(ClockWrong, match="ciphermq ca renew"):
            await connect(broker.url, identity=made.load("alice"))
        run = await run_once(made.authority, broker.url)
        async with connect(broker.url, identity=made.load("alice")) as alice:
            assert alice.identity.verifier.crl_number == run.crl.number


@pytest.mark.parametrize("days", [365, -20])
async def test_a_ca_with_a_wrong_clock_spoils_no_mount_and_no_later_run(
    tmp_path: Path, days: int
) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=1, crl_days=7)
    path, authority = made.identity("alice"), made.authority
    async with running_broker(made, on=taking_crls()) as broker:
        with ahead(days):
            run = await run_once(authority, broker.url, recover=True)
            assert not renewed_mounts.update(path, authority, doubts_clock=run.is_clock_in_doubt)
        run = await run_once(authority, broker.url)
    assert renewed_mounts.update(path, authority, doubts_clock=run.is_clock_in_doubt)
    assert not authority.enrolment.recovers(ago(-29))


@pytest.mark.parametrize("deletes", [False, True])
async def test_another_copy_takes_over_after_all_clocks_were_ahead(
    deployment: Deployment, broker: Broker, calendar: Calendar, tmp_path: Path, deletes: bool
) -> None:
    path = schedule(deployment.identity("bob"))
    copy = shutil.copytree(path, tmp_path / "copy")

    async def send() -> None:
        async with connect(broker.url, identity=deployment.identity("alice")) as alice:
            await alice.sender("bob").send(SECRET)

    calendar.set_clocks(clients=200, broker=200)
    await (calendar.run(path) if deletes else calendar.visit([path]))
    await send()
    calendar.set_clocks()
    await calendar.visit([path, copy] if deletes else [copy])
    await send()
    async with connect(broker.url, identity=copy) as bob, bob.receiver(limit=2) as messages:
        assert [message.sender async for message in messages] == ["alice"] * 2


async def test_a_client_that_connected_while_all_clocks_were_ahead_goes_on(
    deployment: Deployment, broker: Broker, calendar: Calendar
) -> None:
    calendar.set_clocks(clients=2, broker=2)
    async with connect(broker.url, identity=deployment.identity("bob")) as bob:
        await bob.register_key()
        calendar.set_clocks()
        for _ in range(2):
            await bob._context.maintenance.run(Trigger.HOURLY)
        await bob.sender("bob").send(SECRET)
        assert bob.connections == 2


@pytest.mark.parametrize("days", [0, 6])
def test_only_its_holders_clock_gives_a_mount_an_older_certificate(
    tmp_path: Path, days: int
) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=20)
    path, older = made.identity("alice"), certificate_of(made, "alice")
    newer = enrol.renew(path, authority=made.authority, now_ms=ago(-days)).certificate
    (path / "cert.pem.former").unlink()
    with ahead(days - 6):
        renewed_mounts.update(path, made.authority)
    assert made.load("alice").certificate == (older if days else newer)


def test_a_renewal_by_a_fast_clock_leaves_a_mount_its_valid_certificate(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=14)
    valid = certificate_of(made, "alice")
    with ahead(6):
        renewing.decide(made.authority, request_of(made, "alice", ago(-6)), ago(-6))
        renewed_mounts.update(made.identity("alice"), made.authority)
        assert made.load("alice").certificate != valid
    assert made.load("alice").certificate == valid


async def test_a_broker_that_started_with_its_clock_behind_returns_to_its_newest_crl(
    tmp_path: Path,
) -> None:
    made, cache = enrolled_deployment(tmp_path, [], days_ago=9, crl_days=7), tmp_path / "cache"
    crl_file.write(cache, [made.authority.revocation_list()])
    newest = made.authority.issue_crl(now_ms=now_ms())
    crl_file.write(made.server_dir / files.CRL, [newest])
    with ahead(-3):
        tls = TlsReloader(load_server_settings(made.config).tls, now_ms=clock.now_ms, cache=cache)
        assert not await tls._reload_if_new(requested=False)
    assert [await tls._reload_if_new(requested=False) for _ in range(2)] == [True, False]
    assert tls.verifier().crl_number == newest.number


def test_a_crl_that_was_imported_with_the_clock_behind_is_used_later(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=9, crl_days=7)
    newest = made.authority.issue_crl(now_ms=now_ms())
    import_crl(made.identity("alice"), newest, ago(1))
    assert made.load("alice").verifier.crl_number == newest.number


async def test_a_broker_counts_the_revocations_of_a_clients_postdated_crl(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob"], days_ago=1)
    made.load("alice").install_crl(postdated_crl(made, "bob"))
    async with (
        running_broker(made, on=taking_crls()) as broker,
        connect(broker.url, identity=made.load("alice")) as alice,
    ):
        await alice.register_key()
        with pytest.raises(CertificateError, match="revoked"):
            broker.server._tls.verifier().check_not_revoked(certificate_of(made, "bob"))


@pytest.mark.parametrize("days", [-1, 1])
def test_an_inbox_that_has_forgotten_the_future_says_how_to_recover(days: int) -> None:
    origin = DeliveryInfo(queue="bob", sender="alice", batch_id=bytes(16), count=1)
    assert ("new Inbox" in str(too_old(origin, ago(days), "inbox.db"))) == (days < 0)


def test_a_broker_that_was_down_gives_the_timer_two_hours(tmp_path: Path) -> None:
    made = enrolled_deployment(tmp_path, [], days_ago=1, crl_days=7)
    tls = TlsReloader(load_server_settings(made.config).tls, now_ms=clock.now_ms)
    assert "no CRL has come" not in str(tls.warnings(ago(-1)))
    tls._started_ms -= 2 * 3_600_000
    assert "no CRL has come" in str(tls.warnings(ago(-1)))
