"""An intruder is on a client's running machine, and has read the PIN from its memory."""

from __future__ import annotations

import shutil
from pathlib import Path

import pkcs11
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from pkcs11 import Attribute, KeyType, Mechanism, ObjectClass, exceptions

from ciphermq import Client
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from ciphermq.errors import KeyRecordRevoked, TokenAway
from ciphermq.protocol import envelope, keyrecord
from ciphermq.protocol.cmq2 import frames
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import (
    Join,
    add_with_token,
    batch,
    intercept,
    key_of,
    key_record,
    keys_in,
    opens,
    refusal_of,
)
from support.security.softhsm import PIN, SoftHsm

pytestmark = pytest.mark.extended


async def test_cant_take_the_tokens_keys_along(
    deployment: Deployment, broker: Broker, join: Join, alice: Client, hsm: SoftHsm, tmp_path: Path
) -> None:
    path = add_with_token(deployment, "carol", hsm)
    carol = await join("carol")
    await carol.rotate_key()
    sealed = await intercept(broker, alice, "carol")
    assert opens(sealed, [carol.identity.current_key])
    assert not opens(sealed, keys_in(path))
    library = pkcs11.lib(str(shutil.copyfile(hsm.module, tmp_path / "intruder.so")))
    with library.get_token(token_label=hsm.label).open(rw=True, user_pin=PIN) as session:
        private = list(session.get_objects({Attribute.CLASS: ObjectClass.PRIVATE_KEY}))
        assert len(private) == 3  # two sealing keys, and the certificate's
        wrapping = session.generate_key(KeyType.AES, 256)
        for key in private:
            with pytest.raises(exceptions.AttributeSensitive):
                key[Attribute.VALUE]
            with pytest.raises(exceptions.KeyUnextractable):
                wrapping.wrap_key(key, mechanism=Mechanism.AES_KEY_WRAP_PAD)
            for change in ({Attribute.EXTRACTABLE: True}, {Attribute.SENSITIVE: False}):
                with pytest.raises(exceptions.PKCS11Error):
                    key.copy(change)
        # As a control, these calls do export a key that allows it.
        loose = {Attribute.EXTRACTABLE: True, Attribute.SENSITIVE: False}
        key = session.generate_key(KeyType.AES, 256, template=loose)
        assert key[Attribute.VALUE]
        assert wrapping.wrap_key(key, mechanism=Mechanism.AES_KEY_WRAP_PAD)


async def test_cant_continue_after_the_token_is_pulled_out(
    deployment: Deployment, broker: Broker, join: Join, alice: Client, hsm: SoftHsm
) -> None:
    add_with_token(deployment, "carol", hsm)
    carol = await join("carol")
    await carol.register_key()
    identity = carol.identity
    first, second = [await intercept(broker, alice, "carol") for _ in range(2)]
    assert opens(first, [identity.current_key])
    assert batch("carol", identity.signer, key_of(alice.identity))
    hsm.pull_out()
    with pytest.raises(TokenAway):
        opens(second, [identity.current_key])
    with pytest.raises(TokenAway):
        batch("carol", identity.signer, key_of(alice.identity))


async def test_an_intruders_key_record_counts_until_the_certificate_is_revoked(
    deployment: Deployment, broker: Broker, join: Join, alice: Client, hsm: SoftHsm
) -> None:
    """The limit of the test above: a key record for the intruder's own key outlasts the token."""
    add_with_token(deployment, "carol", hsm)
    carol = await join("carol")
    await carol.register_key()
    record = key_record("carol", carol.identity.signer)
    hsm.pull_out()
    await carol.ask(frames.KeyPut, record=record)
    (receiver,) = envelope.read_header(await intercept(broker, alice, "carol")).receivers
    assert receiver.key_id == keyrecord.parse(record).record.key_id
    deployment.revoke("carol")
    crl = x509.load_pem_x509_crl((deployment.ca_dir / REVOCATION_LIST).read_bytes())
    alice.identity.install_crl(crl.public_bytes(Encoding.DER))
    assert await refusal_of(broker, alice, "carol", record) is KeyRecordRevoked
