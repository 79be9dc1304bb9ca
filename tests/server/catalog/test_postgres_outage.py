"""The PostgreSQL catalog while its database is killed, stopped, frozen or broken."""

from __future__ import annotations

import logging

import pytest

from ciphermq.errors import CatalogError
from ciphermq.protocol.ids import new_batch_id
from ciphermq.server.catalog import (
    postgres_pool,
)
from ciphermq.server.catalog.pending import PendingRows
from support.machine.cutting import cutting
from support.sql.catalog_kit import (
    NOW_MS,
    Opener,
    all_written,
    availability,
    database,
    open_catalog,
    postgres_catalog,
    private_server,
    publication,
    short_intervals,
    through_restarts,
)
from support.sql.postgres import (
    PASSWORD,
    Postgres,
)
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["database", "open_catalog", "private_server", "short_intervals"]


BATCH_ID = new_batch_id(NOW_MS)


def logged(caplog: pytest.LogCaptureFixture, level: int) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno == level]


async def test_every_row_is_written_once_through_kills_of_the_database(
    server: Postgres, database: str, open_catalog: Opener
) -> None:
    batches = [new_batch_id(NOW_MS) for _ in range(40)]

    def note(_: int) -> None:
        for batch_id in batches:
            catalog.note_event("delivered", batch_id, 1, NOW_MS)

    async with open_catalog() as catalog:
        noted = await through_restarts(server, catalog, note)
    rows = await server.rows("SELECT DISTINCT delivered FROM ciphermq_batches", database)
    assert rows == [(noted,)]


@pytest.mark.parametrize("word", [b"COMMIT", b"ciphermq_writers"])
async def test_a_commit_whose_answer_was_lost_is_not_repeated(
    server: Postgres, database: str, open_catalog: Opener, word: bytes
) -> None:
    async with open_catalog():
        pass
    batch_id = new_batch_id(NOW_MS)
    async with cutting(server.port) as cutter:
        catalog = postgres_catalog(server, database, port=cutter.port)
        await catalog.start()
        cutter.word = word
        catalog.note_event("delivered", batch_id, 7, NOW_MS)
        await until_async(
            lambda: cutter.cuts == 1 and catalog.stats()["metadata_rows_written"] == 1
        )
        found = await catalog.trace(batch_id)
        assert found is not None
        assert found["delivered"] == 7
        await catalog.stop()


async def test_an_outage_is_reported_and_memory_is_bounded(
    server: Postgres, open_catalog: Opener, caplog: pytest.LogCaptureFixture
) -> None:
    ids = [new_batch_id(NOW_MS) for _ in range(40)]
    caplog.set_level(logging.INFO, logger="ciphermq")
    async with open_catalog(max_pending=30) as catalog:
        await catalog.put_key("a", 1, b"record")
        server.stop()
        try:
            for refused in (
                catalog.get_key("a"),
                catalog.put_key("a", 2, b"later"),
                catalog.keys(),
                catalog.trace(ids[0]),
            ):
                with pytest.raises(CatalogError, match=f"127.0.0.1:{server.port}.*refused"):
                    await refused
            for batch_id in ids[:20]:
                catalog.note_published(publication(batch_id))
            await until_async(lambda: catalog.stats()["database_losses"])
            await availability(catalog, 0, "refused")
            assert catalog.stats()["database"].startswith("away: ")
            for batch_id in ids[20:]:
                catalog.note_published(publication(batch_id))
            stats = catalog.stats()
            assert (stats["metadata_rows_waiting"], stats["metadata_rows_dropped"]) == (30, 10)
        finally:
            server.start()
        await all_written(catalog)
        await availability(catalog, 1)
        assert catalog.stats()["metadata_rows_written"] == 30
        assert [await catalog.trace(each) is not None for each in ids] == [True] * 30 + [False] * 10
        assert await catalog.get_key("a") == b"record"
    for level in (logging.ERROR, logging.INFO):  # the outage, and its end
        assert any("metadata" in line for line in logged(caplog, level))
    assert PASSWORD not in caplog.text


