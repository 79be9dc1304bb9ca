"""One rule decides whether a service waits or exits: for each error, connection and moment."""

from __future__ import annotations

import asyncio
import errno
import itertools
from contextlib import closing

import pytest

from ciphermq import errors
from ciphermq._common import limits, system
from ciphermq.client.database import login
from ciphermq.client.database.connection import OwnConnection
from ciphermq.client.database.operations import query
from ciphermq.client.inbox.sqlite_store import DurableStore
from ciphermq.client.outbox import relay
from ciphermq.client.outbox.postgres_tables import TABLES
from ciphermq.client.receiving import handling
from ciphermq.errors import InboxError, StoreError
from ciphermq.service.outages import is_temporary
from ciphermq.transport.acceptor import ConnectionAcceptor
from support.databases import Database, url_of
from support.mounts import volume
from support.postgres import Postgres, required_binaries
from support.services import count_of
from support.tenancy import SILENCE, ProviderProxy, refusal, tenant_on

TEMPORARY = {
    "closed": b"",
    "silent": SILENCE,
    "starting": refusal("57P03", "the database system is starting up"),
    "no slot": refusal("53300", "sorry, too many clients already"),
    "full pooler": refusal("08P01", "no more connections allowed (max_client_conn)"),
    "full disk": refusal("XX000", "could not write init file"),
    "proxy": refusal("XX000", "Couldn't connect to compute node", "ERROR"),
    "maintenance": refusal("55000", 'database "a" is not currently accepting connections'),
    "unknown": refusal("ZZ999", "come back later"),
}
PERMANENT = {
    "password": refusal("28P01", 'password authentication failed for user "a"'),
    "proxy's password": refusal("XX000", "password authentication failed for user 'a'", "ERROR"),
    "no login": refusal("28000", 'role "a" is not permitted to log in'),
    "no database": refusal("3D000", 'database "a" does not exist'),
    "no right": refusal("42501", 'permission denied for database "a"'),
}
ANSWERS = TEMPORARY | PERMANENT

POOLS = ("url", "url async", "django", "engine psycopg2", "pool psycopg", "pool asyncpg async")
MOMENTS = ("before a failed call", "after a failed call")
PLACES = [
    *((name, "all", "at the start") for name in POOLS),
    *itertools.product(POOLS, ["calls"], MOMENTS),
    *itertools.product(["url"], ["relay", "inbox", "all"], MOMENTS),
]
FAILED = 'failed_attempts_total{queue="billing"}'


def matrix(kinds):
    """Each kind of error in each place. `make test` has one kind for each place, in turn."""
    return [
        pytest.param(kind, *place, marks=[pytest.mark.soak] * (kind != chosen))
        for place, chosen in zip(PLACES, itertools.cycle(kinds))
        for kind in kinds
    ]


@pytest.fixture(autouse=True)
def quick_relay(monkeypatch):
    monkeypatch.setattr(relay, "OUTBOX_STANDBY", 0.05)
    monkeypatch.setattr(relay, "OUTBOX_HOLD", 0.05)
    monkeypatch.setattr(relay, "OUTBOX_GIVE_UP", 0.2)
    monkeypatch.setattr(login, "DATABASE_CONNECT", 2.0)
    monkeypatch.setenv("PGCONNECT_TIMEOUT", "2")


def sessions_of(tenant, part):
    runner = tenant.service._runner
    own = {
        "inbox": runner.database._inbox.connection,
        "relay": runner._monitor.relay._database._connection,
    }
    pids = {name: each.read(query("SELECT pg_backend_pid()"))[0][0] for name, each in own.items()}
    if part in pids:
        return [pids[part]]
    return [pid for pid in tenant.connections() if part == "all" or pid not in pids.values()]


