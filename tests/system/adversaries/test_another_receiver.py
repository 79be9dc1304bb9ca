"""`mallory` and `bob` got one batch. Mallory knows its session key, and the broker helps."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq import Client, Inbox
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.seal import assemble
from ciphermq.errors import BadSignature, CommitmentMismatch, NotForThisReceiver, SenderMismatch
from ciphermq.protocol import envelope
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import (
    FROM_ALICE,
    SECRET,
    Impostor,
    Join,
    altered,
    batch,
    deliver,
    enqueue,
    intercept,
    key_of,
    opens,
    session_key,
)
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture
async def sealed(broker: Broker, alice: Client, bob: Client, mallory: Client) -> bytes:
    return await intercept(broker, alice, "bob", "mallory")


@pytest.fixture
def key(sealed: bytes, mallory: Client) -> bytes:
    found = session_key(sealed, [mallory.identity.current_key])
    assert found is not None
    return found


@pytest.fixture
async def carol(deployment: Deployment, join: Join) -> Client:
    """The batch was not sealed to her."""
    deployment.add("carol")
    client = await join("carol")
    await client.register_key()
    return client


def encrypted_anew(sealed: bytes, key: bytes, original: bytes, text: str = SECRET) -> bytes:
    """`sealed` with a valid ciphertext of the messages in `original`, which now say `text`."""
    cipher = AESGCM(derivation.derive(key).body)
    old, new = envelope.parse(original), envelope.parse(sealed)
    nonce, bound = derivation.BODY_NONCE, derivation.binding(old.header_bytes, old.wraps)
    plaintext = cipher.decrypt(nonce, old.body, bound).replace(SECRET.encode(), text.encode())
    body = cipher.encrypt(nonce, plaintext, derivation.binding(new.header_bytes, new.wraps))
    return altered(sealed, body=body)


def readdressed(sealed: bytes, key: bytes, *clients: Client) -> bytes:
    """The batch with valid wraps and a valid ciphertext for these receivers."""
    to = [key_of(client.identity) for client in clients]
    refs = tuple(envelope.ReceiverRef(each.client, each.key_id, each.suite) for each in to)
    blank = altered(sealed, receivers=refs, wraps=bytes(sum(each.suite.wrap_size for each in to)))
    header = envelope.parse(blank).header_bytes
    wraps = b"".join(
        keys.wrap(
            each.suite, each.public_key, key, derivation.wrap_info(header, each.client, each.key_id)
        )
        for each in to
    )
    return encrypted_anew(altered(blank, wraps=wraps), key, sealed)


async def test_cant_change_the_batch_for_the_other_receivers(
    broker: Broker, bob: Client, sealed: bytes, key: bytes
) -> None:
    changed = encrypted_anew(sealed, key, sealed, SECRET.upper())
    assert await deliver(broker, bob, changed) == BadSignature.code
    assert await deliver(broker, bob, encrypted_anew(sealed, key, sealed)) == FROM_ALICE


async def test_cant_address_it_to_others(
    broker: Broker, bob: Client, carol: Client, mallory: Client, sealed: bytes, key: bytes
) -> None:
    assert await deliver(broker, carol, sealed) == NotForThisReceiver.code
    wider = readdressed(sealed, key, bob, carol, mallory)
    assert opens(wider, [carol.identity.current_key])
    for receiver in (bob, carol):
        assert await deliver(broker, receiver, wider) == BadSignature.code
    assert await deliver(broker, bob, sealed) == FROM_ALICE


async def test_cant_make_the_others_open_two_different_contents_under_one_id(
    broker: Broker, alice: Client, bob: Client, mallory: Client, sealed: bytes, key: bytes, tmp_path
) -> None:
    header, to = envelope.read_header(sealed), key_of(bob.identity)
    same = {"batch_id": header.batch_id, "session_key": key, "text": "other content"}
    signer = mallory.identity.signer
    forged = batch("alice", Impostor(alice.identity.signer, signer), to, **same)
    assert await deliver(broker, bob, forged) == BadSignature.code
    # An id counts only with its sender: Mallory's own batch neither replaces nor hides Alice's.
    await enqueue(broker, "bob", batch("mallory", signer, to, **same))
    await enqueue(broker, "bob", sealed)
    with Inbox(tmp_path / "inbox") as inbox:
        async with bob.receiver(inbox=inbox, limit=2, timeout=TIMEOUT) as messages:
            got = [(message.sender, message.text) async for message in messages]
    assert got == [("mallory", "other content"), *FROM_ALICE]
    # Not even the sender can give one receiver another session key than the rest.
    parts = envelope.parse(sealed)
    info = derivation.wrap_info(parts.header_bytes, "bob", to.key_id)
    wraps = keys.wrap(to.suite, to.public_key, bytes(32), info) + parts.wrap_of(1)
    split = assemble(parts.header_bytes, wraps, bytes(32), bytes(100), alice.identity.signer)
    assert await deliver(broker, bob, split) == CommitmentMismatch.code


async def test_cant_make_a_third_client_believe_that_the_sender_sealed_the_batch_for_that_client(
    broker: Broker, carol: Client, mallory: Client, sealed: bytes, key: bytes
) -> None:
    passed_on = readdressed(sealed, key, carol)
    assert opens(passed_on, [carol.identity.current_key])
    assert await deliver(broker, carol, passed_on) == BadSignature.code
    signed_anew = batch("alice", mallory.identity.signer, key_of(carol.identity), session_key=key)
    assert await deliver(broker, carol, signed_anew) == SenderMismatch.code
    in_own_name = batch("mallory", mallory.identity.signer, key_of(carol.identity))
    assert await deliver(broker, carol, in_own_name) == [("mallory", SECRET)]
