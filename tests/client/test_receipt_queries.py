"""A key that a rejection holds goes on although the "done" of the redrive is lost."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from ciphermq import Inbox, PostgresInbox, Receipts
from ciphermq.protocol import ids
from support.broker import TIMEOUT
from support.outboxes import Worker, make_outbox
from support.released import environment
from support.waiting import until_async

__all__ = ["make_outbox"]

only_sqlite = pytest.mark.parametrize("make_outbox", ["sqlite"], indirect=True)


@pytest.fixture
def stored(make_outbox):
    return make_outbox(receipts=Receipts(resend_after=3600))


@pytest.fixture
def querying(make_outbox):
    """The same Outbox, for a relay that soon sends queries."""
    return make_outbox(receipts=Receipts(resend_after=0.05, max_attempts=None)).outbox


@pytest.fixture
def inbox(stored, tmp_path):
    in_file = isinstance(stored.where, Path)
    with Inbox(tmp_path / "inbox.db") if in_file else PostgresInbox(stored.where) as inbox:
        if not in_file:
            inbox.create_tables()
        yield inbox


async def hold_keys(alice, bob, stored, inbox, count):
    """Have the first message of so many keys rejected. Returns their ids."""
    holding = [stored.add(b"bad", key=key, on_reject="hold") for key in range(count)]
    for key in range(count):
        stored.add(b"%d" % key, key=key)
    async with alice.relay(stored.outbox), Worker(bob, inbox):
        await until_async(lambda: stored.outbox.status().rejected == count)
    return holding


@pytest.mark.parametrize("loss", ["never sent", "purged"])
async def test_only_the_redriven_key_goes_on_after_its_done_is_lost(
    broker, alice, bob, join, stored, querying, inbox, monkeypatch, loss
):
    monkeypatch.setattr("ciphermq.client.outbox.receipt_queries.RECEIPT_QUERIES", 2)
    holding = await hold_keys(alice, bob, stored, inbox, 3)
    repaired = max(holding)  # the first query has no space for it
    async with await join("bob") as replica:
        if loss == "never sent":
            replica._context.on_settled = lambda *_: None
        await replica.redrive("dead.bob")
        async with replica.receiver(inbox=inbox, limit=3) as receiver:
            async for message in receiver:
                if message.id != repaired:
                    message.reject()
    if loss == "purged":
        ((token,),) = stored.sql("SELECT token FROM @relay")
        assert await broker.engine.purge(ids.receipt_queue("alice", token))
    async with alice.relay(querying), Worker(bob, inbox) as worker:
        await until_async(lambda: worker.payloads)
    assert worker.payloads == [b"%d" % holding.index(repaired)]
    states = [querying.state(each).status for each in sorted(holding)]
    assert states == ["rejected", "rejected", "done"]
    await broker.holds("dead.bob", 2, 0)


async def queue_a_query(broker, alice, querying):
    """Leave a query in bob's queue, and a message behind it."""
    async with alice.relay(querying):
        await broker.until(lambda _: broker.queue("bob")[0])
    async with alice.sender(to="bob") as sender:
        await sender.send(b"last")


@only_sqlite
@pytest.mark.parametrize("kind", ["plain", "storing", "none"])
async def test_a_query_for_a_rejected_message_has_no_effect(
    broker, alice, bob, stored, querying, tmp_path, kind
):
    answers = []
    with Inbox(tmp_path / "inbox.db", store_payloads=kind == "storing") as inbox:
        await hold_keys(alice, bob, stored, inbox, 1)
        await queue_a_query(broker, alice, querying)
        bob._context.on_settled = lambda *answer: answers.append(answer)
        async with Worker(bob, None if kind == "none" else inbox) as worker:
            await until_async(lambda: worker.payloads)
        assert (worker.payloads, answers, inbox.duplicates) == ([b"last"], [], 0)
    await broker.reaches("bob", 0, 0)


RELEASED_RECEIVER = """
import sys, ciphermq, ciphermq.sync
url, bob, file = sys.argv[1:]
with ciphermq.Inbox(file) as inbox, ciphermq.sync.connect(url, identity=bob) as client:
    with client.receiver(inbox=inbox, limit=1) as receiver:
        assert [message.payload for message in receiver] == [b"last"]
"""


@only_sqlite
async def test_a_released_receiver_only_acks_a_query(
    deployment, broker, alice, bob, stored, querying, inbox, tmp_path, release_b4
):
    await hold_keys(alice, bob, stored, inbox, 1)
    await queue_a_query(broker, alice, querying)
    arguments = broker.url, deployment.identity("bob"), tmp_path / "old.db"
    old = await asyncio.create_subprocess_exec(
        sys.executable, "-c", RELEASED_RECEIVER, *arguments, env=environment(release_b4)
    )
    assert await asyncio.wait_for(old.wait(), TIMEOUT) == 0
    await broker.reaches("bob", 0, 0)
    await broker.holds("dead.bob", 1, 0)
