"""A message's plaintext is on no wire and in no file of the broker."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Iterator
from pathlib import Path

import pytest

import ciphermq
from ciphermq.server.catalog import AtRestKey, SqliteCatalog
from ciphermq.server.settings import load_server_settings
from ciphermq.testing.processes import TemporaryDeployment, free_port
from system.helpers.recorder import Recorder

pytestmark = pytest.mark.extended

MARKER = b"Birnam Wood to high Dunsinane Hill"
HEADER = "banquo-was-here"
COUNT = 2000


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[TemporaryDeployment]:
    with TemporaryDeployment(tmp_path / "stage", ["alice", "bob"], port=free_port()) as stage:
        yield stage


async def exchange(stage: TemporaryDeployment, url: str) -> list[ciphermq.Message]:
    """Alice sends marked messages to Bob, he reads the first half."""
    identities = stage.deployment
    async with ciphermq.connect(url, identity=identities.identity("bob")) as bob:
        await bob.register_key()
        async with ciphermq.connect(url, identity=identities.identity("alice")) as alice:
            sender = alice.sender("bob")
            await sender.send(MARKER, headers={"who": HEADER}, content_type=f"text/{HEADER}")
            await sender.send_many([b"%s %d" % (MARKER, number) for number in range(COUNT)])
        received = []
        async with bob.receiver(limit=COUNT // 2) as messages:
            async for message in messages:
                received.append(message)
    return received


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def spellings(secret: bytes) -> list[bytes]:
    """Return the secret as it is, and in common encodings."""
    return [
        secret,
        secret.hex().encode(),
        base64.b64encode(secret)[:-4],
        secret.decode().encode("utf-16-le"),
    ]


async def test_a_marker_is_in_no_packet_and_in_no_file(stage: TemporaryDeployment) -> None:
    broker = stage.broker()
    async with Recorder(stage.port).recording() as wire:
        received = await exchange(stage, f"cmq://localhost:{wire.port}")
    assert received[0].payload == MARKER
    assert received[0].headers == {"who": HEADER}
    assert received[-1].payload.startswith(MARKER)

    for secret in (MARKER, HEADER.encode()):
        for spelling in spellings(secret):
            assert spelling not in wire.to_broker
            assert spelling not in wire.to_client
            for path, data in contents(stage.deployment.server).items():
                assert spelling not in data, path
            assert spelling not in broker.output.encode()

    # The search looks in the right places: what anyone may read of a batch is found by it.
    stored = contents(stage.deployment.server / "data")
    assert any(b"\x00\x05alice" in data for data in stored.values())
    assert len(wire.to_broker) > COUNT * len(MARKER)
    assert len(wire.to_client) > COUNT // 2 * len(MARKER)


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TemporaryDeployment]:
    """A deployment whose broker has carried messages, and has stopped."""
    directory = tmp_path_factory.mktemp("stopped") / "stage"
    with TemporaryDeployment(directory, ["alice", "bob"], port=free_port()) as stage:
        broker = stage.broker()
        asyncio.run(exchange(stage, stage.url))
        assert broker.stop() == 0
        yield stage


def test_a_stolen_disk_opens_nothing(stopped: TemporaryDeployment) -> None:
    """The broker's whole directory, its keys included, has no key to a batch."""
    stolen = contents(stopped.deployment.server)

    for name in ("alice", "bob"):
        directory = stopped.deployment.identity(name)
        private = [directory / "key.pem", *(directory / "sealing").glob("*.key")]
        assert len(private) >= 2
        for path in private:
            secret = [line for line in path.read_bytes().splitlines() if b"-----" not in line]
            assert any(len(line) >= 32 for line in secret), path
            for line in secret:
                assert len(line) < 32 or not any(line in data for data in stolen.values()), path


async def test_key_records_on_a_stolen_disk_are_encrypted(stopped: TemporaryDeployment) -> None:
    public = ciphermq.Identity.load(stopped.deployment.identity("bob")).current_key.public_key
    for path, data in contents(stopped.deployment.server / "data").items():
        assert public[:32] not in data, path

    # The record can be read with the at-rest key, which can be kept on another disk.
    storage = load_server_settings(stopped.deployment.config).storage
    catalog = SqliteCatalog(storage.catalog_path, AtRestKey.load(storage.at_rest_key_path))
    await catalog.start()
    assert public in (await catalog.get_key("bob") or b"")
    await catalog.stop()
