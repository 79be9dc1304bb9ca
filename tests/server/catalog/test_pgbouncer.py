"""The catalog with PgBouncer before PostgreSQL, which lends its few sessions to many."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
from test_postgres_catalog import make

from ciphermq.server.catalog.postgres import PostgresCatalog
from support.catalog_conformance import CatalogConformance, Opener
from support.postgres import Postgres, pgbouncer, required_binaries

IGNORED = "ignore_startup_parameters = enable_seqscan, enable_hashjoin, enable_mergejoin"


MODES = {
    "session": ("session",),
    # Fewer sessions than the catalog has connections.
    "transaction": ("transaction", "default_pool_size = 2"),
    "settings ignored": ("transaction", f"{IGNORED}, synchronous_commit"),
}


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    running = Postgres(required_binaries())
    running.configure(max_connections="200")  # PgBouncer keeps some to each test's database
    with running:
        yield running


@pytest.fixture(scope="module")
def port(request: pytest.FixtureRequest, server: Postgres) -> Iterator[int]:
    """PgBouncer's."""
    with pgbouncer(server, *MODES[getattr(request, "param", "transaction")]) as port:
        yield port


@pytest.fixture
async def database(server: Postgres) -> str:
    """The name of a new database."""
    name = f"test_{secrets.token_hex(8)}"
    await server.execute(f"CREATE DATABASE {name}")
    return name


@pytest.fixture
def open_catalog(server: Postgres, port: int, database: str) -> Opener:
    @asynccontextmanager
    async def opened(**options: object) -> AsyncIterator[PostgresCatalog]:
        catalog = make(server, database, **options, port=port)
        await catalog.start()
        try:
            yield catalog
        finally:
            await catalog.stop()

    return opened


class TestBehindPgBouncer(CatalogConformance):
    """Everything a catalog must do."""


@pytest.mark.parametrize("port", MODES, indirect=True)
async def test_look_ups_together_with_writes(open_catalog: Opener) -> None:
    """More at once than there are sessions: each meets what others have left there."""
    async with open_catalog() as one, open_catalog() as other:
        for number in range(20):
            await one.put_key(f"client-{number}", 1, f"record-{number}".encode())
        for _ in range(5):
            found = await asyncio.gather(
                *(each.get_key(f"client-{at}") for at in range(20) for each in (one, other)),
                one.put_v1_key("old", bytes(32)),
                other.keys(),
            )
            assert found[:40] == [f"record-{at}".encode() for at in range(20) for _ in range(2)]


@pytest.mark.parametrize("port", MODES, indirect=True)
async def test_each_transaction_has_the_settings(open_catalog: Opener) -> None:
    async with open_catalog() as catalog:
        for _ in range(3):
            async with catalog._pool.connection() as connection:
                found = [
                    await connection.fetchval(f"SHOW {name}")
                    for name in ("enable_seqscan", "synchronous_commit")
                ]
            assert found == ["off", "on"]
