"""The catalog when PostgreSQL fails over, turns read-only, hangs or is cut off."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack

import asyncpg
import pytest

from ciphermq.errors import CatalogError
from ciphermq.server.catalog import (
    PostgresCatalog,
    postgres_keys,
    postgres_pool,
    postgres_primary,
)
from ciphermq.server.catalog.postgres_primary import require_writable
from ciphermq.testing.processes import free_port
from support.sql.catalog_kit import (
    availability,
    database,
    postgres_catalog,
    private_server,
    short_intervals,
)
from support.sql.postgres import (
    DatabaseLink,
    Postgres,
    Standby,
    database_link,
    pgbouncer,
)
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["database", "private_server", "short_intervals"]


Start = Callable[..., Awaitable[PostgresCatalog]]


@pytest.fixture
async def link(server: Postgres) -> AsyncIterator[DatabaseLink]:
    async with database_link(server.port) as link:
        yield link


@pytest.fixture
async def start(
    server: Postgres, database: str, link: DatabaseLink, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Start]:
    """``await start(**settings)``: a catalog that runs until the test ends, before `link` does."""
    monkeypatch.setattr(postgres_keys, "_REFRESH_INTERVAL", 0.1)
    async with AsyncExitStack() as stack:

        async def start(**changes: object) -> PostgresCatalog:
            catalog = postgres_catalog(server, database, **changes)
            await catalog.start()
            stack.push_async_callback(catalog.stop)
            return catalog

        yield start


async def execute(catalog: PostgresCatalog, statement: str) -> str:
    """Run a statement on the catalog's pool, as an extension does: without a second attempt."""
    return await catalog.pool.ask(lambda connection: connection.execute(statement))


# --- hosts ----------------------------------------------------------------------------------------


async def test_a_host_that_hangs_does_not_hide_the_next(
    server: Postgres, link: DatabaseLink, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_pool, "DATABASE_TIMEOUT", 3600.0)
    monkeypatch.setattr(postgres_primary, "_HEAD_START", 0.05)
    link.flowing.clear()
    async with asyncio.timeout(TIMEOUT):
        catalog = await start(host=[f"127.0.0.1:{port}" for port in (link.port, server.port)])
    await catalog.put_key("a", 1, b"record")


# --- failover -------------------------------------------------------------------------------------


@pytest.mark.long
async def test_the_catalog_works_after_a_failover_that_loses_the_last_commits(
    server: Postgres, link: DatabaseLink, start: Start
) -> None:
    balanced = await start(port=link.port)
    await execute(balanced, "CREATE TABLE extension (name text)")
    await balanced.put_key("group", 1, b"with mallory")
    with Standby(server) as standby:
        await standby.catch_up()
        ports = [f"127.0.0.1:{port}" for port in (standby.port, free_port(), server.port)]
        with pytest.raises(CatalogError, match=f"{ports[0]}.*read-only.*{ports[1]}.*refused"):
            await start(host=ports[:2])
        listed = await start(host=ports)

        # An address that leads to the standby for a while.
        link.switch(standby.port)
        await availability(balanced, 0, "read-only")
        with pytest.raises(CatalogError):
            await execute(balanced, "INSERT INTO extension VALUES ('q')")
        link.switch(server.port)
        await availability(balanced, 1)
        await execute(balanced, "INSERT INTO extension VALUES ('q')")

        await standby.catch_up()
        standby.stop()
        await listed.put_key("group", 2, b"without mallory")
        await listed.put_key("new", 1, b"lost")
        server.stop()
        try:
            standby.start()
            await availability(listed, 0, "read-only")
            assert await listed.get_key("group", cached=True) == b"without mallory"
            await standby.promote()
            await availability(listed, 1)
            await until_async(lambda: listed.stats()["keys_restored"] == 1)  # without a request
            link.switch(standby.port)
            await availability(balanced, 1)
            assert await balanced.get_key("group") == b"without mallory"
            assert await listed.get_key("new", cached=True) is None
            assert await execute(listed, "SELECT FROM extension") == "SELECT 1"
        finally:
            server.start()
        # The former primary is back, and writable: the server stays where it is.
        await listed.put_key("later", 1, b"record")
        assert await balanced.get_key("later") == b"record"
        await listed.stop()
        await balanced.stop()