async def interrupt(tenant, answer, part, moment):
    """Make a part of the service log in, and get `answer`. Orders 0 and 1 are placed."""
    if moment == "at the start":
        tenant.proxy.answer = answer
        await tenant.start()
        await tenant.order(0, 1)
        return
    first, second = (0, 1) if moment == "after a failed call" else (1, 0)
    await tenant.start()
    await tenant.ready()
    await tenant.order(first)
    await tenant.billed(first)
    sessions = sessions_of(tenant, part)
    tenant.proxy.answer = answer
    tenant.database.rows("SELECT pg_terminate_backend(pid) FROM unnest(%s::int[]) pid", sessions)
    await tenant.order(second)


@pytest.mark.parametrize("kind", ANSWERS)
def test_both_drivers_agree_whether_a_refusal_is_temporary(kind):
    with closing(ProviderProxy(0)) as proxy:
        proxy.answer = ANSWERS[kind]
        own = login.DatabaseLogin(url_of("a", proxy.port))
        with pytest.raises(StoreError) as of_psycopg:
            own.psycopg(TABLES)
        with pytest.raises(StoreError) as of_asyncpg, closing(OwnConnection(own, TABLES)) as new:
            new.first_schema()
    assert of_psycopg.value.temporary == of_asyncpg.value.temporary == (kind in TEMPORARY)


@pytest.mark.parametrize(("kind", "name", "part", "moment"), matrix(TEMPORARY))
async def test_a_temporary_refusal_is_waited_out(kind, name, part, moment, database, broker, shop):
    async with tenant_on(name, database, broker, shop) as tenant:
        await interrupt(tenant, ANSWERS[kind], part, moment)
        await tenant.until(lambda: tenant.proxy.refused >= (1 if kind == "silent" else 4))
        tenant.proxy.answer = None
        await tenant.billed(0, 1)
        await tenant.ready()
        assert count_of(tenant.service, FAILED) <= 1


@pytest.mark.parametrize(("kind", "name", "part", "moment"), matrix(PERMANENT))
async def test_a_permanent_refusal_ends_the_service(
    kind, name, part, moment, database, broker, shop
):
    async with tenant_on(name, database, broker, shop) as tenant:
        await interrupt(tenant, ANSWERS[kind], part, moment)
        if part == "inbox":  # only a failed call needs that connection
            tenant.statement = "SELECT 1 / 0"
            await tenant.order(2)
        with pytest.raises((InboxError, StoreError), match=r"\Wa\W"):
            await tenant.until(lambda: False)


async def test_a_silent_login_is_no_hung_handler(database, broker, shop):
    async with tenant_on("url", database, broker, shop) as tenant:
        await tenant.start(concurrency=1, timeout=1)
        await tenant.ready()
        tenant.proxy.answer = SILENCE
        await tenant.order(1)
        await tenant.until(lambda: tenant.proxy.refused)
        assert count_of(tenant.service, FAILED) == 0
        tenant.proxy.answer = None
        await tenant.billed(1)


@pytest.mark.parametrize("name", ["url", "url async", "django"])
async def test_a_statements_error_ends_it_only_on_a_new_connection_too(
    name, database, broker, shop
):
    async with tenant_on(name, database, broker, shop) as tenant:
        await tenant.start(concurrency=1)
        await tenant.order(1)
        await tenant.billed(1)
        spoilt = f"pg_backend_pid() <> ALL(ARRAY{sessions_of(tenant, 'calls')})"
        database.execute(f"ALTER TABLE ciphermq_inbox_done ADD CHECK ({spoilt})")
        await tenant.order(2)
        await tenant.billed(1, 2)
        database.execute(f"REVOKE INSERT ON ciphermq_inbox_done FROM {tenant.role}")
        await tenant.order(3)
        with pytest.raises(InboxError, match="permission denied"):
            await tenant.until(lambda: False)


