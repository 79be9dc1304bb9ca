"""The 1.x part of the PostgreSQL catalog: 1.x's own tables, the spool, and outages."""

from __future__ import annotations

import asyncio
import base64
import secrets
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305

from ciphermq._common import extensions
from ciphermq.errors import CatalogError
from ciphermq.protocol.ids import new_batch_id
from ciphermq.protocol.v1_format import internal_id
from ciphermq.server.catalog import (
    AtRestKey,
    PostgresCatalog,
)
from ciphermq.v1.catalog import V1Publication, statements, v1_catalog
from ciphermq.v1.catalog.rows import PendingV1Rows
from ciphermq.v1.catalog.spool import SpoolFile
from support.machine.cutting import cutting
from support.sql.catalog_kit import (
    AES_KEY,
    NOW_MS,
    Opener,
    all_written,
    database,
    open_catalog,
    postgres_catalog,
    private_server,
    publication,
    section,
    short_intervals,
    through_restarts,
)
from support.sql.postgres import (
    Postgres,
    database_link,
)
from support.waiting import until_async

pytestmark = pytest.mark.extended

__all__ = ["database", "open_catalog", "private_server", "short_intervals"]


def message(message_id: str, client: str = "sender", at_ms: int = NOW_MS) -> V1Publication:
    return V1Publication(message_id, client, "news", "a.b", at_ms)


async def shape(server: Postgres, database: str, table: str) -> list[tuple[object, ...]]:
    query = (
        "SELECT column_name, data_type, is_nullable FROM information_schema.columns "
        f"WHERE table_name = '{table}' ORDER BY ordinal_position"
    )
    return await server.rows(query, database)


TABLES_OF_1X = """
    CREATE TABLE message_metadata (message_id TEXT PRIMARY KEY, client_id TEXT,
        exchange_name TEXT, routing_key TEXT, sent_time TEXT, delivered_time TEXT,
        acknowledged_time TEXT);
    CREATE TABLE public_keys (client_id TEXT PRIMARY KEY, public_key_ciphertext TEXT NOT NULL,
        nonce TEXT NOT NULL, tag TEXT NOT NULL);
"""


def key_of_1x(client: str, cipher: type[AESGCM | ChaCha20Poly1305]) -> str:
    """Return the statement with which 1.x stores a key."""
    sealed = cipher(AES_KEY).encrypt(b"n" * 12, client.encode().ljust(32), None)
    parts = (base64.b64encode(part).decode() for part in (sealed[:-16], b"n" * 12, sealed[-16:]))
    values = "', '".join([client, *parts])
    return f"INSERT INTO public_keys VALUES ('{values}');"


@pytest.fixture(autouse=True)
def long_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """An event must wait for its message however slow the machine is."""
    monkeypatch.setattr("ciphermq.v1.catalog.postgres.DATABASE_GRACE", 3600.0)


@pytest.fixture
async def database_of_1x(server: Postgres, database: str) -> str:
    await server.execute(
        TABLES_OF_1X
        + key_of_1x("receiver_1", AESGCM)
        + key_of_1x("receiver_2", ChaCha20Poly1305)
        + "INSERT INTO message_metadata VALUES ('old\\1', 'sender_1', 'x', 'k',"
        " '2025-09-08T07:03:00.123456789+00:00', NULL, NULL)",
        database,
    )
    return database


async def test_a_database_of_1x_is_taken_over_in_place(
    server: Postgres, database_of_1x: str, open_catalog: Opener
) -> None:
    tables = ("message_metadata", "public_keys")
    before = [await shape(server, database_of_1x, table) for table in tables]
    async with open_catalog() as catalog:
        assert await v1_catalog(catalog).get_v1_key("receiver_1") == b"receiver_1".ljust(32)
        assert await v1_catalog(catalog).get_v1_key("receiver_2") == b"receiver_2".ljust(32)
        await v1_catalog(catalog).put_v1_key("receiver_2", b"2" * 32)
        # What was waiting for its receiver when 1.x was stopped is delivered by us.
        catalog.note_event("delivered", internal_id("old\\1"), 1, NOW_MS)
        v1_catalog(catalog).note_message(message("new"))
        assert await v1_catalog(catalog).trace_message("old\\1") == {
            "message_id": "old\\1",
            "client": "sender_1",
            "exchange": "x",
            "routing_key": "k",
            "sent_time": "2025-09-08T07:03:00.123456789+00:00",
            "delivered_time": "2027-01-15T08:00:00.000+00:00",
            "acknowledged_time": None,
        }
    assert [await shape(server, database_of_1x, table) for table in tables] == before


