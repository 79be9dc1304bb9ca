"""A relay as a program: `run`, its health and metrics, the commands, and failing destinations."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import ciphermq
from ciphermq import Client, Outbox, PostgresOutbox, Receipts
from ciphermq.cli.main import run
from ciphermq.client import relay_program
from ciphermq.client.outbox.relay import overdue
from ciphermq.client.outbox.relay import relay as relays
from ciphermq.client.outbox.relay.paused_routes import PausedRoutes
from ciphermq.errors import CertificateError, StoreError, TlsFailed, UnknownReceiver, UsageError
from support.machine.lossy_proxy import LossyProxy
from support.queues.broker import Broker
from support.queues.deployment import Deployment, now_ms
from support.sql.databases import Database, url_of
from support.sql.outboxes import AnyOutbox, MakeOutbox, make_outbox
from support.sql.postgres import database_link
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["make_outbox"]


@pytest.fixture(autouse=True)
def short_standby(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relays, "OUTBOX_STANDBY", 0.02)


async def page_with(port: int, path: str, wanted: str) -> str:
    """Wait until the response has this text."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            with suppress(ConnectionError):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(
                    f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode()
                )
                page = (await reader.read()).decode()
                writer.close()
                if wanted in page:
                    return page
            await asyncio.sleep(0.05)


async def test_run_waits_for_the_database_and_reports_what_waits(
    alice: Client, bob: Client, database: Database, free_port: int
) -> None:
    with ExitStack() as stack:
        stored = AnyOutbox(stack, database.url, alice.identity, receipts=True)
        stored.add_many([b"owed"] * 2)
        stored.outbox.cancel(stored.add_many([b"waits"] * 4, "nobody")[0])
        async with database_link(database.server.port) as link:
            link.switch(None)
            relay = alice.relay(
                PostgresOutbox(url_of(database.name, link.port), identity=alice.identity)
            )
            running = asyncio.create_task(relay.run(http=f"127.0.0.1:{free_port}"))
            assert " 503 " in await page_with(free_port, "/health/ready", "database")
            await page_with(free_port, "/health/live", " 200 ")
            link.switch(database.server.port)
            await until_async(lambda: relay.confirmed == 2)
            page = await page_with(free_port, "/metrics", "waiting_messages 3.0")
            for line in ("owed_receipts 2.0", 'code="cancelled"} 1.0', "relay_ready 1.0"):
                assert line in page
            relay.stop()
            await running
        assert stored.sql("SELECT holder FROM @relay") == [("",)]


async def test_run_ends_with_an_error_that_waiting_does_not_fix(
    monkeypatch: pytest.MonkeyPatch, alice: Client, database: Database
) -> None:
    monkeypatch.setattr(relays, "OUTBOX_GIVE_UP", 0)
    with PostgresOutbox(database.url, identity=alice.identity) as outbox:
        with pytest.raises(UsageError, match="HOST:PORT"):
            await alice.relay(outbox).run(http="9464")
        with pytest.raises(StoreError, match="missing"):
            await alice.relay(outbox).run()
        outbox.create_tables()
        relay = alice.relay(outbox)
        running = asyncio.create_task(relay.run())
        await until_async(lambda: relay.active)
        database.execute("DROP TABLE ciphermq_outbox_waiting")
        with pytest.raises(StoreError, match="create_tables"):
            await asyncio.wait_for(running, TIMEOUT)


async def test_run_ends_when_its_certificate_is_revoked(
    monkeypatch: pytest.MonkeyPatch, deployment: Deployment, alice: Client, tmp_path: Path
) -> None:
    monkeypatch.setattr(relays, "OUTBOX_GIVE_UP", 0)
    with Outbox(tmp_path / "outbox.db", plaintext=True) as outbox:
        relay = alice.relay(outbox)
        running = asyncio.create_task(relay.run())
        await until_async(lambda: relay.active)
        own = [alice.identity.certificate.serial_number]
        alice.identity.install_crl(deployment.authority.issue_crl(now_ms=now_ms(), revoke=own).der)
        with pytest.raises(CertificateError, match="revoked"):
            await asyncio.wait_for(running, TIMEOUT)


