"""No client takes or deletes another's messages, whoever has declared the queue first.

Alice sends, Bob receives, and Carol is another client of the same CA.
"""

from __future__ import annotations

import base64
import itertools
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from ciphermq.errors import AccessRefused
from ciphermq.protocol.cmq2 import frames
from ciphermq.server.settings import AccessRule, AccessSection
from ciphermq.testing.processes import free_port
from ciphermq.v1.settings import SHARED_EXCHANGES
from support.queues.broker import running_broker
from support.queues.deployment import Deployment
from support.queues.engines import Engine
from support.queues.server_rig import Rig
from v1.helpers.v1_rig import Peer, V1Rig, message

pytestmark = [pytest.mark.extended, pytest.mark.both_engines]

IMPLIED = AccessSection(rules=(SHARED_EXCHANGES,))
SUBSCRIBED = "Subscribed to queue"


@pytest.fixture
async def site(deployment: Deployment, engine: Engine, tmp_path: Path) -> AsyncIterator[V1Rig]:
    """A broker with the rights that a configuration of 1.x implies."""
    async with running_broker(
        deployment,
        on=engine,
        server={"connection_type": "tls", "address": ("127.0.0.1", free_port())},
        storage={"directory": tmp_path / "data"},
        one_x={"enabled": True},
        access={"rules": IMPLIED.rules},
    ) as broker:
        site = V1Rig(Rig(deployment, broker))
        yield site
        for client in site.rig.clients:
            client.link.abort()
        for lines in site.open:
            await lines.close()


async def receiver(site: V1Rig, name: str) -> Peer:
    peer = await site.peer(name)
    key = base64.b64encode(os.urandom(31) + b"\0").decode()
    assert await peer.ask(f"register_public_key {key}") == "Public key registered"
    return peer


async def declare(peer: Peer, queue: str = "q", key: str = "k") -> list[str]:
    """Declare as every client of 1.x does, and return the refusals."""
    lines = (f"declare_queue {queue}", "declare_exchange x", f"bind {queue} x {key}")
    return [reply for line in lines if (reply := await peer.ask(line)).startswith("Error")]


async def assert_shut_out(site: V1Rig, peer: Peer, name: str) -> None:
    """Assert that the client gets at no message of the queue, by either protocol."""
    for command in ("fetch q", "consume q"):
        assert (await peer.ask(command)).startswith(f"Error: {name!r} may not consume")
    client = await site.rig.client(name)
    for request, members in (
        (frames.Fetch, {}),
        (frames.Purge, {}),
        (frames.Delete, {}),
        (frames.Update, {"properties": {"ttl_ms": 1}}),
    ):
        with pytest.raises(AccessRefused):
            await client.ask(request, queue="q", **members)


async def assert_receives(bob: Peer, ids: list[str], queue: str = "q") -> None:
    assert await bob.ask(f"consume {queue}") == SUBSCRIBED
    assert [await bob.message() for _ in ids] == ids


@pytest.mark.parametrize("order", [*itertools.permutations("ab"), "a", "b", "ca", "cba"])
async def test_only_the_receiver_gets_at_its_messages(site: V1Rig, order: str) -> None:
    peers = {"a": await site.peer("alice"), "b": await receiver(site, "bob")}
    peers["c"] = await site.peer("carol")
    for each in order:
        assert not await declare(peers[each])
    # The later messages are pipelined behind the first, which may have to wait for the queue.
    peers["a"].say(*(f"publish x k {message(each)}" for each in "123"))
    assert [await peers["a"].hear() for _ in "123"] == ["ACK 1", "ACK 2", "ACK 3"]
    await assert_shut_out(site, peers["a"], "alice")
    await assert_shut_out(site, await receiver(site, "carol"), "carol")
    await assert_receives(peers["b"], ["1", "2", "3"])


async def test_a_receiver_waits_at_the_empty_queue_that_a_sender_has_declared(site: V1Rig) -> None:
    alice, bob, carol = await site.peer(), await receiver(site, "bob"), await site.peer("carol")
    assert not await declare(alice)
    assert not await declare(bob)
    assert await bob.ask("consume q") == SUBSCRIBED
    assert not await declare(carol)
    assert await carol.ask(f"publish_batch x k [{message('1')}]") == "ACK 1"
    assert await bob.message() == "1"


async def test_a_queue_stays_with_its_receiver_after_a_restart(site: V1Rig) -> None:
    alice, _ = await site.peer(), await receiver(site, "bob")
    await declare(alice)
    assert await alice.ask(f"publish_batch x k [{message('1')}]") == "ACK 1"
    await site.broker.restart()
    alice = await site.peer()
    await assert_shut_out(site, alice, "alice")
    assert await alice.publish("2") == "ACK 2"
    await assert_receives(await site.peer("bob"), ["1", "2"])