async def test_a_duplicate_leaves_its_row_as_it_is(
    server: Postgres, database: str, open_catalog: Opener
) -> None:
    """The broker may have been killed after it stored the message and before it noted that."""
    again = [
        msgspec.structs.replace(message(name), published_ms=NOW_MS + 5000, duplicate=True)
        for name in "ab"
    ]
    async with open_catalog() as catalog:
        v1_catalog(catalog).note_message(message("a"))
        catalog.note_event("delivered", internal_id("a"), 1, NOW_MS + 1000)
        await v1_catalog(catalog).trace_message("a")
        for each in again:
            v1_catalog(catalog).note_message(each)
        catalog.note_event("acked", internal_id("a"), 1, NOW_MS + 9000)
        first, second = [await v1_catalog(catalog).trace_message(name) for name in "ab"]
    assert first is not None
    assert second is not None
    times = [first[f"{name}_time"] for name in ("sent", "delivered", "acknowledged")]
    assert times == [f"2027-01-15T08:00:0{second}.000+00:00" for second in (0, 1, 9)]
    assert second["sent_time"] == "2027-01-15T08:00:05.000+00:00"
    assert second["delivered_time"] is None


async def stop_writer(catalog: PostgresCatalog) -> None:
    """End the background writes without a last flush, as a kill does."""
    catalog._writer._stopping.set()
    await catalog._writer._task


async def test_spooled_metadata_is_written_by_the_next_broker(
    server: Postgres, database: str, tmp_path: Path
) -> None:
    waiting = tmp_path / "waiting"

    def catalog() -> PostgresCatalog:
        return PostgresCatalog(
            section(server, database), AtRestKey(bytes(32)), spool=waiting, clock=lambda: 1.8e9
        )

    killed = catalog()
    await killed.start()
    await stop_writer(killed)
    v1_catalog(killed).note_message(message("m"))
    killed.note_event("acked", internal_id("m"), 1, NOW_MS)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    after = catalog()
    await after.start()
    row = await v1_catalog(after).trace_message("m")
    assert row is not None
    assert row["acknowledged_time"] == "2027-01-15T08:00:00.000+00:00"
    await after.stop()
    assert not list(tmp_path.iterdir())
    await killed._keys.stop()
    await killed.pool.stop()


async def test_a_note_that_is_read_again_takes_nothing_from_its_row(
    server: Postgres, database: str, tmp_path: Path
) -> None:
    """A message is often delivered before its publish is noted. If the spool rotated in between,
    and the broker was killed when the database had both, then only the second is left to read."""

    def catalog() -> PostgresCatalog:
        return PostgresCatalog(
            section(server, database),
            AtRestKey(bytes(32)),
            spool=tmp_path / "waiting",
            clock=lambda: 1.8e9,
        )

    killed = catalog()
    await killed.start()
    await stop_writer(killed)
    killed.note_event("delivered", internal_id("m"), 1, NOW_MS + 1000)
    await asyncio.sleep(0)
    killed.extension._spool.rotate()
    v1_catalog(killed).note_message(message("m"))
    await asyncio.sleep(0)
    await killed._writer.flush()
    assert [each.stat().st_size > 0 for each in tmp_path.iterdir()] == [True]
    after = catalog()
    await after.start()
    row = await v1_catalog(after).trace_message("m")
    assert row is not None
    assert row["delivered_time"] == "2027-01-15T08:00:01.000+00:00"
    # A later message with the same id still replaces the row.
    v1_catalog(after).note_message(
        msgspec.structs.replace(message("m"), published_ms=NOW_MS + 5000)
    )
    row = await v1_catalog(after).trace_message("m")
    assert row is not None
    assert row["sent_time"] == "2027-01-15T08:00:05.000+00:00"
    assert row["delivered_time"] is None
    await after.stop()
    await killed._keys.stop()
    await killed.pool.stop()