async def test_a_database_that_does_not_answer_is_unavailable(
    server: Postgres, open_catalog: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_catalog() as catalog:
        await catalog.put_key("a", 1, b"record")
        await until_async(
            lambda: catalog._writer._next_prune
        )  # no connection is being made after this
        server.freeze()
        try:
            # Only while the server is frozen, since a slow machine may take longer to answer.
            monkeypatch.setattr(postgres_pool, "DATABASE_TIMEOUT", 0.2)
            catalog.pool._drop_connections()
            with pytest.raises(CatalogError, match=r" 0\.2 s"):
                await catalog.get_key("a")
            catalog.note_published(publication(BATCH_ID))
            await availability(catalog, 0, " 0.2 s")
        finally:
            monkeypatch.setattr(postgres_pool, "DATABASE_TIMEOUT", TIMEOUT)
            server.thaw()
        await all_written(catalog)
        await availability(catalog, 1)
        assert await catalog.get_key("a") == b"record"
        assert await catalog.trace(BATCH_ID) is not None


async def test_a_stop_during_an_outage_logs_the_lost_rows(
    server: Postgres, database: str, caplog: pytest.LogCaptureFixture
) -> None:
    catalog = postgres_catalog(server, database)
    await catalog.start()
    server.stop()
    try:
        catalog.note_published(publication(BATCH_ID))
        await catalog.stop()
    finally:
        server.start()
    assert sum("rows=1" in line for line in logged(caplog, logging.ERROR)) == 1


async def test_a_table_that_is_gone_is_waited_for(
    server: Postgres, database: str, open_catalog: Opener
) -> None:
    async with open_catalog() as catalog:
        await server.execute("ALTER TABLE ciphermq_batches RENAME TO hidden", database)
        catalog.note_published(publication(BATCH_ID))
        await availability(catalog, 0, "ciphermq_batches")
        await server.execute("ALTER TABLE hidden RENAME TO ciphermq_batches", database)
        await all_written(catalog)
        assert await catalog.trace(BATCH_ID) is not None


async def test_metadata_is_written_although_it_cannot_be_pruned(
    server: Postgres, database: str, open_catalog: Opener, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_catalog() as catalog:
        await server.execute(
            "CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;"
            "CREATE TRIGGER no BEFORE DELETE ON ciphermq_batches EXECUTE FUNCTION no()",
            database,
        )
        catalog._writer._next_prune = 0
        await until_async(lambda: logged(caplog, logging.WARNING))
        catalog.note_published(publication(new_batch_id(NOW_MS)))
        await until_async(lambda: catalog.stats()["metadata_rows_written"] == 1)
        await availability(catalog, 1)
    assert len(logged(caplog, logging.WARNING)) == 1


async def test_a_rejected_row_is_left_out_and_the_others_are_written(
    server: Postgres, database: str, open_catalog: Opener
) -> None:
    async with open_catalog() as catalog:
        for number in range(50):
            name = "a\0b" if number == 17 else f"client-{number}"
            catalog.note_published(publication(new_batch_id(NOW_MS), name))
        await all_written(catalog)
        stats = catalog.stats()
        assert (stats["metadata_rows_written"], stats["metadata_rows_failed"]) == (49, 1)
    assert await server.rows("SELECT count(*) FROM ciphermq_batches", database) == [(49,)]


async def test_an_outage_ends_although_new_rows_keep_coming(
    open_catalog: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    available = []
    async with open_catalog() as catalog:
        transact = catalog._writer._transact

        async def fail_once_under_traffic(group: PendingRows) -> list[object]:
            available.append(not catalog._writer.outage)
            if len(available) == 1:
                raise ConnectionResetError
            if len(available) == 2:
                catalog.note_published(publication(new_batch_id(NOW_MS)))
            return await transact(group)

        monkeypatch.setattr(catalog._writer, "_transact", fail_once_under_traffic)
        catalog.note_published(publication(BATCH_ID))
        await all_written(catalog)
    assert available == [True, False, True]


async def test_a_flush_ends_although_new_rows_keep_coming(
    open_catalog: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    coming = [publication(new_batch_id(NOW_MS)) for _ in range(50)]
    async with open_catalog() as catalog:
        transact = catalog._writer._transact

        async def under_traffic(group: PendingRows) -> list[object]:
            if coming:
                catalog.note_published(coming.pop())
            return await transact(group)

        monkeypatch.setattr(catalog._writer, "_transact", under_traffic)
        catalog.note_published(publication(BATCH_ID))
        await catalog._writer.flush()
        assert coming
        assert await catalog.trace(BATCH_ID) is not None
