"""Batches whose encapsulations were made before their messages came."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.crypto.keystore import keys
from ciphermq.crypto.keystore.encapsulation import HybridEncapsulator
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.crypto.sealing.seal import ENCAPSULATION_LIFETIME, BatchSealer
from ciphermq.errors import WrapRefused
from ciphermq.protocol import envelope, ids
from ciphermq.protocol.body import Body
from ciphermq.protocol.suites import Suite
from support.hookless_fork import each_fork, in_child
from support.security import hpke
from support.security.sealing import NOW_MS, Party, open_batch

pytestmark = pytest.mark.extended

HYBRID = Suite.MLKEM768_X25519
PRIVATE = keys.generate(HYBRID)


@given(st.binary(min_size=32, max_size=32), st.binary(max_size=200))
def test_the_library_and_a_second_implementation_open_the_wrap(secret: bytes, info: bytes) -> None:
    encapsulator = HybridEncapsulator(keys.public_bytes(HYBRID, PRIVATE))
    wrapped, private = (
        encapsulator.encapsulate().wrap(secret, info),
        keys.load_private(HYBRID, PRIVATE),
    )
    assert len(wrapped) == HYBRID.wrap_size
    assert keys.unwrap(HYBRID, private, wrapped, info) == secret
    assert hpke.open_base(HYBRID, PRIVATE, wrapped, info) == secret
    with pytest.raises(WrapRefused):
        keys.unwrap(HYBRID, private, wrapped, info + b"!")


def test_an_encapsulation_serves_one_batch_within_its_lifetime(
    alice: Party,
    carol: Party,
    mallory: Party,
    verifier: ChainVerifier,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Carol's key is hybrid, and Mallory's is not."""
    monkeypatch.setattr(keys, "wrap", wrap := Mock(wraps=keys.wrap))
    receivers = [carol.receiver_key, mallory.receiver_key]
    sealer = BatchSealer(
        sender="alice", signer=alice.signer, receivers=receivers, exchange="", routing_key=""
    )
    wraps, made_ahead, now = [], [], NOW_MS
    lifetime = int(ENCAPSULATION_LIFETIME * 1000)
    for pause in (1, 1, 1, None, lifetime, lifetime + 1, 1, 1, -1):
        now += pause or 0
        if pause is not None:
            sealer.encapsulate_ahead()
        wrap.reset_mock()
        body = Body.of_payloads([b"hello"], NOW_MS)
        sealed = sealer.seal(body, batch_id=ids.new_batch_id(NOW_MS), created_ms=now)
        made_ahead.append(HYBRID not in [call.args[0] for call in wrap.call_args_list])
        wraps.append(envelope.parse(sealed).wrap_of(0))
        for each in (carol, mallory):
            opened = open_batch(
                sealed, receiver=each.name, keyring=each.keyring, verifier=verifier, now_ms=NOW_MS
            )
            assert opened.messages.payloads() == [b"hello"]
    assert made_ahead == [False, False, True, False, True, False, False, True, False]
    for half in (slice(0, 1088), slice(1088, 1120)):  # ML-KEM's ciphertext, X25519's point
        assert len({each[half] for each in wraps}) == len(wraps)


@pytest.mark.forks
@each_fork
def test_a_forked_child_uses_no_encapsulation_of_its_parent(alice: Party, carol: Party, fork):
    receivers = [carol.receiver_key]
    sealer = BatchSealer(
        sender="alice", signer=alice.signer, receivers=receivers, exchange="", routing_key=""
    )

    def encapsulation() -> bytes:
        body = Body.of_payloads([b"hello"], NOW_MS)
        sealed = sealer.seal(body, batch_id=ids.new_batch_id(NOW_MS), created_ms=NOW_MS)
        return bytes(envelope.parse(sealed).wrap_of(0)[:1120])

    used = [encapsulation(), encapsulation()]
    sealer.encapsulate_ahead()
    used += [in_child(encapsulation, fork), in_child(encapsulation, fork), encapsulation()]
    assert len(set(used)) == len(used)
