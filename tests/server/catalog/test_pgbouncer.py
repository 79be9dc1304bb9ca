"""The PostgreSQL catalog behind PgBouncer, which shares a few sessions among its clients."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from server.helpers.catalog_conformance import CatalogConformance
from support.sql.catalog_kit import (
    Opener,
    database,
    postgres_opener,
    server,
    short_intervals,
)
from support.sql.postgres import (
    Postgres,
    pgbouncer,
    shared_postgres,
)

pytestmark = pytest.mark.extended

__all__ = ["database", "server", "short_intervals"]


IGNORED = "ignore_startup_parameters = enable_seqscan, enable_hashjoin, enable_mergejoin"


MODES = {
    "session": ("session",),
    # Fewer sessions than the catalog has connections.
    "transaction": ("transaction", "default_pool_size = 2"),
    "settings ignored": ("transaction", f"{IGNORED}, synchronous_commit"),
}


@pytest.fixture(scope="module")
def port(request: pytest.FixtureRequest) -> Iterator[int]:
    """The port of PgBouncer."""
    with pgbouncer(shared_postgres(), *MODES[getattr(request, "param", "transaction")]) as port:
        yield port


@pytest.fixture
def open_catalog(server: Postgres, port: int, database: str) -> Opener:
    return postgres_opener(server, database, port=port)


class TestBehindPgBouncer(CatalogConformance):
    """The conformance suite."""


@pytest.mark.parametrize("port", MODES, indirect=True)
async def test_look_ups_are_correct_during_concurrent_writes(open_catalog: Opener) -> None:
    """With more requests than sessions, each finds the state that others have left in one."""
    async with open_catalog() as one, open_catalog() as other:
        for number in range(20):
            await one.put_key(f"client-{number}", 1, f"record-{number}".encode())
        for _ in range(5):
            found = await asyncio.gather(
                *(each.get_key(f"client-{at}") for at in range(20) for each in (one, other)),
                one.put_key("writer", 1, b"record"),
                other.keys(),
            )
            assert found[:40] == [f"record-{at}".encode() for at in range(20) for _ in range(2)]


@pytest.mark.parametrize("port", MODES, indirect=True)
async def test_each_transaction_has_the_settings(open_catalog: Opener) -> None:
    async with open_catalog() as catalog:
        for _ in range(3):
            async with catalog.pool.connection() as connection:
                found = [
                    await connection.fetchval(f"SHOW {name}")
                    for name in ("enable_seqscan", "synchronous_commit")
                ]
            assert found == ["off", "on"]
