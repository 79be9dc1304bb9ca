"""A thief has the broker's directory."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ciphermq import Client
from ciphermq.errors import CatalogError
from ciphermq.server.catalog import AtRestKey
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import (
    FROM_ALICE,
    SECRET,
    contents,
    keys_in,
    opens,
    received,
    shows,
)

pytestmark = pytest.mark.extended


@pytest.fixture
async def stolen(
    deployment: Deployment, broker: Broker, alice: Client, bob: Client, tmp_path: Path
) -> Path:
    """The directory of a broker that has delivered one message, and holds another."""
    await alice.groups.create("alice/jobs", ["bob"])
    await alice.sender("bob").send(SECRET)
    assert await received(broker, bob) == FROM_ALICE
    await alice.sender("bob").send(SECRET, headers={"note": SECRET})
    for party in (alice, bob):
        await party.close()
    await broker.stop()
    return shutil.copytree(deployment.server_dir, tmp_path / "stolen")


def batches_in(data: bytes) -> list[bytes]:
    """The batches that a search for their magic number finds."""
    found, at = [], 0
    while (at := data.find(b"CMQ2\0\0", at + 1)) > 0:
        fields = ((4, 8), (8, 12), (12, 16), (16, 18), (18, 20))
        size = 20 + sum(int.from_bytes(data[at + start : at + end]) for start, end in fields)
        found.append(data[at : at + size])
    return found


def test_cant_read_a_message(deployment: Deployment, stolen: Path) -> None:
    data = contents(stolen)
    assert not shows(data)
    assert len(set(batches_in(data))) == 2
    for sealed in batches_in(data):
        assert not opens(sealed, keys_in(stolen))
        assert opens(sealed, keys_in(deployment.identity("bob")))


def test_cant_read_a_clients_private_key(deployment: Deployment, stolen: Path) -> None:
    data, found = contents(stolen), {key.public_key for key in keys_in(stolen)}
    assert len(found) == 1  # the broker's own
    for name in ("alice", "bob"):
        own = keys_in(deployment.identity(name))
        assert len(own) == 2
        for key in own:
            assert key.public_key not in found
            assert not shows(data, key.private_bytes()[-32:])
        pem = (deployment.identity(name) / "key.pem").read_bytes()
        assert not shows(data, pem.splitlines()[2])


def test_cant_read_key_records(
    deployment: Deployment, broker: Broker, stolen: Path, tmp_path: Path
) -> None:
    storage = broker.settings.storage
    (stolen / storage.at_rest_key_path.relative_to(deployment.server_dir)).unlink()
    public_key = deployment.load("bob").current_key.public_key
    assert not shows(contents(stolen), public_key[:32])
    catalog = stolen / storage.catalog_path.relative_to(deployment.server_dir)
    with closing(sqlite3.connect(catalog)) as database:
        query = "SELECT version, sealed FROM keys WHERE client = 'bob'"
        version, sealed = database.execute(query).fetchone()
    row = ("bob", int.from_bytes(version), sealed)
    for guess in (AtRestKey(bytes(32)), AtRestKey.create(tmp_path / "new.key")):
        with pytest.raises(CatalogError):
            guess.open(*row)
    assert public_key in AtRestKey.load(storage.at_rest_key_path).open(*row)
