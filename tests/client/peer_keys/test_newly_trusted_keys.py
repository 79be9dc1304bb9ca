"""A running sender notices that another process has confirmed a receiver's new key."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq import Client
from ciphermq._common.clock import now_ms
from ciphermq.identity.mounted_trust import MountedTrust
from ciphermq.identity.trust import TrustFile
from support.queues.clients import Join
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT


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


@pytest.mark.parametrize("state", ["writable", "unwritable"])
def test_a_new_pin_in_a_mount_causes_one_reload(state: str, tmp_path: Path) -> None:
    mounted, own = TrustFile(tmp_path / "mounted.json"), tmp_path / "state" / "trust.json"
    mounted.trust("bob", b"1" * 32, 1)
    trust = MountedTrust(own, mounted.path, "alice")
    trust.trust("carol", b"3" * 32, 1)
    if state == "unwritable":  # root may write anywhere, but can't open a directory as a lock
        lock = own.with_name("trust.json.lock")
        lock.unlink()
        lock.mkdir()
    assert not trust.has_changed()
    mounted.trust("bob", b"2" * 32, 2)
    assert trust.has_changed()
    trust.reload()
    assert not trust.has_changed()
    assert trust.is_superseded("bob", b"1" * 32, 0)