async def test_a_blocking_relay_runs_until_it_is_stopped(
    broker: Broker, deployment: Deployment, bob: Client, tmp_path: Path
) -> None:
    def program() -> tuple[int, int, int]:
        with (
            Outbox(tmp_path / "outbox.db", plaintext=True) as outbox,
            ciphermq.sync.connect(broker.url, identity=deployment.load("alice")) as client,
        ):
            outbox.add(b"x", to="bob")
            before = outbox.status().waiting
            relay = client.relay(outbox, progress=lambda _: relay.stop())
            relay.run()
            return before, relay.confirmed, outbox.status().waiting

    assert await asyncio.to_thread(program) == (1, 1, 0)


async def test_the_programs_start_outlasts_a_silent_broker_and_ends_for_a_refusal(
    broker, deployment, monkeypatch
):
    monkeypatch.setattr(relay_program, "connect", partial(ciphermq.connect, connect_timeout=0.5))
    async with LossyProxy(broker.port) as proxy:
        start = partial(
            relay_program._wait_for_broker, proxy.url, deployment.load("alice"), TIMEOUT
        )
        proxy.interruptions += [None, None]
        async with await start() as client:
            assert client.connected
        proxy.interruptions += [b"HTTP/1.1 400 Bad Request\r\n\r\n"] * 1000
        with pytest.raises(TlsFailed, match="doesn't speak TLS"):
            await start()


@pytest.mark.parametrize("broker_starts", [True, False])
async def test_the_command_waits_for_the_broker_and_hands_over_on_sigterm(
    broker: Broker,
    deployment: Deployment,
    bob: Client,
    database: Database,
    free_port: int,
    broker_starts: bool,
) -> None:
    url = broker.url
    await broker.stop()
    with ExitStack() as stack:
        stored = AnyOutbox(stack, database.url, deployment.load("alice"))
        stored.add(b"x")
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "ciphermq", "outbox", "relay", database.url, "--url", url),
            *("-i", deployment.identity("alice"), "--http", f"127.0.0.1:{free_port}"),
        )
        try:
            await page_with(free_port, "/health/ready", "broker is not connected")
            if broker_starts:
                await broker.start()
                await until_async(lambda: not stored.outbox.promised)
        finally:
            process.send_signal(signal.SIGTERM)
            status = await process.wait()
        assert (status, stored.sql("SELECT holder FROM @relay")) == (0, [("",)])


