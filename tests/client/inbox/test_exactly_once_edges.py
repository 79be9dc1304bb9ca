"""Exactly once at its edges: early acks, a broker at a limit, hostile ids and cancelled numbers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest

import ciphermq
from ciphermq import Client, Inbox, Message, MessageGap, Outbox, PostgresInbox, Receipts
from ciphermq._common.clock import now_ms
from ciphermq.client.receiving import gaps
from ciphermq.client.receiving.seen_numbers import SeenStreams
from ciphermq.errors import ResourceLimit
from ciphermq.protocol import ids
from ciphermq.protocol.numbering import Numbering, Run, new_stream
from ciphermq.server.broker.state import BrokerLimits
from client.helpers.numbered import publish
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment
from support.sql.outboxes import Worker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture
def shared(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Any, Any]]:
    """An Inbox of that kind, and what begins its transactions."""
    with ExitStack() as stack:
        if request.param != "postgres":
            local = Inbox(tmp_path / "inbox", store_payloads=request.param == "payloads")
            yield stack.enter_context(local), local.transaction
            return
        url = request.getfixturevalue("database").url
        remote = stack.enter_context(PostgresInbox(url))
        remote.create_tables()
        connection = stack.enter_context(closing(psycopg.connect(url)))
        yield remote, partial(remote.transaction, connection)


@pytest.mark.parametrize("shared", ["sqlite", "payloads", "postgres"], indirect=True)
async def test_an_ack_inside_a_transaction_is_rolled_back_with_it(
    alice: Client, bob: Client, shared: tuple[Any, Any], tmp_path: Path
) -> None:
    inbox, transaction = shared
    attempts: list[str] = []

    def handle(message: Message) -> None:
        try:
            with transaction(message):
                message.ack()
                assert message.settled
                attempts.append(message.text)
                if len(attempts) == 1:
                    raise ZeroDivisionError
        except ZeroDivisionError:
            message.release()

    policy = Receipts(resend_after=3600)
    with Outbox(tmp_path / "outbox", identity=alice.identity, receipts=policy) as outbox:
        outbox.add("x", to="bob")
        receiver = bob.receiver(inbox=inbox)
        working = asyncio.create_task(receiver.run(handle))
        await alice.drain(outbox, limit=TIMEOUT)
        receiver.stop()
        await working
    assert attempts == ["x", "x"]


async def test_a_refused_queue_for_receipts_fails_no_message(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("support.queues.broker.BrokerLimits", partial(BrokerLimits, max_queues=3))
    async with (
        running_broker(deployment) as broker,
        ciphermq.connect(broker.url, identity=deployment.load("alice")) as alice,
        ciphermq.connect(broker.url, identity=deployment.load("bob")) as bob,
    ):
        await alice.register_key()
        await bob.register_key()
        await bob.declare_queue("last")
        with Outbox(tmp_path / "outbox", identity=alice.identity, receipts=True) as outbox:
            sent = outbox.add(b"x", to="bob")
            with pytest.raises(ResourceLimit):
                await alice.drain(outbox, limit=TIMEOUT)
            assert (outbox.promised, outbox.failed()) == (1, [])
            await bob.delete_queue("last")
            with Inbox(tmp_path / "inbox") as inbox:
                async with Worker(bob, inbox) as worker:
                    await alice.drain(outbox, limit=TIMEOUT)
    assert worker.handled == [(sent, b"x")]


@pytest.mark.parametrize("shared", ["sqlite", "payloads"], indirect=True)
async def test_a_run_with_the_id_of_its_carrier_stops_no_receiver(
    broker: Broker,
    alice: Client,
    bob: Client,
    shared: tuple[Any, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    inbox, transaction = shared
    stream, twice = new_stream(now_ms()), ids.new_batch_id(now_ms())
    monkeypatch.setattr(alice._sealer, "seal", partial(alice._sealer.seal, batch_id=twice))
    await publish(alice, [b"1", b"2"], Numbering(stream, (Run(twice, 2, 1),)))
    async with bob.receiver(inbox=inbox, timeout=TIMEOUT, limit=2) as receiver:
        async for message in receiver:
            if message.index:
                message.reject()
            else:
                with transaction(message):
                    pass
    await broker.reaches("bob", 0, 0)


@pytest.mark.parametrize("shared", ["sqlite", "postgres"], indirect=True)
async def test_cancelled_numbers_are_stored_before_their_batch_is_acked(
    broker: Broker,
    alice: Client,
    bob: Client,
    shared: tuple[Any, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Another worker may look for gaps at once, and this one may be killed."""
    monkeypatch.setattr(gaps, "GAP_CHECK", 3600.0)
    inbox, _ = shared
    found: list[MessageGap] = []
    stream, one, two, three = (new_stream(now_ms()) for _ in range(4))
    async with bob.receiver(inbox=inbox, timeout=TIMEOUT, on_gap=found.append) as receiver:
        await publish(alice, [b"1"], Numbering(stream, (Run(one, 1, 1),)))
        cancelled = Numbering(stream, (Run(two, 2, 2, skip=0b01),), ((1, 2),), again=True)
        await publish(alice, [b"", b"3"], cancelled)
        await publish(alice, [b"4"], Numbering(stream, (Run(three, 1, 4),), ((1, 4),)))
        for _ in range(3):
            message = await receiver.next()
            assert message is not None
            message.ack()
        await broker.reaches("bob", 0, 0)
        assert inbox.review("bob", (), SeenStreams.missing) == {}
    assert found == []


@pytest.mark.parametrize("queue", ["alice/jobs", "bob"])
async def test_what_others_took_between_two_runs_is_no_gap(
    alice: Client, bob: Client, tmp_path: Path, queue: str
) -> None:
    """A group's queue is shared by design. Another is, once a receiver has seen others there."""
    found: list[MessageGap] = []
    await alice.register_key()
    await alice.groups.create("alice/jobs", ["bob"])

    async def pass_one(receiver: ciphermq.Receiver | None) -> None:
        await alice.sender(queue).send("x")
        message = await anext(receiver) if receiver else (await bob.fetch(queue))[0]
        message.ack()

    with Inbox(tmp_path / "inbox") as inbox:
        options: dict[str, Any] = {"inbox": inbox, "on_gap": found.append, "timeout": TIMEOUT}
        async with bob.receiver(queue, **options) as receiver:
            await pass_one(receiver)
            await pass_one(receiver)
        if queue == "bob":
            inbox.review(queue, (), lambda streams: setattr(streams, "contested", True))
        await pass_one(None)
        async with bob.receiver(queue, **options) as receiver:
            await pass_one(receiver)
    assert found == []
