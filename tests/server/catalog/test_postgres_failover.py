"""The catalog when PostgreSQL fails over, turns read-only, hangs or is cut off."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack

import pytest
from pydantic import ValidationError
from test_postgres_catalog import make

from ciphermq.errors import CatalogError
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.catalog import (
    PostgresCatalog,
    cached_keys,
    postgres_keys,
    postgres_pool,
    postgres_primary,
)
from ciphermq.server.catalog.cached_keys import CachedKeys
from ciphermq.server.settings import DatabaseSection
from ciphermq.testing.processes import free_port
from support.postgres import (
    DatabaseLink,
    Postgres,
    Standby,
    database_link,
    pgbouncer,
    required_binaries,
)

Start = Callable[..., Awaitable[PostgresCatalog]]


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with Postgres(required_binaries()) as running:
        yield running


@pytest.fixture
async def database(server: Postgres) -> str:
    name = f"test_{secrets.token_hex(8)}"
    await server.execute(f"CREATE DATABASE {name}")
    return name


@pytest.fixture
async def link(server: Postgres) -> AsyncIterator[DatabaseLink]:
    async with database_link(server.port) as link:
        yield link


@pytest.fixture
async def start(
    server: Postgres, database: str, link: DatabaseLink, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Start]:
    """``await start(**settings)``: a catalog that runs until the test ends, before `link` does."""
    monkeypatch.setattr(postgres_primary, "_CHECK_INTERVAL", 0.1)
    async with AsyncExitStack() as stack:

        async def start(**changes: object) -> PostgresCatalog:
            catalog = make(server, database, **changes)
            await catalog.start()
            stack.push_async_callback(catalog.stop)
            return catalog

        yield start


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(120):
        while not condition():
            await asyncio.sleep(0.02)


async def availability(catalog: PostgresCatalog, wanted: int, reason: str = "") -> None:
    await until(
        lambda: (stats := catalog.stats())["available"] == wanted and reason in stats["database"]
    )


# --- hosts ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("host", "hosts"),
    [
        ("db", ["db:6000"]),
        ("::1", ["[::1]:6000"]),
        ("/run/a,b c", ["/run/a,b c:6000"]),
        ("a,b", ["a:6000", "b:6000"]),
        (" a:1 , b ,\n", ["a:1", "b:6000"]),
        ("a b a", ["a:6000", "b:6000"]),
        ("[::1]:1,[fe80::2],2001:db8::3", ["[::1]:1", "[fe80::2]:6000", "[2001:db8::3]:6000"]),
        (["a:1", "[::1]:2"], ["a:1", "[::1]:2"]),
        ('["a:1", "[::1]"]', ["a:1", "[::1]:6000"]),
        (["/run/postgresql"], ["/run/postgresql:6000"]),
    ],
)
def test_hosts_as_people_type_them(host: object, hosts: list[str]) -> None:
    section = DatabaseSection.model_validate({"host": host, "port": 6000})
    assert list(map(str, section.hosts)) == hosts


@pytest.mark.parametrize("host", [[], [1], ["/run/postgresql", "db"]])
def test_lists_that_name_no_hosts_are_refused(host: object) -> None:
    with pytest.raises(ValidationError):
        DatabaseSection.model_validate({"host": host})


@pytest.mark.parametrize(
    "host", ["postgres://me:hunter2,x@a,b/db", "host=a password=hunter2", "me:hunter2"]
)
def test_a_password_in_the_place_of_a_host_is_not_shown(host: str) -> None:
    assert "hunter2" not in DatabaseSection(host=host).where


def test_a_database_is_local_only_if_all_its_hosts_are() -> None:
    assert DatabaseSection(host="localhost:1,[::1]:2").local
    assert not DatabaseSection(host="localhost,db").local


async def test_a_host_that_hangs_does_not_hide_the_next(
    server: Postgres, link: DatabaseLink, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_pool, "_TIMEOUT", 3600.0)
    link.flowing.clear()
    async with asyncio.timeout(120):
        catalog = await start(host=[f"127.0.0.1:{port}" for port in (link.port, server.port)])
    await catalog.put_key("a", 1, b"record")


# --- failover -------------------------------------------------------------------------------------


async def test_a_failover_to_a_standby_that_lacks_the_last_commits(
    server: Postgres, link: DatabaseLink, start: Start
) -> None:
    balanced = await start(port=link.port)
    await balanced.topology.start()
    await balanced.put_key("group", 1, b"with mallory")
    with Standby(server) as standby:
        await standby.catch_up()
        ports = [f"127.0.0.1:{port}" for port in (standby.port, free_port(), server.port)]
        with pytest.raises(CatalogError, match=f"{ports[0]}: it is read-only.*{ports[1]}: nothing"):
            await start(host=ports[:2])
        listed = await start(host=ports)

        # An address that leads to the standby for a while.
        link.switch(standby.port)
        await availability(balanced, 0, "read-only")
        with pytest.raises(CatalogError):
            await balanced.topology.add(QueueSpec("q"))
        link.switch(server.port)
        await availability(balanced, 1)
        await balanced.topology.add(QueueSpec("q"))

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
            await until(lambda: listed.stats()["keys_restored"] == 1)  # without a request
            link.switch(standby.port)
            await availability(balanced, 1)
            assert await balanced.get_key("group") == b"without mallory"
            assert await listed.get_key("new", cached=True) is None
            assert await listed.topology.queue("q") == QueueSpec("q")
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
        before = list(catalog._pool._connections)
        await server.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        try:
            await server.execute("SELECT pg_reload_conf()")
            await availability(catalog, 0, "read-only")
            await until(lambda: all(connection.is_closed() for connection in before))
        finally:
            await server.execute("ALTER SYSTEM RESET default_transaction_read_only")
            await server.execute("SELECT pg_reload_conf()")
        await availability(catalog, 1)
        await catalog.put_key("c0", 2, b"later")
        await catalog.stop()


# --- the cache ------------------------------------------------------------------------------------


async def test_only_records_that_were_seen_are_given_out_in_an_outage(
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
    link: DatabaseLink, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_keys, "_REFRESH_INTERVAL", 0.1)
    other, catalog = await start(), await start(port=link.port)
    await catalog.put_key("a", 1, b"stolen")
    await other.put_key("a", 2, b"new")
    await until(lambda: catalog._keys._cache.versions() == {"a": 2})
    link.switch(None)
    assert await catalog.get_key("a", cached=True) == b"new"


async def test_while_the_database_hangs_nothing_waits_for_it(
    server: Postgres, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = await start()
    await catalog.put_key("a", 1, b"record")
    # Only the health check's present connection has a timeout that can end.
    monkeypatch.setattr(postgres_pool, "_TIMEOUT", 3600.0)
    catalog._pool._drop_connections()
    await asyncio.gather(*(catalog.keys() for _ in range(catalog._pool.size)))
    server.freeze()
    try:
        async with asyncio.timeout(120):
            assert await catalog.get_key("a", cached=True) == b"record"  # it was waiting
            assert catalog.stats()["available"] == 0
            assert await catalog.get_key("a", cached=True) == b"record"
            with pytest.raises(CatalogError, match="did not answer"):
                await catalog.topology.read()
    finally:
        server.thaw()
    await availability(catalog, 1)
    await catalog.put_key("a", 2, b"later")


def test_a_cached_record_is_given_out_for_a_limited_time() -> None:
    now = 0.0
    cache = CachedKeys(60, lambda: now)
    cache.put("a", 2, b"a")
    cache.put("a", 1, b"an answer that came late")
    cache.put("b", 1, b"b")
    cache.put("c", 1, b"c")
    now = 59.0
    assert [cache.recent(name) for name in "abc"] == [b"a", b"b", b"c"]
    cache.confirm([("b", 1), ("c", 2)])
    now = 60.0
    assert [cache.recent(name) for name in "abc"] == [None, b"b", None]


def test_the_cache_is_bounded_in_records_and_bytes() -> None:
    cache = CachedKeys(60, lambda: 0.0)
    for number in range(cached_keys._MAX_RECORDS + 5):
        cache.put(f"c{number}", 1, b"x")
        cache.put("in use", 1, b"x")
    assert (len(cache), cache.recent("in use"), cache.recent("c0")) == (10_000, b"x", None)
    large = bytes(cached_keys._MAX_BYTES // 4)
    for number in range(9):
        cache.put(f"g{number}", 1, large)
    assert list(cache.versions()) == ["g5", "g6", "g7", "g8"]
