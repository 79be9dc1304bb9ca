"""`mallory` is no member of Bob's group."""

from __future__ import annotations

import pytest

from ciphermq import Client, connect
from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import AccessRefused, KeyRecordForged, UnknownReceiver, Unroutable
from ciphermq.protocol.cmq2 import frames
from ciphermq.server.settings.access_rules import AccessRule
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import (
    FROM_ALICE,
    SECRET,
    Impostor,
    batch,
    publish,
    received,
    refusal_of,
    signed_anew,
)

pytestmark = pytest.mark.extended

GROUP = "bob/jobs"


async def test_cant_join_a_group_through_an_access_rule(deployment: Deployment) -> None:
    actions = ["publish", "consume", "configure", "administer"]
    rule = AccessRule(clients=["*"], actions=actions, objects=["queue:*", "queue:bob/*"])
    async with (
        running_broker(deployment, access={"rules": [rule]}) as broker,
        connect(broker.url, identity=deployment.identity("bob")) as bob,
        connect(broker.url, identity=deployment.identity("mallory")) as mallory,
    ):
        await bob.groups.create(GROUP)
        await bob.declare_queue("bob/orders")
        assert await mallory.fetch("bob/orders") == []  # the rule does apply
        await bob.sender(GROUP).send(SECRET)
        with pytest.raises(AccessRefused):
            await mallory.fetch(GROUP)
        assert await received(broker, bob, GROUP) == [("bob", SECRET)]


async def test_cant_make_a_group_in_anothers_name(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    own = mallory.identity.signer
    record = await mallory.groups.create("mallory/jobs", ["bob"])
    for signer in (own, Impostor(bob.identity.signer, own)):
        forged = signed_anew(record, signer, group=GROUP)
        with pytest.raises(AccessRefused):
            await mallory.ask(frames.KeyPut, record=forged, group=GROUP)
        assert await refusal_of(broker, alice, GROUP, forged) is KeyRecordForged
    await bob.groups.create(GROUP)
    await alice.sender(GROUP).send(SECRET)
    assert await received(broker, bob, GROUP) == FROM_ALICE


async def test_cant_send_to_a_deleted_group(broker: Broker, bob: Client, mallory: Client) -> None:
    record = await bob.groups.create(GROUP)
    to = ReceiverKey(GROUP, record.key_id, record.suite, record.public_key)
    own = mallory.identity
    assert await publish(broker, own, batch("mallory", own.signer, to)) == "confirmed"
    assert await bob.groups.delete(GROUP) == 1
    assert await publish(broker, own, batch("mallory", own.signer, to)) == Unroutable.code
    with pytest.raises(UnknownReceiver):
        await mallory.sender(GROUP).send(SECRET)
