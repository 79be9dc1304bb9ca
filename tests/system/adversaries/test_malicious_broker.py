"""The broker runs other code, and owns its machine."""

from __future__ import annotations

import pytest

from ciphermq import Client
from ciphermq._common.clock import now_ms
from ciphermq.audit.heads import read_witness
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.errors import (
    BadSignature,
    BatchExpired,
    KeyRecordForged,
    KeyRecordRolledBack,
    KeyRecordSwapped,
    NotForThisReceiver,
    SenderMismatch,
    UntrustedSender,
)
from ciphermq.identity.files import AUDIT_HEADS
from ciphermq.protocol import envelope, ids
from ciphermq.protocol.suites import Suite
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import (
    FROM_ALICE,
    SECRET,
    Impostor,
    Join,
    altered,
    batch,
    command,
    contents,
    deliver,
    flipped,
    intercept,
    key_of,
    key_record,
    keys_in,
    opens,
    received,
    refusal_of,
    shows,
    signer_of,
)
from support.security.sealing import MemoryAuthority
from support.security.trails import rewrite

pytestmark = pytest.mark.extended


@pytest.fixture
def own_key(broker: Broker) -> Signer:
    """The one key of the broker that the CA has certified."""
    tls = broker.settings.tls
    return signer_of(tls.cert_path, tls.key_path)


def of_own_ca(name: str) -> Signer:
    return MemoryAuthority(now_ms() - 60_000).party(name).signer


@pytest.mark.parametrize("suite", list(Suite))
async def test_cant_read_a_message(
    deployment: Deployment, broker: Broker, join: Join, alice: Client, suite: Suite
) -> None:
    deployment.suite = suite
    deployment.add("carol")
    await (await join("carol")).register_key()
    sealed = await intercept(broker, alice, "carol")
    stored = contents(deployment.server_dir)
    assert sealed in stored
    assert not shows(stored)
    assert keys_in(deployment.server_dir)
    assert not opens(sealed, keys_in(deployment.server_dir))
    assert opens(sealed, keys_in(deployment.identity("carol")))


async def test_cant_forge_a_message(
    broker: Broker, alice: Client, bob: Client, own_key: Signer
) -> None:
    for signer, error in (
        (own_key, UntrustedSender),
        (of_own_ca("alice"), UntrustedSender),
        (Impostor(alice.identity.signer, own_key), BadSignature),
    ):
        assert (
            await deliver(broker, bob, batch("alice", signer, key_of(bob.identity))) == error.code
        )
    genuine = batch("alice", alice.identity.signer, key_of(bob.identity))
    assert await deliver(broker, bob, genuine) == FROM_ALICE


async def test_cant_change_a_message(broker: Broker, alice: Client, bob: Client) -> None:
    sealed = await intercept(broker, alice, "bob")
    parts, other = envelope.parse(sealed), envelope.parse(await intercept(broker, alice, "bob"))
    for changed in (
        altered(sealed, body=flipped(parts.body, -20)),
        altered(sealed, body=bytes(parts.body[:-1])),
        altered(sealed, body=bytes(other.body)),
        altered(sealed, wraps=flipped(parts.wraps, 0)),
        altered(sealed, body=bytes(other.body), wraps=bytes(other.wraps)),
    ):
        assert await deliver(broker, bob, changed) == BadSignature.code
    assert await deliver(broker, bob, altered(sealed)) == FROM_ALICE


