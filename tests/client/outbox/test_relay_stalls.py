"""A relay without confirms says so in its log, its metrics and `outbox status`."""

from __future__ import annotations

import asyncio
import re
import shutil

import pytest

from ciphermq import Identity, Receipts
from ciphermq._common.clock import now_ms
from ciphermq.cli.main import run
from ciphermq.client.outbox import stalls
from ciphermq.client.outbox.relay import monitoring
from ciphermq.client.outbox.relay.monitoring import RelayMonitor
from ciphermq.client.outbox.status import read_status
from ciphermq.identity import enrol
from ciphermq.protocol import ids
from support.sql.outboxes import make_outbox
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["make_outbox"]


async def stalled_seconds(outbox):
    monitor = RelayMonitor(outbox._store)
    page = await monitor.metrics()
    await monitor.close()
    return float(re.search(rb"\nciphermq_outbox_stalled_seconds (\S+)", page)[1])


@pytest.mark.parametrize("cause", ["refuses", "has not answered", "no connection"])
async def test_a_stall_is_reported_until_it_ends(
    broker, alice, bob, make_outbox, monkeypatch, caplog, capsys, cause
):
    monkeypatch.setattr(stalls, "_CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(monitoring, "_COUNT_TIMEOUT", TIMEOUT)
    stored = make_outbox(receipts=Receipts(resend_after=3600))
    stored.add(b"1")
    async with alice.relay(stored.outbox) as relay:
        await until_async(lambda: relay.confirmed and not stored.outbox.status().waiting)
        if cause == "refuses":
            for session in broker.server.context.sessions:
                session.publishing.stopping = True
        elif cause == "has not answered":
            alice._context.connection.current.transport.send = lambda *_, **__: None
        else:
            await broker.stop()
        stored.add(b"2")
        await until_async(lambda: cause != "refuses" or relay.refusal)
        monkeypatch.setattr(stalls, "OUTBOX_STALL", 0.1)
        await until_async(lambda: "is stalled" in caplog.text)
        await until_async(lambda: stored.outbox.status().stalled_for)
        assert re.search(f"is stalled.*{cause}", caplog.text)
        assert await stalled_seconds(stored.outbox) > 0
        assert await asyncio.to_thread(run, ["outbox", "status", str(stored.where)]) == 0
        assert "no confirm" in capsys.readouterr().out
        assert (relay._why_not_ready() is None) == (cause != "no connection")

        await broker.restart()
        await until_async(lambda: relay.confirmed == 2)
        # A slow confirm after the reconnection is a second stall.
        await until_async(lambda: "no longer stalled" in caplog.text.rpartition("is stalled")[2])
    assert await stalled_seconds(stored.outbox) == 0


@pytest.mark.parametrize("to", [{"to": "carol"}, {"queue": ids.topic_queue("bob", "orders")}])
async def test_status_names_a_receiver_that_never_started_as_a_cause(
    alice, bob, make_outbox, monkeypatch, capsys, to
):
    monkeypatch.setattr(stalls, "_CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(stalls, "OUTBOX_STALL", 0.1)
    stored = make_outbox(receipts=Receipts(resend_after=3600))
    stored.add(b"x", **to)
    async with alice.relay(stored.outbox):
        await until_async(lambda: stored.outbox.status().stalled_for)
        assert await asyncio.to_thread(run, ["outbox", "status", str(stored.where)]) == 0
    assert "subscriber may never have started" in capsys.readouterr().out


async def test_a_stall_for_a_lost_key_names_the_command_that_ends_it(
    deployment, bob, join, make_outbox, monkeypatch, caplog, capsys
):
    monkeypatch.setattr(stalls, "_CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(stalls, "OUTBOX_STALL", 0.1)
    for former in (make_outbox(), make_outbox()):
        former.add_many([b"lost"] * 3)
    deployment.replace("alice")
    stored = make_outbox()
    monkeypatch.setattr("ciphermq.client.outbox.relay.relay.OUTBOX_HOLD", 0.05)
    alice = await join("alice")
    async with alice.relay(stored.outbox) as relay:
        await until_async(lambda: stored.outbox.status().stalled_for)
        assert await asyncio.to_thread(run, ["outbox", "status", str(stored.where)]) == 0
        assert "lack a private key" in capsys.readouterr().out
        assert re.search("`ciphermq outbox cancel .*--all --to", caplog.text)
        assert relay.confirmed == 0

        command = ["outbox", "cancel", str(stored.where), "--all", "--to", "bob"]
        assert await asyncio.to_thread(run, command) == 0
        assert "6 messages cancelled" in capsys.readouterr().out
        stored.add(b"new")
        await until_async(lambda: relay.confirmed)
    assert [message.payload for message in await bob.fetch()] == [b"new"]


def test_cancel_foreign_keeps_the_rows_of_another_copy_of_the_identity(
    deployment, make_outbox, tmp_path, capsys
):
    """This copy lacks the rows' key and has a newer certificate, but the key is not lost."""
    path = deployment.add("carol", at_ms=now_ms() - 60_000)
    other = shutil.copytree(path, tmp_path / "other")
    Identity.load(other).rotate_key(now_ms())
    authority = deployment.authority
    enrol.renew_with_new_key(path, authority=authority, now_ms=now_ms(), passphrase=None)
    stored = make_outbox(Identity.load(other))
    stored.add(b"x")
    command = ["outbox", "cancel-foreign", str(stored.where), "--identity", str(path), "--yes"]
    assert run(command) == 0
    assert "0 messages cancelled" in capsys.readouterr().out


def test_only_its_own_confirms_keep_a_route_from_stalling(caplog):
    watch = stalls.StallWatch(lambda route: f"route {route}")
    written = []
    for now in range(0, 300, 10):
        watch.confirmed(1)
        if watch.check([1, 2] if 100 <= now < 180 else [1], now) is not None:
            written.append(now)
    assert written == [130, 150, 170, 180]
    assert (len(caplog.records), caplog.text.count("route 2")) == (2, 1)


def test_the_stall_of_a_former_relay_expires(make_outbox):
    stored = make_outbox()
    stored.add(b"x")
    store = stored.outbox._store
    at_ms = now_ms()
    store.write(stalls._store(40, at_ms))
    assert store.read(read_status(at_ms)).stalled_for == 40
    assert store.read(read_status(at_ms + stalls._VALID_MS)).stalled_for == 0
