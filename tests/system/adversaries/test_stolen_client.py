"""A thief has the directory of a client, here `mallory`'s."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from ciphermq import Client, connect
from ciphermq._common.clock import now_ms
from ciphermq.errors import AccessRefused, BadSignature, PassphraseError, SenderMismatch
from ciphermq.identity.identity import Identity
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import (
    SECRET,
    Impostor,
    batch,
    command,
    command_process,
    deliver,
    group_keys,
    intercept,
    key_of,
    keys_in,
    opens,
    publish,
    received,
)

pytestmark = pytest.mark.extended


async def test_cant_open_what_was_sealed_to_others(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    """The thief can't even open the batches that the stolen client has sent."""
    for sender in (alice, mallory):
        sealed = await intercept(broker, sender, "bob")
        assert not opens(sealed, keys_in(mallory.identity.path))
        assert opens(sealed, keys_in(bob.identity.path))
    assert opens(await intercept(broker, alice, "mallory"), keys_in(mallory.identity.path))


async def test_cant_send_in_anothers_name(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    stolen, to = mallory.identity, key_of(bob.identity)
    for signer, error in (
        (stolen.signer, SenderMismatch),
        (Impostor(alice.identity.signer, stolen.signer), BadSignature),
    ):
        forged = batch("alice", signer, to)
        assert await publish(broker, stolen, forged) == AccessRefused.code
        assert await deliver(broker, bob, forged) == error.code  # if the broker helps
    assert await publish(broker, stolen, batch("mallory", stolen.signer, to)) == "confirmed"
    assert await received(broker, bob) == [("mallory", SECRET)]


async def test_cant_open_batches_to_keys_that_the_client_has_deleted(
    broker: Broker, alice: Client, mallory: Client
) -> None:
    identity = mallory.identity
    old = await intercept(broker, alice, "mallory")
    await mallory.rotate_key()
    await alice.key_record("mallory")
    new = await intercept(broker, alice, "mallory")
    assert opens(old, keys_in(identity.path))
    assert len(identity.keys.prune(now_ms() + 1000 * 86_400_000)) == 1
    assert not opens(old, keys_in(identity.path))
    assert opens(new, keys_in(identity.path))


async def test_cant_use_a_locked_identity(
    deployment: Deployment, broker: Broker, alice: Client, bob: Client, tmp_path: Path
) -> None:
    path = deployment.add("carol", passphrase="correct horse")
    async with connect(broker.url, identity=path, passphrase="correct horse") as carol:
        await carol.register_key()
        await carol.rotate_key()
        await carol.groups.create("carol/jobs")
    sealed = await intercept(broker, alice, "carol")
    stolen = shutil.copytree(path, tmp_path / "stolen")
    assert keys_in(stolen) == []
    for guess in (None, "battery staple"):
        with pytest.raises(PassphraseError):
            Identity.load(stolen, guess)
    assert opens(sealed, [Identity.load(stolen, "correct horse").current_key])
    (stolen / "key.pass").unlink()  # now the directory claims to have no passphrase
    text = tmp_path / "text"
    text.write_text(SECRET)
    send = ("send", "bob", text, "--url", broker.url, "--identity")
    assert (await command_process(*send, stolen))[0] != 0
    assert await command(*send, deployment.identity("mallory")) == 0
    assert await received(broker, bob) == [("mallory", SECRET)]


async def test_deleted_keys_do_not_protect_what_was_sent_to_a_group(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    """Each record of a group gives all its keys to the member's present key."""
    await bob.groups.create("bob/jobs", ["mallory"])
    old = await intercept(broker, alice, "bob/jobs")
    await mallory.rotate_key()
    record = await bob.groups.renew("bob/jobs")
    assert len(mallory.identity.keys.prune(now_ms() + 1000 * 86_400_000)) == 1
    assert opens(old, group_keys(mallory, record))