async def test_1x_can_use_the_database_again(
    server: Postgres, database_of_1x: str, open_catalog: Opener
) -> None:
    async with open_catalog() as catalog:
        await v1_catalog(catalog).put_v1_key("receiver_3", b"3" * 32)
        v1_catalog(catalog).note_message(message("new"))
        catalog.note_event("acked", internal_id("new"), 1, NOW_MS)
        await v1_catalog(catalog).trace_message("new")
    ((ciphertext, nonce, tag),) = await server.rows(
        "SELECT public_key_ciphertext, nonce, tag FROM public_keys WHERE client_id = 'receiver_3'",
        database_of_1x,
    )
    parts = [base64.b64decode(part, validate=True) for part in (ciphertext, tag, nonce)]
    assert AESGCM(AES_KEY).decrypt(parts[2], parts[0] + parts[1], None) == b"3" * 32
    rows = await server.rows("SELECT * FROM message_metadata ORDER BY message_id", database_of_1x)
    sent = "2027-01-15T08:00:00.000+00:00"
    assert rows[0] == ("new", "sender", "news", "a.b", sent, None, sent)
    await server.execute(
        "INSERT INTO message_metadata VALUES ('new', 'c', 'x', 'k', '1', '2', '3') ON CONFLICT "
        "(message_id) DO UPDATE SET client_id = EXCLUDED.client_id",
        database_of_1x,
    )


async def test_rows_of_1x_are_kept_for_ever(
    server: Postgres, database_of_1x: str, open_catalog: Opener
) -> None:
    async with open_catalog(metadata_days=0.001) as catalog:
        catalog.note_published(publication(new_batch_id(NOW_MS), at_ms=NOW_MS - 10**9))
        catalog._writer._next_prune = 0
        await until_async(lambda: catalog.stats()["metadata_rows_pruned"] == 1)
    rows = await server.rows("SELECT count(*) FROM message_metadata", database_of_1x)
    assert rows == [(1,)]


async def test_another_aes_key_is_logged_and_has_clients_register_again(
    server: Postgres, database_of_1x: str, caplog: pytest.LogCaptureFixture
) -> None:
    for key in (bytes(32), bytes(31) + b"1"):
        catalog = postgres_catalog(server, database_of_1x, aes_key=key)
        caplog.clear()
        await catalog.start()
        try:
            assert "encryption.aes_key" in caplog.text
            with pytest.raises(CatalogError, match="receiver_1"):
                await v1_catalog(catalog).get_v1_key("receiver_1")
            await v1_catalog(catalog).put_v1_key("receiver_1", key)
            assert await v1_catalog(catalog).get_v1_key("receiver_1") == key
            await catalog.put_key("a", 1, b"record")
            assert await catalog.get_key("a") == b"record"
        finally:
            await catalog.stop()


async def test_without_an_aes_key_1x_keys_are_refused_and_all_else_works(
    server: Postgres, database_of_1x: str
) -> None:
    catalog = PostgresCatalog(section(server, database_of_1x), AtRestKey(bytes(32)))
    await catalog.start()
    await catalog.put_key("a", 1, b"record")
    for refused in (
        v1_catalog(catalog).get_v1_key("receiver_1"),
        v1_catalog(catalog).put_v1_key("a", bytes(32)),
    ):
        with pytest.raises(CatalogError, match=r"encryption\.aes_key"):
            await refused
    await catalog.stop()


async def test_a_message_is_found_by_index_however_many_there_are(
    server: Postgres, database: str, open_catalog: Opener
) -> None:
    async with open_catalog() as catalog:
        await server.execute(
            "INSERT INTO message_metadata SELECT 'm-' || n FROM generate_series(1, 20000) n;",
            database,
        )
        async with catalog.pool.connection() as connection:
            query = statements.UPDATE_MESSAGES
            for at, value in enumerate(("'{}'", "'{}'", "'{}'", "'{}'"), 1):
                query = query.replace(f"${at}", value)
            plan = await connection.fetch(f"EXPLAIN {query}")
        assert any("ciphermq_message_metadata_by_id" in row[0] for row in plan)
        catalog.note_event("acked", internal_id("m-777"), 1, NOW_MS)
        found = await v1_catalog(catalog).trace_message("m-777")
        assert found is not None
        assert found["acknowledged_time"] is not None


