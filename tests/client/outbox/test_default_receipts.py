"""An Outbox without explicit `receipts` resends after a broker's loss, and at no other time."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import ciphermq
from ciphermq import Client, Inbox, Receipts
from ciphermq.cli.main import run
from ciphermq.client.outbox import resending, watched_rows
from ciphermq.client.outbox.relay import receipt_expiry, receipt_watch
from ciphermq.client.outbox.relay.relay_receipts import RelayClient
from ciphermq.errors import AccessRefused, WaitTimeout
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import frames
from ciphermq.server.requests import listings
from ciphermq.server.settings.access_rules import AccessRule
from ciphermq.server.storage.names import begin_recovery
from support.queues.broker import Broker, running_broker
from support.queues.clients import Join
from support.queues.deployment import Deployment
from support.released import environment
from support.sql.databases import Database
from support.sql.outboxes import AnyOutbox, MakeOutbox, Worker, make_outbox
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["make_outbox"]


@pytest.fixture
def inbox(tmp_path: Path) -> Iterator[Inbox]:
    with Inbox(tmp_path / "inbox.db") as inbox:
        yield inbox


async def lose_data(broker: Broker) -> None:
    await broker.crash()
    shutil.rmtree(broker.settings.storage.directory)
    begin_recovery(broker.settings.storage.directory, [])
    await broker.start()


async def reconnected(*clients: Client) -> None:
    for client in clients:
        await client.register_key()


def watched(stored: AnyOutbox) -> tuple[int, int]:
    """Return the number of entries, and of kept payloads."""
    (counts,) = stored.sql("SELECT (SELECT count(*) FROM @watched), (SELECT count(*) FROM @kept)")
    return counts


def receipt_queue(stored: AnyOutbox) -> str:
    return ids.receipt_queue("alice", stored.sql("SELECT token FROM @relay")[0][0])


async def payloads(client: Client, queue: str | None = None) -> list[bytes]:
    return [each.payload for each in await client.fetch(queue, messages=1000)]


@pytest.mark.parametrize("relay_runs", [True, False])
async def test_a_brokers_lost_disk_loses_nothing(
    monkeypatch, broker: Broker, alice, bob, inbox: Inbox, make_outbox: MakeOutbox, relay_runs: bool
) -> None:
    monkeypatch.setattr(watched_rows, "PAGE", 2)
    stored = make_outbox()
    stored.add(b"handled")
    async with Worker(bob, inbox), alice.relay(stored.outbox) as relay:
        await relay.drained(TIMEOUT)
        await until_async(lambda: watched(stored) == (0, 0))
    sent = [*stored.add_many([b"0", b"1"]), stored.add(b"2"), stored.add(b"3" * 900_000)]
    await alice.drain(stored.outbox, limit=TIMEOUT)
    assert (stored.outbox.promised, watched(stored)) == (0, (3, 3))
    if relay_runs:
        async with alice.relay(stored.outbox) as relay:
            await lose_data(broker)
            await reconnected(bob)
            await until_async(lambda: relay.confirmed == 4)
    else:
        await lose_data(broker)
        await reconnected(bob, alice)
        sent.append(stored.add(b"added after the loss"))
        assert await alice.drain(stored.outbox, limit=TIMEOUT) == 5
    async with Worker(bob, inbox) as worker, alice.relay(stored.outbox):
        await until_async(lambda: watched(stored) == (0, 0))
    assert [message_id for message_id, _ in worker.handled] == sent


async def test_drained_waits_for_the_resend_after_a_second_loss(
    monkeypatch, broker: Broker, alice, bob, make_outbox: MakeOutbox
) -> None:
    stored = make_outbox()
    stored.add(b"lost twice")
    async with alice.relay(stored.outbox) as relay:
        await relay.drained(TIMEOUT)
        await lose_data(broker)
        await reconnected(bob, alice)
        await relay.drained(TIMEOUT)
        await lose_data(broker)
        await reconnected(bob, alice)
        with pytest.raises(WaitTimeout, match="the broker has lost messages"):
            await relay.drained(0.3)
        await broker.crash()
        with pytest.raises(WaitTimeout, match="the broker has lost messages"):
            await relay.drained(0.3)
        await broker.start()
        monkeypatch.setattr(resending, "backoff_ms", lambda *_: 1)
        await relay.drained(TIMEOUT)
    assert await payloads(bob) == [b"lost twice"]


async def test_each_queue_owes_its_own_receipt(
    caplog, broker: Broker, deployment: Deployment, join: Join, alice, bob, inbox, make_outbox
) -> None:
    deployment.add("carol")
    await reconnected(carol := await join("carol"))
    await alice.groups.create("alice/team", ["bob", "carol"])
    stored = make_outbox()
    stored.add(b"for both", to=["bob", "carol"])
    stored.add(b"for the team", to="alice/team")
    _, bad = stored.add_many([b"good", b"bad"])
    async with alice.relay(stored.outbox), Worker(bob, inbox), Worker(bob, inbox, "alice/team"):
        answered = "SELECT count(*), sum(length(done)) FROM @watched"
        await until_async(lambda: stored.sql(answered) == [(2, 2)])
    await lose_data(broker)
    await reconnected(bob, carol, alice)
    assert await alice.drain(stored.outbox, limit=TIMEOUT) == 2
    assert await payloads(carol) == [b"for both"]
    async with Worker(bob, inbox) as worker:
        await broker.reaches("bob", 0, 0)
    assert worker.handled == []
    await broker.reaches("dead.bob", 1, 0)  # the lost dead letter is back
    await bob.close()  # this waits for the second rejection's receipt
    await alice.drain(stored.outbox, limit=TIMEOUT)
    assert (caplog.text.count("has rejected messages"), caplog.text.count(bad)) == (1, 1)


async def test_only_what_was_stored_with_the_default_is_resent(
    broker: Broker, alice: Client, bob: Client, make_outbox: MakeOutbox
) -> None:
    await alice.declare_exchange("news", "fanout")
    await alice.declare_queue("readers")
    await alice.bind("news", "readers")
    stored, without = make_outbox(), make_outbox(receipts=False)
    without.add(b"without receipts")
    stored.add(b"through an exchange", exchange="news")
    stored.add(b"expires", ttl=3600)
    stored.outbox.cancel(stored.add(b"cancelled"))
    stored.add(b"watched")
    assert await alice.drain(without.outbox, limit=TIMEOUT) == 4
    stored.sql("UPDATE @kept SET expires_ms = 1 WHERE expires_ms > 0")
    await lose_data(broker)
    await reconnected(bob, alice)
    assert await alice.drain(without.outbox, limit=TIMEOUT) == 1
    assert await payloads(bob) == [b"watched"]
    assert (stored.codes(), watched(stored)) == (["cancelled"], (1, 1))


async def test_a_silent_receiver_is_reported_and_gets_no_repeats(
    monkeypatch, caplog, broker: Broker, alice: Client, bob: Client, make_outbox: MakeOutbox
) -> None:
    monkeypatch.setattr(receipt_watch, "WATCHED_SILENCE", 0.2)
    monkeypatch.setattr(receipt_watch, "_SWEEP_INTERVAL", 0.02)
    stored = make_outbox()
    eager = Receipts(resend_after=0.01, max_attempts=1, max_messages=1, keep=0.01)
    for number in range(5):
        stored.add(b"%d" % number)
    async with alice.relay(make_outbox(receipts=eager).outbox) as relay:
        await relay.drained(TIMEOUT)
        await until_async(lambda: "has not reported its messages as done" in caplog.text)
    await alice.drain(make_outbox(receipts=eager).outbox, limit=TIMEOUT)  # this prunes
    assert (broker.queue("bob"), stored.codes(), watched(stored)) == ((5, 0), [], (5, 5))


@pytest.mark.parametrize("limit", ["WATCHED_ROWS", "WATCHED_BYTES", "WATCHED_FOR"])
async def test_the_oldest_messages_are_forgotten_at_a_limit(
    monkeypatch, caplog, alice: Client, bob: Client, make_outbox: MakeOutbox, limit: str
) -> None:
    monkeypatch.setattr(watched_rows, "PAGE", 2)
    stored = make_outbox()
    for _ in range(5):
        stored.add(bytes(1000))
    await alice.drain(stored.outbox, limit=TIMEOUT)
    stored.sql("UPDATE @watched SET since_ms = since_ms - 7200000")
    newest = [stored.add(bytes(1000)) for _ in range(2)]
    await alice.drain(stored.outbox, limit=TIMEOUT)
    values = {"WATCHED_ROWS": 2, "WATCHED_BYTES": 2500, "WATCHED_FOR": 3600}
    monkeypatch.setattr(watched_rows, limit, values[limit])
    await alice.drain(stored.outbox, limit=TIMEOUT)
    left = {ids.message_id(base, 0) for (base,) in stored.sql("SELECT id FROM @kept")}
    assert (left, watched(stored)) == (set(newest), (2, 2))
    assert "forgets confirmed messages" in caplog.text


async def test_a_program_that_only_drains_collects_its_receipts(
    broker: Broker, join: Join, alice: Client, bob: Client, inbox: Inbox, make_outbox: MakeOutbox
) -> None:
    stored = make_outbox()
    for _ in range(3):
        stored.add(b"x")
    await alice.drain(stored.outbox, limit=TIMEOUT)
    async with Worker(bob, inbox) as worker:
        await until_async(lambda: len(worker.handled) == 3)
    await bob.close()  # this waits for the receipts
    assert await alice.drain(stored.outbox, limit=TIMEOUT) == 0
    assert watched(stored) == (0, 0)
    assert broker.engine.queue(receipt_queue(stored)) is None  # the Outbox may never run again
    await leave_receipts(alice, await join("bob"), stored)
    await broker.reaches(receipt_queue(stored), 1, 0)


@pytest.mark.parametrize("has_rule", [True, False])
async def test_a_missing_access_rule_is_named_before_the_first_message(
    caplog, deployment: Deployment, tmp_path: Path, has_rule: bool
) -> None:
    rules = [AccessRule(clients=["alice"], actions=["publish"], objects=["queue:bob"])]
    if has_rule:
        objects = ["queue:alice/receipts-*"]
        rules.append(AccessRule(clients=["bob"], actions=["publish"], objects=objects))
    async with (
        running_broker(deployment, access={"default_exchange": "closed", "rules": rules}) as broker,
        ciphermq.connect(broker.url, identity=deployment.load("alice")) as alice,
        ciphermq.connect(broker.url, identity=deployment.load("bob")) as bob,
    ):
        await bob.register_key()
        with ciphermq.Outbox(tmp_path / "outbox.db", identity=alice.identity) as outbox:
            outbox.add(b"x", to="bob")
            assert await alice.drain(outbox, limit=TIMEOUT) == 1
        assert ("queue:alice/receipts-*" in caplog.text) != has_rule

        def ask(queue: str):
            question = {"client": "bob", "action": "publish", "object": f"queue:{queue}"}
            return alice._context.request(frames.CheckAccess, **question)

        assert (await ask(ids.receipt_queue("alice", "0" * 24)))["reason"] == ""
        for queue in ("alice", ids.receipt_queue("carol", "0" * 24)):
            with pytest.raises(AccessRefused):
                await ask(queue)


async def test_an_outbox_without_the_table_names_its_migration_and_still_sends(
    caplog, alice: Client, bob: Client, database: Database
) -> None:
    with ExitStack() as stack:
        stored = AnyOutbox(stack, database.url, alice.identity)
        stored.sql("DROP TABLE @watched")
        stored.add(b"x")
        assert await alice.drain(stored.outbox, limit=TIMEOUT) == 1
    assert "schema_sql(since=1)" in caplog.text


@pytest.mark.long
async def test_a_relay_of_the_previous_release_resends_what_the_broker_has_lost(
    broker: Broker, alice: Client, bob: Client, make_outbox: MakeOutbox, previous_release: Path
) -> None:
    stored = make_outbox()
    stored.add(b"confirmed to today's relay")
    await alice.drain(stored.outbox, limit=TIMEOUT)
    await lose_data(broker)
    await reconnected(bob, alice)
    stored.add(b"sent by the old relay")
    words = ["outbox", "relay", stored.where, "--identity", alice.identity.path, "--url", alice.url]
    with subprocess.Popen(
        [sys.executable, "-m", "ciphermq", *words, "--resend-after", "0.01"],
        env=environment(previous_release),
    ) as relay:
        try:
            await until_async(lambda: watched(stored) == (2, 2) and not stored.outbox.promised)
        finally:
            relay.terminate()
            await asyncio.to_thread(relay.wait)
    assert await alice.drain(stored.outbox, limit=TIMEOUT) == 0
    assert sorted(await payloads(bob)) == [b"confirmed to today's relay", b"sent by the old relay"]


async def leave_receipts(alice: Client, bob: Client, stored: AnyOutbox) -> None:
    stored.add(b"x")
    await alice.drain(stored.outbox, limit=TIMEOUT)
    (message,) = await bob.fetch()
    message.ack()


@pytest.mark.both_engines
async def test_uncollected_receipts_expire_without_a_dead_letter_or_a_resend(
    monkeypatch, broker: Broker, alice: Client, bob: Client, make_outbox: MakeOutbox
) -> None:
    monkeypatch.setattr(receipt_expiry, "UNCOLLECTED_RECEIPTS", 0.05)
    stored = make_outbox()
    await leave_receipts(alice, bob, stored)
    queue = receipt_queue(stored)
    await bob.close()  # this waits for the receipt
    await broker.reaches(queue, 0, 0)
    await broker.restart()
    await reconnected(alice)
    await broker.holds(queue, 0, 0)
    assert broker.engine.queue(f"dead.{queue}") is None
    assert await alice.drain(stored.outbox, limit=TIMEOUT) == 0


@pytest.mark.parametrize("row", [{"inbox": False}, {"name": 1}])
async def test_a_malformed_list_of_queues_holds_up_no_message(
    monkeypatch, alice: Client, bob: Client, make_outbox: MakeOutbox, row
) -> None:
    async def replace_rows(_context, _frame, rows):
        rows[:] = [row]

    monkeypatch.setattr(listings, "_add_ages", replace_rows)
    stored = make_outbox()
    stored.add(b"x")
    assert await alice.drain(stored.outbox, limit=TIMEOUT) == 1


async def test_a_new_outbox_deletes_only_abandoned_queues(
    monkeypatch, broker: Broker, alice: Client, bob: Client, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        abandoned, recent, explicit, new = (
            AnyOutbox(stack, tmp_path / f"{name}.db", alice.identity) for name in "arxn"
        )
        for stored in (abandoned, explicit, recent):
            await leave_receipts(alice, bob, stored)
            await broker.reaches(receipt_queue(stored), 1, 0)
        await alice.update_queue(receipt_queue(explicit), ttl_ms=None)  # as a service's queue
        at_ms = broker.engine.oldest_message_ms(receipt_queue(recent))
        at_ms += receipt_expiry.UNCOLLECTED_RECEIPTS * 500
        monkeypatch.setattr(RelayClient, "confirmed_now_ms", lambda _: at_ms)
        new.add(b"x")
        await alice.drain(new.outbox, limit=TIMEOUT)
        left = {row["name"] async for row in alice.rows("queues", "alice/receipts-")}
        assert left == set(map(receipt_queue, (recent, explicit, new)))


async def command(capsys: pytest.CaptureFixture[str], name: str, stored: AnyOutbox, *words: str):
    capsys.readouterr()
    assert await asyncio.to_thread(run, ["outbox", name, str(stored.where), *words, "--json"]) == 0
    return json.loads(capsys.readouterr().out)


async def test_a_rejected_message_stays_until_it_is_done_or_cancelled(
    monkeypatch, capsys, broker: Broker, deployment: Deployment, join: Join, alice, bob, make_outbox
) -> None:
    deployment.add("carol")
    await reconnected(carol := await join("carol"))
    stored = make_outbox()
    _, retried, cancelled = stored.add_many([b"done", b"retried", b"cancelled"])
    shared, alone = stored.add(b"shared", to=["carol", "bob"]), stored.add(b"alone")
    async with alice.relay(stored.outbox) as relay:
        await relay.drained(TIMEOUT)
        for message in [*await bob.fetch(messages=5), *await carol.fetch()]:
            is_done = message.payload == b"done" or message.origin.receiver == "carol"
            message.ack() if is_done else message.reject()
        settled = "SELECT count(*) FROM @watched WHERE length(done) > 0"
        await until_async(lambda: stored.outbox.status().rejected == 4)
        await until_async(lambda: stored.sql(settled) == [(2,)])
    for limit in ("WATCHED_FOR", "WATCHED_ROWS", "WATCHED_BYTES"):
        monkeypatch.setattr(watched_rows, limit, 0)
    await alice.drain(stored.outbox, limit=TIMEOUT)
    monkeypatch.undo()
    listed = await command(capsys, "rejected", stored)
    assert {each["message_id"] for each in listed} == {retried, cancelled, shared, alone}
    assert {each["queue"] for each in listed} == {"bob"}

    assert stored.outbox.cancel(shared) == 1
    assert (await command(capsys, "cancel", stored, cancelled))["messages"] == 1
    assert (await command(capsys, "retry", stored, retried))["messages"] == 1
    async with alice.relay(stored.outbox) as relay:
        await relay.drained(TIMEOUT)
        (message,) = await bob.fetch(messages=5)
        assert (message.id, message.payload) == (retried, b"retried")
        message.ack()
        await until_async(lambda: watched(stored) == (1, 1))
    assert (await command(capsys, "cancel", stored, "--all", "--to", "bob"))["messages"] == 1
    assert (watched(stored), stored.outbox.status().rejected) == ((0, 0), 0)


async def test_a_cancelled_message_does_not_return_after_a_brokers_loss(
    broker: Broker, alice: Client, bob: Client, make_outbox: MakeOutbox
) -> None:
    stored = make_outbox()
    cancelled, _ = stored.add_many([b"cancelled", b"wanted"])
    await alice.drain(stored.outbox, limit=TIMEOUT)
    assert stored.outbox.cancel(cancelled) == 0  # the broker would still deliver it
    await lose_data(broker)
    await reconnected(bob, alice)
    await alice.drain(stored.outbox, limit=TIMEOUT)
    assert await payloads(bob) == [b"wanted"]
