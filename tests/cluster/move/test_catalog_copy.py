"""Copying a SQLite catalog to PostgreSQL, as a move to a cluster does."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq.cluster.move.catalogs import copy_keys, copy_metadata
from ciphermq.protocol.ids import new_batch_id
from ciphermq.server.catalog import AtRestKey, SqliteCatalog
from support.sql.catalog_kit import (
    AES_KEY,
    NOW_MS,
    Opener,
    database,
    open_catalog,
    publication,
    server,
    short_intervals,
)

pytestmark = pytest.mark.extended

__all__ = ["database", "open_catalog", "server", "short_intervals"]


async def test_a_catalog_in_sqlite_is_taken_over(open_catalog: Opener, tmp_path: Path) -> None:
    former = SqliteCatalog(
        tmp_path / "catalog.db", AtRestKey.derive(AES_KEY), clock=lambda: NOW_MS / 1000
    )
    await former.start()
    batches = [new_batch_id(NOW_MS + number) for number in range(2500)]
    for each in batches:
        former.note_published(publication(each))
        former.note_event("delivered", each, 10, NOW_MS + 5)
    assert await former.trace(batches[-1])  # which writes all that waits
    await former.put_key("bob", 3, b"bob's")
    await former.put_key("ann", 1, b"former")
    async with open_catalog() as catalog:
        await catalog.put_key("ann", 2, b"newer")
        catalog.note_event("acked", batches[0], 10, NOW_MS + 9)
        assert await copy_keys(former, catalog) == 1
        for _ in range(2):  # a resumed move copies nothing twice
            await copy_metadata(former, catalog)
        assert [await catalog.get_key(client) for client in ("ann", "bob")] == [b"newer", b"bob's"]
        assert await catalog.trace(batches[-1]) == await former.trace(batches[-1])
        first = await catalog.trace(batches[0])
        assert first is not None
        assert (first["client"], first["delivered"], first["acked"]) == ("sender", 10, 10)
    await former.stop()
