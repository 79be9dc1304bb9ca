"""Attacks that succeed if sender and receiver both leave a label or a name out of a batch."""

from __future__ import annotations

import pytest
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq.crypto.keystore import keys
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.open import verify_batch
from ciphermq.crypto.sealing.seal import seal
from ciphermq.errors import BadSignature, WrapRefused
from ciphermq.protocol import envelope
from ciphermq.protocol.body import Body
from support.security.sealing import BATCH_ID, NOW_MS, Party, Recipe, open_batch


def test_the_public_commitment_does_not_decrypt_the_body(recipe: Recipe) -> None:
    batch = envelope.parse(recipe.make())
    bound = derivation.binding(batch.header_bytes, batch.wraps)
    body_key = derivation.derive(recipe.session_key).body
    assert AESGCM(body_key).decrypt(derivation.BODY_NONCE, batch.body, bound)
    with pytest.raises(InvalidTag):
        AESGCM(batch.header.commitment).decrypt(derivation.BODY_NONCE, batch.body, bound)


def test_a_batch_with_a_data_key_is_refused_as_a_message(
    alice: Party, bob: Party, verifier: ChainVerifier
) -> None:
    label = derivation.AMQP_KEY_LABEL
    sealed = seal(
        Body.of_payloads([bytes(32)], NOW_MS),
        sender="alice",
        signer=alice.signer,
        receivers=[bob.receiver_key],
        exchange="",
        routing_key="",
        batch_id=BATCH_ID,
        created_ms=NOW_MS,
        label=label,
    )
    verify_batch(sealed, receiver="bob", verifier=verifier, now_ms=NOW_MS, label=label)
    with pytest.raises(BadSignature):
        verify_batch(sealed, receiver="bob", verifier=verifier, now_ms=NOW_MS)


def test_a_wrap_for_another_name_or_key_id_is_refused(
    alice: Party, bob: Party, verifier: ChainVerifier
) -> None:
    """Any client can register Bob's public key as its own, so Bob's key can fit others' wraps."""
    recipe, key = Recipe(alice, [bob]), bob.receiver_key

    def open_with_wrap_for(client: str, key_id: bytes) -> None:
        info = derivation.wrap_info(envelope.encode_header(recipe.header()), client, key_id)
        wrap = keys.wrap(key.suite, key.public_key, recipe.session_key, info)
        sealed = recipe.but(wraps=wrap).make()
        open_batch(sealed, receiver="bob", keyring=bob.keyring, verifier=verifier, now_ms=NOW_MS)

    open_with_wrap_for("bob", key.key_id)
    for client, key_id in (("eve", key.key_id), ("bob", bytes(16))):
        with pytest.raises(WrapRefused):
            open_with_wrap_for(client, key_id)
