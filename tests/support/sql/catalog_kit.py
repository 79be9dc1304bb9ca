"""Catalogs for tests: on SQLite, on PostgreSQL and behind PgBouncer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from ciphermq._common import limits
from ciphermq.errors import CatalogError
from ciphermq.server.catalog import (
    AtRestKey,
    Catalog,
    PostgresCatalog,
    Publication,
    SqliteCatalog,
    postgres_primary,
)
from ciphermq.server.settings import DatabaseSection
from support.sql.postgres import PASSWORD, USER, Postgres, required_binaries, shared_postgres
from support.waiting import TIMEOUT, until_async

NOW_MS = 1_800_000_000_000
AES_KEY = bytes(range(32))

Opener = Callable[..., AbstractAsyncContextManager[Any]]
"""Opens the same stored catalog at each call, with the options that it is given."""


def publication(batch_id: bytes, client: str = "sender", at_ms: int = NOW_MS) -> Publication:
    return Publication(batch_id, client, "news", "a.b", 10, 2048, at_ms)


def section(server: Postgres, database: str, **changes: object) -> DatabaseSection:
    login = {"host": "127.0.0.1", "port": server.port, "user": USER, "password": PASSWORD}
    return DatabaseSection.model_validate({**login, "dbname": database, **changes})


def postgres_catalog(
    server: Postgres,
    database: str,
    *,
    metadata_days: float = 30.0,
    clock: Callable[[], float] = lambda: NOW_MS / 1000,
    max_pending: int = 1000,
    aes_key: bytes = AES_KEY,
    spool: Path | None = None,
    **settings: object,
) -> PostgresCatalog:
    return PostgresCatalog(
        section(server, database, **settings),
        AtRestKey.derive(aes_key),
        aes_key=aes_key,
        metadata_days=metadata_days,
        clock=clock,
        max_pending=max_pending,
        spool=spool,
    )


@asynccontextmanager
async def running(catalog: Catalog) -> AsyncIterator[Any]:
    await catalog.start()
    try:
        yield catalog
    finally:
        await catalog.stop()


def postgres_opener(server: Postgres, database: str, **settings: Any) -> Opener:
    return lambda **options: running(postgres_catalog(server, database, **settings, **options))


def sqlite_opener(path: Path, key: AtRestKey) -> Opener:
    defaults = {"clock": lambda: NOW_MS / 1000, "max_pending": 1000}
    return lambda **options: running(SqliteCatalog(path, key, **defaults | options))


async def start_error(catalog: PostgresCatalog) -> str:
    """Return the message with which the catalog refuses to start."""
    with pytest.raises(CatalogError) as caught:
        await catalog.start()
    await catalog.stop()
    assert PASSWORD not in str(caught.value)
    return str(caught.value)


async def all_written(catalog: Catalog) -> None:
    await until_async(lambda: catalog.stats()["metadata_rows_waiting"] == 0)


async def availability(catalog: Catalog, wanted: int, reason: str = "") -> None:
    """Wait until the status shows this value of ``available``, with `reason` in its explanation."""
    await until_async(
        lambda: (stats := catalog.stats())["available"] == wanted and reason in stats["database"]
    )


async def through_restarts(
    server: Postgres, catalog: PostgresCatalog, note: Callable[[int], None]
) -> int:
    """Call `note` with rising numbers while the database is killed, stopped and started again.

    Returns the number of calls, when all rows are written.
    """
    calls = 0

    async def note_until_increase(counter: str) -> None:
        nonlocal calls
        before = catalog.stats()[counter]
        async with asyncio.timeout(TIMEOUT):
            while catalog.stats()[counter] == before:
                note(calls)
                calls += 1
                await asyncio.sleep(0.002)

    for end in (server.kill, server.stop, server.kill):
        await note_until_increase("metadata_rows_written")
        await all_written(catalog)
        await availability(catalog, 1)
        await note_until_increase("metadata_rows_written")
        end()
        try:
            await note_until_increase("database_losses")
        finally:
            server.start()
    await note_until_increase("metadata_rows_written")
    await all_written(catalog)
    await availability(catalog, 1)
    stats = catalog.stats()
    assert stats["metadata_rows_dropped"] == stats["metadata_rows_failed"] == 0
    return calls


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "METADATA_FLUSH", 0.02)
    monkeypatch.setattr(limits, "RECONNECT_BACKOFF_INITIAL", 0.02)
    monkeypatch.setattr(limits, "RECONNECT_BACKOFF_MAX", 0.1)
    monkeypatch.setattr(postgres_primary, "_CHECK_INTERVAL", 0.05)


@pytest.fixture
def server() -> Postgres:
    return shared_postgres()


@pytest.fixture(scope="module", name="server")
def private_server() -> Iterator[Postgres]:
    """Replaces `server` in a module that stops or freezes it."""
    with Postgres(required_binaries()) as running:
        yield running


@pytest.fixture
async def database(server: Postgres) -> str:
    return await server.scratch_database()


@pytest.fixture
def open_catalog(server: Postgres, database: str) -> Opener:
    return postgres_opener(server, database)