async def test_the_commands_inspect_retry_and_cancel(
    alice: Client,
    bob: Client,
    make_outbox: MakeOutbox,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    stored = make_outbox(receipts=Receipts(resend_after=0.02, max_attempts=1))
    sent = stored.add_many([b"1", b"2", b"3"])
    async with alice.relay(stored.outbox) as relay:
        await relay.drained(TIMEOUT)

    def command(name: str, *words: str) -> tuple[int, Any]:
        status = run(["outbox", name, str(stored.where), *words, "--json"])
        return status, json.loads(capsys.readouterr().out)

    assert run(["outbox", "failed", str(stored.where)]) == 0
    assert sent[0] in capsys.readouterr().out
    assert command("failed")[1][0]["message_ids"] == sent
    assert command("cancel", sent[0]) == (0, {"messages": 1, "already_sent": 1})
    assert command("retry", *sent[:2]) == (1, {"messages": 1})
    assert command("retry", "--all") == (0, {"messages": 1})
    assert run(["outbox", "retry", str(stored.where), "--all"]) == 0
    said = " ".join("".join(capsys.readouterr()).split())
    assert "1 message can't be retried" in said
    assert "Only an Outbox with an identity" in said
    status = command("status")[1]
    assert (status["waiting"], status["failed"], status["oldest_age"] > 0) == (2, 1, True)
    (backlog,) = status["destinations"]
    assert (backlog["receivers"], backlog["count"], backlog["oldest_id"]) == (["bob"], 2, sent[1])
    assert run(["outbox", "status", str(stored.where)]) == 0
    assert sent[1] in capsys.readouterr().out
    assert run(["outbox", "status", str(tmp_path / "mistyped.db")]) == 6
    assert not (tmp_path / "mistyped.db").exists()


async def assert_status_lists_a_refused_batch(
    alice: Client, outbox: Any, where: object, oldest_id: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async with alice.relay(outbox) as relay:
        await until_async(lambda: relay._active is not None and relay._active.paused.errors)
    capsys.readouterr()
    assert run(["outbox", "status", str(where), "--json"]) == 0
    (listed,) = json.loads(capsys.readouterr().out)["destinations"]
    assert (listed["routing_key"], listed["count"], listed["oldest_id"]) == ("typo", 1, oldest_id)


@pytest.mark.parametrize("receipts", [False, True])
async def test_status_lists_a_mistyped_queue(
    alice: Client,
    bob: Client,
    make_outbox: MakeOutbox,
    capsys: pytest.CaptureFixture[str],
    receipts: bool,
) -> None:
    stored = make_outbox(receipts=receipts)
    sent = stored.add(b"1", queue="typo")
    await assert_status_lists_a_refused_batch(alice, stored.outbox, stored.where, sent, capsys)


async def test_status_lists_a_mistyped_queue_of_a_plaintext_outbox(
    alice: Client, bob: Client, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    with Outbox(where := tmp_path / "outbox.db", plaintext=True) as outbox:
        outbox.add(b"1", to="bob", queue="typo")
        await assert_status_lists_a_refused_batch(alice, outbox, where, "", capsys)


async def test_send_encrypts_its_outbox(
    broker: Broker, deployment: Deployment, bob: Client, tmp_path: Path
) -> None:
    (tmp_path / "in").write_text("a secret\n")
    for to, status in (("bob", 0), ("nobody", 5)):
        words = ["send", to, tmp_path / "in", "--outbox", tmp_path / f"{to}.db"]
        words += ["--url", broker.url, "-i", deployment.identity("alice")]
        assert await asyncio.to_thread(run, list(map(str, words))) == status
    assert not any(b"a secret" in each.read_bytes() for each in tmp_path.glob("*.db*"))
    assert [each.text for each in await bob.fetch()] == ["a secret\n"]


async def test_only_overdue_routes_are_reviewed_and_a_new_message_does_not_wait_for_them(
    monkeypatch: pytest.MonkeyPatch, alice: Client, bob: Client, make_outbox: MakeOutbox
) -> None:
    stored = make_outbox(receipts=Receipts(resend_after=3600))
    for number in range(30):
        await bob.declare_queue(f"absent-{number}")
        stored.add(b"x", queue=f"absent-{number}")
    async with alice.relay(stored.outbox) as relay:
        await until_async(lambda: relay.confirmed == 30)
    stored.sql("UPDATE @waiting SET sent_ms = 0, again_ms = 1 WHERE seq <= 20")
    stored.add_many([b"healthy"] * 100)
    review, reviewed, totals = overdue.review, [], []
    monkeypatch.setattr(
        overdue, "review", lambda *it, **more: reviewed.append(it) or review(*it, **more)
    )
    async with alice.relay(stored.outbox, progress=totals.append) as relay:
        await until_async(lambda: relay.confirmed == 120)
    assert len(reviewed) == 20
    assert totals[7] > 100


async def test_a_relay_that_is_behind_sends_new_messages_before_more_retries(
    alice: Client, bob: Client, tmp_path: Path
) -> None:
    queues = [f"queue-{number}" for number in range(44)]
    await asyncio.gather(*map(bob.declare_queue, queues))
    with ExitStack() as stack:
        policy = Receipts(resend_after=3600)
        stored = AnyOutbox(stack, tmp_path / "outbox.db", alice.identity, receipts=policy)
        for queue in queues[:20]:
            stored.add(b"absent", queue=queue)
        async with alice.relay(stored.outbox) as relay:
            await until_async(lambda: relay.confirmed == 20)
        stored.sql("UPDATE @waiting SET sent_ms = 0, again_ms = 1")
        for queue in queues[20:]:
            stored.outbox.add_many([b"healthy"] * 100, to="bob", queue=queue)
        totals: list[int] = []
        async with alice.relay(stored.outbox, progress=totals.append) as relay:
            await until_async(lambda: relay.confirmed == 2420)
    assert totals[35] > 2400


def test_paused_routes_are_resumed_singly_until_they_succeed() -> None:
    paused = PausedRoutes(10)
    for route in range(500):
        assert paused.pause(route, UnknownReceiver("mistyped"), 0)
    for now, left in ((9, 500), (10, 499), (10, 499), (11, 498)):
        paused.resume(now)
        assert len(paused.until) == left
    assert not paused.pause(0, UnknownReceiver("mistyped"), 11)
    for _ in range(9):
        for route in range(500):
            paused.confirmed(route)
        paused.resume(11)
    assert list(paused.until) == [0]
