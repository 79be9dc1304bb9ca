"""A thief has a client's machine and its token, but not the PIN."""

from __future__ import annotations

import shutil
from pathlib import Path

import pkcs11
import pytest

from ciphermq import Client
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.errors import BadRequest, BadSignature, KeyRecordForged, SenderMayNotSign
from ciphermq.identity import files
from ciphermq.protocol.cmq2 import frames
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import (
    SECRET,
    Impostor,
    Join,
    add_with_token,
    batch,
    command_process,
    intercept,
    key_of,
    key_record,
    keys_in,
    opens,
    publish,
    raw,
    received,
    refusal_of,
    signer_of,
)
from support.security.softhsm import PIN, SoftHsm

pytestmark = pytest.mark.extended


@pytest.fixture
async def carol(deployment: Deployment, join: Join, hsm: SoftHsm) -> Client:
    add_with_token(deployment, "carol", hsm)
    client = await join("carol")
    await client.register_key()
    return client


@pytest.fixture
def tls_key(carol: Client) -> Signer:
    """The one private key on the disk."""
    path = carol.identity.path
    assert len(keys_in(path)) == 1
    return signer_of(path / files.TLS_CERTIFICATE, path / files.TLS_KEY)


async def test_cant_open_what_was_or_will_be_sealed_to_it(
    broker: Broker,
    alice: Client,
    carol: Client,
    hsm: SoftHsm,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert not opens(await intercept(broker, alice, "carol"), keys_in(carol.identity.path))
    # A copy of the module has its own sessions, as in another process.
    library = pkcs11.lib(str(shutil.copyfile(hsm.module, tmp_path / "thief.so")))
    private = {pkcs11.Attribute.CLASS: pkcs11.ObjectClass.PRIVATE_KEY}
    with library.get_token(token_label=hsm.label).open() as session:
        assert list(session.get_objects(private)) == []
    await alice.sender("carol").send(SECRET)
    receive = ("receive", "--count", 1, "--identity", carol.identity.path, "--url", broker.url)
    monkeypatch.setenv("CIPHERMQ_PIN", "000000")
    status, output = await command_process(*receive)
    assert (status != 0, SECRET in output) == (True, False)
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    status, output = await command_process(*receive)
    assert (status, SECRET in output) == (0, True)


async def test_cant_send_in_its_name(
    broker: Broker, bob: Client, carol: Client, tls_key: Signer
) -> None:
    for signer, error in (
        (tls_key, SenderMayNotSign),
        (Impostor(carol.identity.signer, tls_key), BadSignature),
    ):
        forged = batch("carol", signer, key_of(bob.identity))
        assert await publish(broker, carol.identity, forged) == "confirmed"
        assert await received(broker, bob) == error.code
    await carol.sender("bob").send(SECRET)
    assert await received(broker, bob) == [("carol", SECRET)]


async def test_cant_offer_another_key_for_it(
    broker: Broker, alice: Client, carol: Client, tls_key: Signer
) -> None:
    async with raw(broker.url, carol.identity.ssl_context()) as thief:
        for number, signer in enumerate((tls_key, Impostor(carol.identity.signer, tls_key)), 1):
            forged = key_record("carol", signer)
            answer = await thief.ask(frames.KeyPut(request=number, record=forged))
            assert answer.code == BadRequest.code
            assert await refusal_of(broker, alice, "carol", forged) is KeyRecordForged
        genuine = key_record("carol", carol.identity.signer)
        assert isinstance(await thief.ask(frames.KeyPut(request=3, record=genuine)), frames.Ok)
