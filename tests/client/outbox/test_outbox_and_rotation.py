"""An Outbox whose receiver deletes its keys by a schedule, while days pass at once."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from ciphermq import Inbox, Outbox, Receipts, connect
from ciphermq.errors import UnknownKey, Unroutable
from support.machine.passing_days import Calendar, calendar
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import SECRET, opens, received
from support.security.scheduled import schedule, stolen_keys
from support.sql.outboxes import MakeOutbox, Worker, make_outbox
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["calendar", "make_outbox"]


@pytest.fixture
async def bob_path(deployment: Deployment, calendar: Calendar) -> Path:
    path = schedule(deployment.identity("bob"))
    await calendar.visit([path])
    return path


@pytest.mark.parametrize("sender_rotates", [False, True])
async def test_an_unconfirmed_batch_is_sealed_again_after_its_key_is_deleted(
    deployment: Deployment,
    broker: Broker,
    calendar: Calendar,
    bob_path: Path,
    make_outbox: MakeOutbox,
    sender_rotates: bool,
) -> None:
    alice_path = deployment.identity("alice")
    if sender_rotates:
        await calendar.visit([schedule(alice_path)])
    stored = make_outbox()
    sent = stored.add(SECRET.encode(), queue="later")
    async with connect(broker.url, identity=alice_path) as alice:
        with pytest.raises(Unroutable):
            await alice.drain(stored.outbox)
    ((sealed,),) = stored.sql("SELECT sealed FROM @sealed")
    assert opens(bytes(sealed), stolen_keys(bob_path, calendar.today))
    calendar.go_to(33)
    await calendar.run(bob_path)
    assert not opens(bytes(sealed), stolen_keys(bob_path, calendar.today))
    async with (
        connect(broker.url, identity=bob_path) as bob,
        connect(broker.url, identity=alice_path) as alice,
    ):
        await bob.declare_queue("later")
        await alice.drain(stored.outbox)
        assert [(each.id, each.text) for each in await bob.fetch("later")] == [(sent, SECRET)]


async def test_with_receipts_a_message_outlasts_the_hard_limit(
    deployment: Deployment,
    broker: Broker,
    calendar: Calendar,
    bob_path: Path,
    make_outbox: MakeOutbox,
    tmp_path: Path,
) -> None:
    stored = make_outbox(receipts=Receipts(resend_after=0.2, max_attempts=1000))
    sent = stored.add(b"x")

    async def relay() -> None:
        async with connect(broker.url, identity=deployment.identity("alice")) as alice:
            await alice.drain(stored.outbox)

    first = asyncio.create_task(relay())
    await until_async(
        lambda: broker.queue("bob")[0] > 0 and not stored.sql("SELECT 1 FROM @sealed")
    )
    first.cancel()
    with suppress(asyncio.CancelledError):
        await first
    calendar.go_to(91)
    await calendar.run(bob_path)
    async with connect(broker.url, identity=bob_path) as bob:
        assert await received(broker, bob) == UnknownKey.code
        with Inbox(tmp_path / "inbox.db") as inbox:
            async with asyncio.timeout(TIMEOUT), Worker(bob, inbox) as worker:
                await relay()
    assert worker.handled == [(sent, b"x")]
    assert stored.codes() == []


async def test_an_outbox_without_an_identity_has_nothing_to_seal_again(
    deployment: Deployment, broker: Broker, calendar: Calendar, bob_path: Path, tmp_path: Path
) -> None:
    """The guide states this limit."""
    with Outbox(tmp_path / "outbox.db", plaintext=True) as outbox:
        outbox.add(SECRET, to="bob", queue="later")
        async with connect(broker.url, identity=deployment.identity("alice")) as alice:
            with pytest.raises(Unroutable):
                await alice.drain(outbox)
        calendar.go_to(33)
        await calendar.run(bob_path)
        async with (
            connect(broker.url, identity=bob_path) as bob,
            connect(broker.url, identity=deployment.identity("alice")) as alice,
        ):
            await bob.declare_queue("later")
            await alice.drain(outbox)
            assert await received(broker, bob, "later") == UnknownKey.code