async def test_an_event_of_an_unknown_message_is_discarded(
    open_catalog: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_catalog() as catalog:
        catalog.note_event("acked", internal_id("never"), 1, NOW_MS)
        await v1_catalog(catalog).trace_message("never")
        assert catalog.stats()["metadata_rows_waiting"] == 1
        monkeypatch.setattr("ciphermq.v1.catalog.postgres.DATABASE_GRACE", 0.0)
        await all_written(catalog)


async def test_the_spool_survives_a_broker_without_the_extension(
    open_catalog: Opener, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "waiting"
    async with open_catalog() as catalog:
        spool = SpoolFile(path)
        spool.open(PendingV1Rows(catalog.pending))
        spool.add_publication(message("m"))
        spool.close()
    with monkeypatch.context() as patch:
        patch.setattr(extensions, "registrations", dict)
        async with open_catalog(spool=path) as catalog:
            assert catalog.extension is None
    async with open_catalog(spool=path) as catalog:
        assert await v1_catalog(catalog).trace_message("m") is not None


async def test_every_message_is_written_through_kills_of_the_database(
    server: Postgres, database: str, open_catalog: Opener
) -> None:
    def note(number: int) -> None:
        v1_catalog(catalog).note_message(message(f"m-{number}"))
        catalog.note_event("delivered", internal_id(f"m-{number}"), 1, NOW_MS)

    async with open_catalog(max_pending=100_000) as catalog:
        noted = await through_restarts(server, catalog, note)
    query = "SELECT count(*), count(sent_time), count(delivered_time) FROM message_metadata"
    assert await server.rows(query, database) == [(noted, noted, noted)]


async def test_keys_are_refused_while_the_database_is_unavailable(
    server: Postgres, open_catalog: Opener
) -> None:
    async with database_link(server.port) as link, open_catalog(port=link.port) as catalog:
        link.switch(None)
        for refused in (
            v1_catalog(catalog).get_v1_key("a"),
            v1_catalog(catalog).put_v1_key("a", bytes(32)),
        ):
            with pytest.raises(CatalogError, match=f"127.0.0.1:{link.port}"):
                await refused


@pytest.mark.parametrize("word", [b"COMMIT", b"ciphermq_writers"])
async def test_an_early_event_survives_the_lost_answer_to_its_commit(
    server: Postgres, open_catalog: Opener, word: bytes
) -> None:
    async with cutting(server.port) as cutter, open_catalog(port=cutter.port) as catalog:
        cutter.word = word
        catalog.note_event("delivered", new_batch_id(NOW_MS), 1, NOW_MS)
        catalog.note_event("delivered", internal_id("m"), 1, NOW_MS)
        await until_async(
            lambda: cutter.cuts == 1 and catalog.stats()["metadata_rows_written"] == 1
        )
        v1_catalog(catalog).note_message(message("m"))
        row = await v1_catalog(catalog).trace_message("m")
        assert row["delivered_time"] is not None


async def test_a_row_that_does_not_fit_is_left_out_and_the_others_are_written(
    server: Postgres, database: str, open_catalog: Opener
) -> None:
    async with open_catalog() as catalog:
        for number in range(50):
            name = "a\0b" if number == 17 else f"client-{number}"
            catalog.note_published(publication(new_batch_id(NOW_MS), name))
            v1_catalog(catalog).note_message(message(f"m-{number}", name))
        v1_catalog(catalog).note_message(message(secrets.token_hex(20_000)))
        assert await v1_catalog(catalog).trace_message("m-49") is not None
        stats = catalog.stats()
        assert (stats["metadata_rows_written"], stats["metadata_rows_failed"]) == (98, 3)
        assert stats["metadata_rows_waiting"] == 0
    for table, count in (("ciphermq_batches", 49), ("message_metadata", 49)):
        assert await server.rows(f"SELECT count(*) FROM {table}", database) == [(count,)]