@pytest.mark.parametrize("pooler", [False, True])
async def test_connections_that_turn_read_only_are_dropped(
    server: Postgres, start: Start, pooler: bool
) -> None:
    """A failover manager may fence a primary in this way, and leave its sessions open."""
    with pgbouncer(server, "transaction") as port:
        catalog = await start(port=port if pooler else server.port)
        await asyncio.gather(*(catalog.put_key(f"c{n}", 1, b"record") for n in range(4)))
        before = list(catalog.pool._connections)
        await server.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        try:
            await server.execute("SELECT pg_reload_conf()")
            await availability(catalog, 0, "read-only")
            await until_async(lambda: all(connection.is_closed() for connection in before))
        finally:
            await server.execute("ALTER SYSTEM RESET default_transaction_read_only")
            await server.execute("SELECT pg_reload_conf()")
        await availability(catalog, 1)
        await catalog.put_key("c0", 2, b"later")
        await catalog.stop()


# --- the cache ------------------------------------------------------------------------------------


async def test_only_records_that_were_seen_are_served_in_an_outage(
    link: DatabaseLink, start: Start
) -> None:
    other, catalog = await start(), await start(port=link.port)
    without = await start(port=link.port, key_cache_seconds=0)
    for name in ("read", "unseen"):
        await other.put_key(name, 1, name.encode())
    await catalog.put_key("written", 1, b"written")
    assert await catalog.get_key("read") == await without.get_key("read") == b"read"
    assert await catalog.get_key("late", cached=True) is None
    await other.put_key("late", 1, b"late")
    link.switch(None)
    assert await catalog.get_key("read", cached=True) == b"read"
    assert await catalog.get_key("written", cached=True) == b"written"
    assert catalog.stats()["keys_from_cache"] == 2
    for refused in (
        catalog.get_key("read"),
        catalog.get_key("unseen", cached=True),
        catalog.get_key("late", cached=True),
        without.get_key("read", cached=True),
    ):
        with pytest.raises(CatalogError):
            await refused


async def test_the_cache_follows_what_another_server_stores(
    link: DatabaseLink, start: Start
) -> None:
    other, catalog = await start(), await start(port=link.port)
    await catalog.put_key("a", 1, b"stolen")
    await other.put_key("a", 2, b"new")
    await until_async(lambda: catalog._keys._cache.versions() == {"a": 2})
    link.switch(None)
    assert await catalog.get_key("a", cached=True) == b"new"


async def test_while_the_database_hangs_nothing_waits_for_it(
    server: Postgres, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = await start()
    await catalog.put_key("a", 1, b"record")

    async def check_with_short_timeout(connection: asyncpg.Connection) -> None:
        async with asyncio.timeout(0.2):
            await require_writable(connection)

    # Only the health check has a timeout that can end.
    monkeypatch.setattr(postgres_pool, "DATABASE_TIMEOUT", 3600.0)
    catalog.pool._drop_connections()
    await asyncio.gather(*(catalog.keys() for _ in range(catalog.pool.size)))
    monkeypatch.setattr(postgres_primary, "require_writable", check_with_short_timeout)
    server.freeze()
    try:
        async with asyncio.timeout(TIMEOUT):
            assert await catalog.get_key("a", cached=True) == b"record"  # it was waiting
            assert catalog.stats()["available"] == 0
            assert await catalog.get_key("a", cached=True) == b"record"
            with pytest.raises(CatalogError, match="3600 s"):
                await execute(catalog, "SELECT")
    finally:
        monkeypatch.setattr(postgres_primary, "require_writable", require_writable)
        server.thaw()
    await availability(catalog, 1)
    await catalog.put_key("a", 2, b"later")
