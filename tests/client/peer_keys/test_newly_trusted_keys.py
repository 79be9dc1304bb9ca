"""A running sender notices that another process has confirmed a receiver's new key."""

from __future__ import annotations

from ciphermq import Client
from ciphermq._common.clock import now_ms
from ciphermq.client.identity.trust import TrustFile
from support.queues.broker import TIMEOUT
from support.queues.clients import Join
from support.queues.deployment import Deployment


async def test_the_next_message_is_sealed_to_the_key_that_was_just_confirmed(
    deployment: Deployment, alice: Client, bob: Client, join: Join
) -> None:
    sender = alice.sender("bob")
    await sender.send(b"to the former key")
    async with bob.receiver(limit=1, timeout=TIMEOUT) as messages:
        assert [message.payload async for message in messages] == [b"to the former key"]
    assert not alice.identity.trust.has_changed()
    await bob.close()
    deployment.replace("bob")
    bob = await join("bob")
    await bob.register_key()
    identity, now = bob.identity, now_ms()
    fingerprint = identity.verifier.check_signer(identity.signer.chain, now, now).key_sha256
    TrustFile(alice.identity.trust.path).trust("bob", fingerprint, now)
    await sender.send(b"to the new key")
    assert [message.payload for message in await bob.fetch()] == [b"to the new key"]
    assert not alice.identity.trust.has_changed()
