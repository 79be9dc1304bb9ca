"""The administrator of a cluster's PostgreSQL reads and writes every table.

The tests also give this adversary the servers' at-rest key, so that the clients' checks decide.
"""

from __future__ import annotations

import pytest

from ciphermq import Client
from ciphermq._common.clock import now_ms
from ciphermq.errors import (
    CipherMQError,
    KeyRecordForged,
    KeyRecordRolledBack,
    KeyRecordSwapped,
    Refused,
)
from cluster.adversaries.honest_server import Cluster
from support.queues.retries import without_retries
from support.security.adversary_kit import FROM_ALICE, SECRET, Impostor, key_record, received, shows
from support.security.sealing import MemoryAuthority
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

_VERSION = 2**62


async def store_as_bobs(cluster: Cluster, record: bytes) -> None:
    sealed = cluster.at_rest_key.seal("bob", _VERSION, record)
    await cluster.postgres.execute(
        f"UPDATE ciphermq_keys SET version = '\\x{_VERSION:016x}', sealed = '\\x{sealed.hex()}' "
        "WHERE client = 'bob'",
        cluster.database,
    )


async def alice_sends(cluster: Cluster) -> None:
    async with cluster.client("alice") as alice:
        await alice.sender("bob", timeout=TIMEOUT).send(SECRET)


async def assert_refused(
    cluster: Cluster, bob: Client, record: bytes, error: type[CipherMQError]
) -> None:
    """Alice seals nothing to `record`, and does to Bob's own, stored in the same way."""
    before = cluster.counter("publishes")
    await store_as_bobs(cluster, record)
    with pytest.raises(error):
        await alice_sends(cluster)
    assert cluster.counter("publishes") == before
    await store_as_bobs(cluster, bob.identity.key_record(now_ms()))
    await alice_sends(cluster)
    assert await received(cluster, bob) == FROM_ALICE


async def test_cant_read_a_message(cluster: Cluster, bob: Client) -> None:
    await alice_sends(cluster)
    assert await received(cluster, bob) == FROM_ALICE
    await bob.close()
    await cluster.stop()  # it writes the metadata that still waits
    query = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
    dump = b""
    for (table,) in await cluster.postgres.rows(query, cluster.database):
        rows = await cluster.postgres.rows(f"SELECT t::text FROM {table} t", cluster.database)
        dump += repr(rows).encode()
    assert shows(dump, b"alice")  # she has no key record, so this is the message's row
    assert not shows(dump)


async def test_cant_forge_a_key_record(cluster: Cluster, bob: Client) -> None:
    own = MemoryAuthority(now_ms() - 60_000).party("bob").signer
    for signer in (own, Impostor(bob.identity.signer, own)):
        await assert_refused(cluster, bob, key_record("bob", signer), KeyRecordForged)


async def test_cant_swap_a_key_record(
    cluster: Cluster, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    without_retries(monkeypatch)
    async with cluster.client("mallory") as mallory:
        record = await mallory.register_key()
    # Without the at-rest key, the server already notices a row that was moved.
    await cluster.postgres.execute(
        "UPDATE ciphermq_keys SET (version, sealed) = "
        "(SELECT version, sealed FROM ciphermq_keys WHERE client = 'mallory') WHERE client = 'bob'",
        cluster.database,
    )
    async with cluster.client("alice") as alice:
        with pytest.raises(Refused):
            await alice.key_record("bob")
    await assert_refused(cluster, bob, record, KeyRecordSwapped)


async def test_cant_bring_back_an_old_key_record(cluster: Cluster, bob: Client) -> None:
    old = await bob.register_key()
    await bob.rotate_key()
    await alice_sends(cluster)
    assert await received(cluster, bob) == FROM_ALICE
    await assert_refused(cluster, bob, old, KeyRecordRolledBack)
