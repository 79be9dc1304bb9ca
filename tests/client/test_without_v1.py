"""A client in an installation from which the extension for CipherMQ 1.x was removed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from ciphermq import Client, Identity, connect, sync
from ciphermq._common import extensions
from ciphermq.errors import NotInstalled
from ciphermq.identity import bundle, enrol, files
from support.queues.broker import Broker, running_broker
from support.queues.clients import Join
from support.queues.deployment import Deployment, now_ms
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

KEYS = {files.V1_PRIVATE_KEY: b"A" * 43 + b"=", files.V1_PUBLIC_KEY: b"E" * 43 + b"="}


def remove_extension(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the client's side only, so that the test's broker can still store a 1.x message."""
    seams = {**extensions.registrations(), "identity_readers": {}, "client_peers": {}}
    monkeypatch.setattr(extensions, "registrations", lambda: seams)


def enable_v1(directory: Path) -> None:
    with (directory / files.SETTINGS).open("a") as file:
        file.write('\n[one_x]\nenabled = true\ndialect = "ciphermq-1.4"\n')
    (directory / files.V1).mkdir(mode=0o700)
    for name, content in KEYS.items():
        (directory / files.V1 / name).touch(mode=0o600)
        (directory / files.V1 / name).write_bytes(content)


async def test_the_peers_name_the_missing_extension(
    alice: Client, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_extension(monkeypatch)
    with pytest.raises(NotInstalled) as raised:
        _ = alice.v1
    assert raised.value.name == "ciphermq.v1"

    def blocking() -> None:
        client = sync.connect(broker.url, identity=alice.identity)
        with client, pytest.raises(NotInstalled):
            _ = client.v1

    await asyncio.to_thread(blocking)


async def test_an_identity_with_1x_keys_receives_and_exports_whole(
    deployment: Deployment, join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_extension(monkeypatch)
    enable_v1(deployment.identity("bob"))
    bob = await join("bob")
    await bob.register_key()
    await bob.sender("bob").send("sealed")
    assert [message.text for message in await bob.fetch()] == ["sealed"]

    moved = tmp_path / "moved"
    enrol.import_identity(bundle.unpack(enrol.export(bob.identity.path)), moved, now_ms())
    assert Identity.load(moved).settings.one_x == bob.identity.settings.one_x
    assert {path.name: path.read_bytes() for path in (moved / files.V1).iterdir()} == KEYS


@pytest.mark.needs("v1")
async def test_a_1x_message_stays_in_its_queue(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ciphermq.v1.keys import fingerprint

    enable_v1(deployment.identity("bob"))
    whole = deployment.load("bob")
    whole.trust.trust_v1("bob", bytes.fromhex(fingerprint(whole.v1.key.public_key)))
    async with (
        running_broker(deployment, one_x={"enabled": True}, access={"allow_all": True}) as broker,
        connect(broker.url, identity=whole) as bob,
    ):
        await bob.register_key()
        await bob.v1.register_key()
        await bob.v1.send("bob", "from 1.x")

        remove_extension(monkeypatch)
        async with connect(broker.url, identity=deployment.load("bob")) as without:
            with pytest.raises(NotInstalled):
                await without.fetch()
            with pytest.raises(NotInstalled):
                async with without.receiver(timeout=TIMEOUT) as receiver:
                    await receiver.next()
        await broker.reaches("bob", 1, 0)

        async with bob.receiver(limit=1, timeout=TIMEOUT) as messages:
            assert [message.text async for message in messages] == ["from 1.x"]
