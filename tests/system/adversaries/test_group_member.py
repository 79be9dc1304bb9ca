"""`mallory` is a member of Bob's group, and has its keys."""

from __future__ import annotations

import pytest

from ciphermq import Client
from ciphermq.crypto.group_records import VerifiedGroup
from ciphermq.crypto.sealing import groups
from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import AccessRefused, BadSignature, KeyRecordForged, SenderMismatch
from ciphermq.protocol.cmq2 import frames
from support.queues.broker import Broker
from support.security.adversary_kit import (
    SECRET,
    Impostor,
    batch,
    enqueue,
    group_keys,
    intercept,
    key_of,
    keys_in,
    opens,
    received,
    refusal_of,
    signed_anew,
)

pytestmark = pytest.mark.extended

GROUP = "bob/jobs"


@pytest.fixture
async def record(bob: Client, mallory: Client) -> VerifiedGroup:
    return await bob.groups.create(GROUP, ["mallory"])


async def test_cant_add_or_remove_members(
    broker: Broker, alice: Client, bob: Client, mallory: Client, record: VerifiedGroup
) -> None:
    own = mallory.identity
    (key,) = groups.open_keys(record, "mallory", record.member("mallory").secret, own.current_key)
    added = (groups.wrap(GROUP, key, key_of(alice.identity)), *record.members)
    for members in (added, record.members[:1]):
        for signer in (own.signer, Impostor(bob.identity.signer, own.signer)):
            forged = signed_anew(record, signer, members=members)
            with pytest.raises(AccessRefused):
                await mallory.ask(
                    frames.KeyPut, record=forged, group=GROUP, replaces=record.version
                )
            assert await refusal_of(broker, alice, GROUP, forged) is KeyRecordForged
    genuine = signed_anew(record, bob.identity.signer, members=added)
    await bob.ask(frames.KeyPut, record=genuine, group=GROUP, replaces=record.version)
    assert (await alice.groups.show(GROUP)).clients == ("alice", "bob", "mallory")


async def test_cant_send_or_sign_in_anothers_name(
    broker: Broker, alice: Client, bob: Client, mallory: Client, record: VerifiedGroup
) -> None:
    to = ReceiverKey(GROUP, record.key_id, record.suite, record.public_key)
    own = mallory.identity.signer
    for sender, signer, outcome in (
        ("bob", own, SenderMismatch.code),
        ("bob", Impostor(bob.identity.signer, own), BadSignature.code),
        ("mallory", own, [("mallory", SECRET)]),
    ):
        await enqueue(broker, GROUP, batch(sender, signer, to))
        assert await received(broker, bob, GROUP) == outcome


async def test_cant_open_what_is_sealed_to_other_members_themselves(
    broker: Broker, alice: Client, bob: Client, mallory: Client, record: VerifiedGroup
) -> None:
    keys = [*group_keys(mallory, record), *keys_in(mallory.identity.path)]
    assert opens(await intercept(broker, alice, GROUP), keys)
    private = await intercept(broker, alice, "bob")
    assert not opens(private, keys)
    assert opens(private, keys_in(bob.identity.path))


async def test_cant_open_what_was_sent_to_a_deleted_group_of_the_same_name(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    await bob.groups.create(GROUP)
    old = await intercept(broker, alice, GROUP)
    await bob.groups.delete(GROUP)
    keys = group_keys(mallory, await bob.groups.create(GROUP, ["mallory"]))
    await alice.groups.show(GROUP)
    assert not opens(old, keys)
    assert opens(await intercept(broker, alice, GROUP), keys)
