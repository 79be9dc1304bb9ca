"""A malicious broker against `routes=`, and another client against `senders=`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from ciphermq.client import Client, Inbox
from ciphermq.server.consuming import ConsumerHandler
from support.broker import Broker

pytestmark = pytest.mark.extended


@pytest.fixture
async def charge_among_refunds(alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker delivers Alice's charge from its own queue, and twice more from ``refunds``."""
    for queue in ("charges", "refunds"):
        await bob.declare_queue(queue)
    await alice.sender("bob", queue="charges").send("charge")
    for text in ("replaced", "replaced", "refund"):
        await alice.sender("bob", queue="refunds").send(text)
    deliver, sent = ConsumerHandler.deliver, []

    def repeating(self: ConsumerHandler, delivery: Any) -> None:
        sent.append(bytes(delivery.sealed))
        deliver(self, structs.replace(delivery, sealed=sent[0]) if len(sent) <= 3 else delivery)

    monkeypatch.setattr(ConsumerHandler, "deliver", repeating)


async def first(client: Client, queue: str, count: int = 1, **options: Any) -> list[str]:
    async with client.receiver(queue, timeout=20, **options) as messages:
        found = [await messages.next() for _ in range(count)]
        for message in found:
            message.ack()
    return [message.text for message in found]


@pytest.mark.usefixtures("charge_among_refunds")
async def test_cant_deliver_a_batch_from_a_queue_that_its_signed_route_doesnt_name(
    bob: Client, tmp_path: Path
) -> None:
    with Inbox(tmp_path / "inbox") as inbox:
        assert await first(bob, "charges", inbox=inbox, routes=["charges"]) == ["charge"]
        assert await first(bob, "refunds", inbox=inbox, routes=["refunds"]) == ["refund"]
    assert [row["dead"]["reason"] for row in await bob.peek("dead.refunds")] == [
        "route-not-allowed"
    ] * 2


@pytest.mark.usefixtures("charge_among_refunds")
async def test_without_routes_the_receiver_warns_once(
    bob: Client, caplog: pytest.LogCaptureFixture
) -> None:
    assert await first(bob, "charges") == ["charge"]
    assert await first(bob, "refunds", 3) == ["charge", "charge", "refund"]
    assert sum("queue=refunds sent_to=queue:charges" in line for line in caplog.messages) == 1
    assert sum("sent_to" in line for line in caplog.messages) == 1


async def test_cant_get_a_message_past_senders(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    await alice.register_key()
    await alice.groups.create("alice/team", [])
    await mallory.groups.create("mallory/team", ["alice", "bob"])
    await mallory.sender("bob").send("plainly", headers={"sender": "alice"})
    await mallory.sender(["alice", "bob"], queue="bob").send("beside Alice")
    await mallory.sender("mallory/team", queue="bob").send("to a group that Alice is in")
    await alice.sender("bob").send("from Alice")
    assert await first(bob, "bob", senders=["alice/team", "ali*"]) == ["from Alice"]
    dead = await bob.peek("dead.bob")
    assert [(row["sender"], row["dead"]["reason"]) for row in dead] == [
        ("mallory", "sender-not-allowed")
    ] * 3