async def test_a_pause_for_the_database_stays_short(database, broker, shop, monkeypatch):
    monkeypatch.setattr(handling, "REQUEUE_PAUSE_INITIAL", 3600.0)
    monkeypatch.setattr(handling, "REQUEUE_PAUSE_MAX", 3600.0)
    monkeypatch.setattr(limits, "RECONNECT_BACKOFF_MAX", 0.1)
    async with tenant_on("url", database, broker, shop) as tenant:
        await interrupt(tenant, ANSWERS["starting"], "calls", "after a failed call")
        await tenant.until(tenant.service.why_not_ready)
        tenant.proxy.answer = None
        await tenant.billed(0, 1)


@pytest.fixture
def small_database():
    """A database on a file system of 16 MiB, and that file system."""
    with (
        Postgres(required_binaries()) as server,
        volume(server.directory / "small", 16 << 20, owner=server.directory) as disk,
    ):
        admin = Database(server, "postgres")
        admin.execute(f"CREATE TABLESPACE small LOCATION '{disk.path}'")
        admin.execute("CREATE DATABASE small TABLESPACE small")
        # Only the file system's owner can create a file there.
        admin.execute(f"COPY (SELECT 1) TO '{disk.path}/filler'")
        yield Database(server, "small"), disk


@pytest.mark.parametrize("name", ["url", "url async"])
async def test_a_full_disk_is_waited_out(name, small_database, broker, shop):
    database, disk = small_database
    async with tenant_on(name, database, broker, shop) as tenant:
        await tenant.start()
        await tenant.ready()
        # After a crash or a change of the catalogue, the next login must write this cache anew.
        for cache in disk.path.glob("*/*/pg_internal.init"):
            cache.unlink()
        filler = disk.fill()
        await tenant.order(0, 1)
        for pid in tenant.connections():
            database.execute(f"SELECT pg_terminate_backend({pid})")
        log = database.server.directory / "server.log"
        await tenant.until(lambda: log.read_text().count("could not write init file") > 30)
        filler.write_bytes(b"")
        await tenant.billed(0, 1)

        filler = disk.fill()  # now logins work, and writes fail
        tenant.statement = "CREATE TEMP TABLE t ON COMMIT DROP AS SELECT generate_series(1, 9)"
        await tenant.order(2)
        await tenant.until(lambda: log.read_text().count("could not extend file") > 14)
        filler.write_bytes(b"")
        await tenant.billed(0, 1, 2)


def test_a_sync_of_sqlites_log_that_finds_no_space_is_waited_out(file, monkeypatch):
    def sync(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    store = DurableStore(file, name="inbox", schema=["CREATE TABLE t (n)"], failure=InboxError)
    monkeypatch.setattr(system, "sync_data", sync)
    with closing(store), pytest.raises(InboxError) as raised:
        store.sync_log()
    assert is_temporary(raised.value)


@pytest.mark.parametrize("moment", ["at the start", "later"])
@pytest.mark.parametrize(
    "kind",
    [
        errors.ResourceLimit,
        errors.Unavailable,
        errors.NoSpace,
        errors.InternalError,
        errors.Refused,
        errors.AccessRefused,
    ],
)
async def test_the_brokers_refusal_has_the_same_rule(
    kind, moment, database, broker, shop, monkeypatch
):
    refused = []
    admit = ConnectionAcceptor._start_of

    def refuse(self, connection, client):
        if client != "billing":
            return admit(self, connection, client)
        refused.append(kind)
        raise kind("not now")

    async with tenant_on("url", database, broker, shop) as tenant:
        await tenant.start()
        if moment == "later":
            await tenant.ready()
        monkeypatch.setattr(ConnectionAcceptor, "_start_of", refuse)
        await asyncio.to_thread(broker.drop_connections)
        if kind is errors.AccessRefused:
            with pytest.raises(kind):
                await tenant.until(lambda: False)
            return
        await tenant.until(lambda: len(refused) >= 3)
        monkeypatch.setattr(ConnectionAcceptor, "_start_of", admit)
        await tenant.order(1)
        await tenant.billed(1)
        await tenant.ready()