async def test_a_backlog_from_before_the_upgrade_passes_only_to_its_receiver(site: V1Rig) -> None:
    access = site.broker.server.context.access
    access.use(AccessSection(allow_all=True))
    alice = await site.peer()
    bob, carol = await receiver(site, "bob"), await receiver(site, "carol")
    await declare(alice)
    assert await alice.publish("1") == "ACK 1"
    access.use(IMPLIED)
    assert (await carol.publish("own", receiver_client_id="carol")).startswith("Error")
    assert await declare(carol, key="another")
    await assert_shut_out(site, carol, "carol")
    await assert_receives(bob, ["1"])
    await assert_shut_out(site, alice, "alice")


async def test_a_client_that_has_taken_the_queues_name_gets_no_message(site: V1Rig) -> None:
    alice, _, carol = await site.peer(), await receiver(site, "bob"), await receiver(site, "carol")
    await declare(carol)
    assert (await alice.publish("1")).startswith("Error: the routing key 'k' leads to no queue")
    native = await site.rig.client("alice")
    assert await native.send(message("2", exchange="x", routing_key="k").encode()) == "unroutable"
    assert await carol.ask("fetch q") == "No messages"


@pytest.mark.parametrize("diversion", [{"ttl_ms": 1}, {"dead_letter_exchange": "x"}])
async def test_a_queue_that_diverts_messages_gets_none(site: V1Rig, diversion: dict) -> None:
    alice, _, carol = await site.peer(), await receiver(site, "bob"), await site.peer("carol")
    await declare(carol)
    await (await site.rig.client("carol")).ask(frames.Update, queue="q", properties=diversion)
    assert (await alice.publish("1")).startswith("Error")


async def test_a_queue_with_a_receivers_name_passes_only_to_that_receiver(site: V1Rig) -> None:
    """Alice also receives, so her key doesn't show that she has declared the queue as a sender."""
    alice, bob, carol = [await receiver(site, name) for name in ("alice", "bob", "carol")]
    await declare(alice, "bob_queue")
    assert (await carol.ask("consume bob_queue")).startswith("Error")
    assert await alice.publish("1") == "ACK 1"
    await assert_receives(bob, ["1"], "bob_queue")


@pytest.mark.parametrize("owner", ["admin", "alice"])
async def test_the_queue_of_a_current_client_never_passes(site: V1Rig, owner: str) -> None:
    await (await site.rig.registered(owner)).ask(frames.Declare, queue={"name": "q"})
    await assert_shut_out(site, await receiver(site, "carol"), "carol")


async def test_a_queue_that_a_rule_names_never_passes(site: V1Rig) -> None:
    rule = AccessRule(clients=("bob",), actions=("consume",), objects=("queue:q",))
    site.broker.server.context.access.use(AccessSection(rules=(rule, SHARED_EXCHANGES)))
    await (await site.rig.client("alice")).ask(frames.Declare, queue={"name": "q"})
    await assert_shut_out(site, await receiver(site, "carol"), "carol")


async def test_binding_anothers_route_needs_a_rule(site: V1Rig) -> None:
    bob, carol = await receiver(site, "bob"), await receiver(site, "carol")
    await declare(carol, "own", "own")  # so Carol owns the exchange
    await declare(bob)
    (refusal,) = await declare(carol, "own")
    native = await site.rig.client("carol")
    with pytest.raises(AccessRefused):
        await native.ask(frames.Bind, exchange="x", queue="own", routing_key="k")
    assert json.dumps(["administer"]) in refusal
    rule = AccessRule(
        clients=("carol",), actions=("administer",), objects=("exchange:x",), keep_ownership=True
    )
    site.broker.server.context.access.use(AccessSection(rules=(rule, SHARED_EXCHANGES)))
    assert not await declare(carol, "own")


async def test_the_exchanges_owner_cannot_redirect_a_route(site: V1Rig) -> None:
    alice = await site.peer()
    bob, carol = await receiver(site, "bob"), await receiver(site, "carol")
    await declare(carol, "own", "own")
    await declare(bob)
    await (await site.rig.client("carol")).ask(frames.Delete, exchange="x")
    assert not await declare(carol, "own")
    assert (await alice.publish("1")).startswith("Error")
    assert await carol.ask("fetch own") == "No messages"


async def test_a_receiver_may_name_its_queue_differently_from_the_sender(site: V1Rig) -> None:
    alice, bob = await site.peer(), await receiver(site, "bob")
    await declare(alice)
    assert not await declare(bob, "inbound")
    assert await alice.publish("1") == "ACK 1"
    await assert_receives(bob, ["1"], "inbound")