async def test_cant_put_a_batch_under_another_sender(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    sealed = await intercept(broker, alice, "bob")
    header = envelope.read_header(sealed)
    for change, error in (
        ({"sender": "mallory"}, SenderMismatch),
        ({"routing_key": "refunds"}, BadSignature),
        ({"exchange": "news"}, BadSignature),
        ({"created_ms": header.created_ms + 1}, BadSignature),
        ({"expires_ms": now_ms() + 3_600_000}, BadSignature),
        ({"batch_id": ids.new_batch_id(now_ms())}, BadSignature),
    ):
        assert await deliver(broker, bob, altered(sealed, **change)) == error.code, change
    assert await deliver(broker, mallory, sealed) == NotForThisReceiver.code
    key = key_of(mallory.identity)
    renamed = altered(sealed, receivers=(envelope.ReceiverRef("mallory", key.key_id, key.suite),))
    assert await deliver(broker, mallory, renamed) == BadSignature.code
    assert await deliver(broker, bob, sealed) == FROM_ALICE


async def test_cant_give_out_a_key_of_its_own(
    broker: Broker, alice: Client, bob: Client, own_key: Signer
) -> None:
    """Alice has never seen Bob's key, so no pin helps her."""
    for signer in (own_key, of_own_ca("bob"), Impostor(bob.identity.signer, own_key)):
        assert await refusal_of(broker, alice, "bob", key_record("bob", signer)) is KeyRecordForged
    await alice.sender("bob").send(SECRET)
    assert await received(broker, bob) == FROM_ALICE


async def test_cant_give_out_another_clients_key(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    assert await refusal_of(broker, alice, "bob", await mallory.register_key()) is KeyRecordSwapped
    in_his_name = key_record("bob", mallory.identity.signer)
    assert await refusal_of(broker, alice, "bob", in_his_name) is KeyRecordForged
    await alice.sender("bob").send(SECRET)
    assert await received(broker, bob) == FROM_ALICE


async def test_cant_give_out_an_old_key(
    broker: Broker, join: Join, alice: Client, bob: Client
) -> None:
    old = await bob.register_key()
    await bob.rotate_key()
    await alice.sender("bob").send(SECRET)
    assert await received(broker, bob) == FROM_ALICE
    assert await refusal_of(broker, alice, "bob", old) is KeyRecordRolledBack
    await alice.close()
    assert await refusal_of(broker, await join("alice"), "bob", old) is KeyRecordRolledBack


async def test_cant_make_a_client_forget_what_it_has_seen(
    broker: Broker, alice: Client, bob: Client
) -> None:
    old = await bob.register_key()
    await bob.rotate_key()
    await alice.key_record("bob")
    await bob.close()
    broker.server.context.lost_names.store_id = "another"
    broker.cut()
    await broker.until(lambda _: alice.connections == 2)
    assert await refusal_of(broker, alice, "bob", old) is KeyRecordRolledBack


async def test_cant_make_an_expired_batch_count(broker: Broker, alice: Client, bob: Client) -> None:
    def made_a_minute_ago(ttl_ms: int) -> bytes:
        created_ms = now_ms() - 60_000
        signer, key = alice.identity.signer, key_of(bob.identity)
        return batch("alice", signer, key, created_ms=created_ms, expires_ms=created_ms + ttl_ms)

    expired = made_a_minute_ago(1000)
    assert await deliver(broker, bob, expired) == BatchExpired.code
    assert await deliver(broker, bob, altered(expired, expires_ms=0)) == BadSignature.code
    assert await deliver(broker, bob, made_a_minute_ago(3_600_000)) == FROM_ALICE


async def test_cant_rewrite_the_audit_trail_unnoticed(
    deployment: Deployment, broker: Broker, join: Join
) -> None:
    trail = broker.settings.storage.audit_directory
    heads = deployment.identity("alice") / AUDIT_HEADS

    async def alice_sees_a_later_head() -> int:
        before = broker.server.audit.head.number
        broker.server.audit.note("purged", by="admin")
        await broker.until(lambda _: broker.server.audit.head.number > before)
        await (await join("alice")).close()
        return read_witness(heads).heads[-1].number

    await alice_sees_a_later_head()
    seen = await alice_sees_a_later_head()
    await broker.stop()
    assert await command("audit", "verify", trail, "--heads", heads) == 0
    rewrite(trail, seen, by="alice")
    await broker.start()
    for _ in range(2):
        assert await alice_sees_a_later_head() > seen
    assert await command("audit", "verify", trail, "--heads", heads) == 6
