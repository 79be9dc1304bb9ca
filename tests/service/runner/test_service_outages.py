"""One rule decides whether a service waits or exits: for each error, connection and moment."""

from __future__ import annotations

import asyncio
import errno
import itertools
from contextlib import closing, nullcontext
from functools import partial
from ssl import AlertDescription
from urllib.parse import urlsplit

import pytest

from ciphermq import Service, connect, errors
from ciphermq._common import limits, system
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.inbox.sqlite_store import DurableStore
from ciphermq.client.outbox.postgres.postgres_tables import TABLES
from ciphermq.client.outbox.relay import relay
from ciphermq.client.receiving.calls import handling
from ciphermq.database import login
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import query
from ciphermq.errors import InboxError, StoreError
from ciphermq.protocol.cmq2.frames import FrameType
from ciphermq.server.engine.embedded.engine import EmbeddedEngine
from ciphermq.server.sessions.session import Session
from ciphermq.service.outages import is_temporary
from ciphermq.transport.acceptor import ConnectionAcceptor
from service.helpers.tenancy import ALERT, SILENCE, ProviderProxy, refusal, tenant_on
from support.machine.lossy_proxy import LossyProxy
from support.machine.mounts import volume
from support.queues.services import count_of, place
from support.sql.databases import Database, url_of
from support.sql.postgres import Postgres, required_binaries
from support.waiting import until

pytestmark = pytest.mark.extended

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

NOT_TLS = b"HTTP/1.1 503 Service Unavailable\r\n\r\n"
REVOKED = ALERT + bytes([44])
HANDSHAKES = {
    "silent": None,
    "closed": b"",
    "internal error": ALERT + bytes([80]),
    "damaged record": ALERT + bytes([20]),
}

POOLS = ("url", "url async", "django", "engine psycopg2", "pool psycopg", "pool asyncpg async")
PARTS = [
    *itertools.product(POOLS, ["calls"]),
    *itertools.product(["url"], ["relay", "inbox", "all"]),
]
BEFORE = "before a failed call"
AFTER = "after a failed call"
FAILED = 'failed_attempts_total{queue="billing"}'


def matrix(kinds, places):
    """Each kind of error in each place. `make test-all` has one kind for each place, in turn."""
    return [
        pytest.param(kind, *where, marks=[pytest.mark.soak] * (kind != chosen))
        for where, chosen in zip(places, itertools.cycle(kinds))
        for kind in kinds
    ]


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(Backoff.__init__, "__defaults__", (0.1, 0.3, None))
    monkeypatch.setattr(relay, "OUTBOX_STANDBY", 0.1)
    monkeypatch.setattr(relay, "OUTBOX_HOLD", 0.1)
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
    """Make a part of a running service log in, and get `answer`."""
    await tenant.ready()
    if not tenant.orders:
        await tenant.order(1 if moment == BEFORE else 0)
    await tenant.all_billed()
    assert (0 in tenant.calls) == (moment == AFTER)
    sessions = sessions_of(tenant, part)
    tenant.proxy.refused = 0
    tenant.proxy.answer = answer
    tenant.database.rows("SELECT pg_terminate_backend(pid) FROM unnest(%s::int[]) pid", sessions)
    await tenant.order(0 if moment == BEFORE else 2)


def is_temporary_for_each_driver(answer, options=""):
    with closing(ProviderProxy(0)) as proxy:
        proxy.answer = answer
        own = login.DatabaseLogin(url_of("a", proxy.port) + options)
        with pytest.raises(StoreError) as of_psycopg:
            own.psycopg(TABLES)
        with pytest.raises(StoreError) as of_asyncpg, closing(OwnConnection(own, TABLES)) as new:
            new.first_schema()
    return {of_psycopg.value.temporary, of_asyncpg.value.temporary}


@pytest.mark.parametrize("kind", ANSWERS)
def test_both_drivers_agree_whether_a_refusal_is_temporary(kind, monkeypatch):
    if kind != "silent":  # a timeout would hide the answer
        monkeypatch.setattr(login, "DATABASE_CONNECT", 100.0)
        monkeypatch.setenv("PGCONNECT_TIMEOUT", "100")
    assert is_temporary_for_each_driver(ANSWERS[kind]) == {kind in TEMPORARY}


@pytest.mark.parametrize("alert", [*map(AlertDescription, (20, 42, 43, 44, 45, 46, 48, 80))])
def test_only_the_databases_alerts_on_a_certificate_are_permanent(alert, monkeypatch):
    monkeypatch.setattr(login, "DATABASE_CONNECT", 100.0)
    monkeypatch.setenv("PGCONNECT_TIMEOUT", "100")
    found = is_temporary_for_each_driver(ALERT + bytes([alert]), "?sslmode=require")
    assert found == {"CERTIFICATE" not in alert.name and "UNKNOWN_CA" not in alert.name}


@pytest.mark.long
@pytest.mark.parametrize(("kind", "name", "part"), matrix(TEMPORARY, PARTS))
async def test_a_temporary_refusal_is_waited_out(kind, name, part, database, broker, shop):
    """One service passes through all moments, since its start costs more than an outage."""

    async def end_outage():
        await tenant.until(lambda: tenant.proxy.refused >= (1 if kind == "silent" else 4))
        tenant.proxy.answer = None
        await tenant.all_billed()
        await tenant.ready()

    async with tenant_on(name, database, broker, shop) as tenant:
        tenant.proxy.answer = ANSWERS[kind]
        await tenant.start()
        await tenant.order(1)
        await end_outage()
        for moment in (BEFORE, AFTER):
            await interrupt(tenant, ANSWERS[kind], part, moment)
            if part == "inbox" and moment == AFTER:  # only a failed call needs that connection
                tenant.failing.add(3)
                await tenant.order(3)
            await end_outage()
        assert count_of(tenant.service, FAILED) <= len(tenant.failing)


@pytest.mark.parametrize(("kind", "name"), matrix(PERMANENT, zip(POOLS)))
async def test_a_permanent_refusal_ends_the_start(kind, name, database, broker):
    async with tenant_on(name, database, broker, None) as tenant:
        tenant.proxy.answer = ANSWERS[kind]
        await tenant.start()
        with pytest.raises((InboxError, StoreError), match=r"\Wa\W"):
            await tenant.until(lambda: False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "name", "part", "moment"),
    matrix(PERMANENT, [(*each, moment) for each in PARTS for moment in (BEFORE, AFTER)]),
)
async def test_a_permanent_refusal_ends_the_service(
    kind, name, part, moment, database, broker, shop
):
    async with tenant_on(name, database, broker, shop) as tenant:
        await tenant.start()
        await interrupt(tenant, ANSWERS[kind], part, moment)
        if part == "inbox":
            tenant.failing.add(3)
            await tenant.order(3)
        with pytest.raises((InboxError, StoreError), match=r"\Wa\W"):
            await tenant.until(lambda: False)


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
async def test_a_pause_for_the_database_stays_short(database, broker, shop, monkeypatch):
    monkeypatch.setattr(handling, "REQUEUE_PAUSE_INITIAL", 3600.0)
    monkeypatch.setattr(handling, "REQUEUE_PAUSE_MAX", 3600.0)
    monkeypatch.setattr(limits, "RECONNECT_BACKOFF_MAX", 0.1)
    async with tenant_on("url", database, broker, shop) as tenant:
        await tenant.start()
        await interrupt(tenant, ANSWERS["starting"], "calls", AFTER)
        await tenant.until(tenant.service.why_not_ready)
        tenant.proxy.answer = None
        await tenant.all_billed()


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
        # A login that comes before the disk is full succeeds in that.
        filler = disk.fill()
        while caches := list(disk.path.glob("*/*/pg_internal.init*")):
            for cache in caches:
                cache.unlink(missing_ok=True)
            disk.fill()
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


@pytest.fixture
def broker_refusals(monkeypatch):
    """The kinds of error with which the broker answers billing's next logins."""
    kinds = []
    admit = ConnectionAcceptor._start_of

    def refuse(self, connection, client):
        if client == "billing" and kinds:
            raise kinds.pop()("not now")
        return admit(self, connection, client)

    monkeypatch.setattr(ConnectionAcceptor, "_start_of", refuse)
    return kinds


@pytest.mark.long
async def test_the_brokers_temporary_refusals_are_waited_out(
    database, broker, shop, broker_refusals
):
    kinds = (
        errors.ResourceLimit,
        errors.Unavailable,
        errors.NoSpace,
        errors.InternalError,
        errors.Refused,
    )
    refusals = [kind for kind in kinds for _ in range(3)]
    async with tenant_on("url", database, broker, shop) as tenant:
        broker_refusals.extend(refusals)
        await tenant.start()
        await tenant.ready()
        broker_refusals.extend(refusals)
        await asyncio.to_thread(broker.drop_connections)
        await tenant.until(lambda: not broker_refusals)
        await tenant.order(1)
        await tenant.billed(1)
        await tenant.ready()


@pytest.mark.parametrize("moment", ["at the start", "later"])
async def test_the_brokers_permanent_refusal_ends_the_service(
    moment, database, broker, broker_refusals
):
    async with tenant_on("url", database, broker, None) as tenant:
        await tenant.start()
        if moment == "later":
            await tenant.ready()
        broker_refusals.extend([errors.AccessRefused] * 1000)
        await asyncio.to_thread(broker.drop_connections)
        with pytest.raises(errors.AccessRefused):
            await tenant.until(lambda: False)


@pytest.fixture
async def broker_proxy(broker, monkeypatch):
    """What stands between billing and the broker."""
    monkeypatch.setattr("ciphermq.service.service.connect", partial(connect, connect_timeout=0.5))
    async with LossyProxy(urlsplit(broker.url).port) as proxy:
        monkeypatch.setenv("CIPHERMQ_URL", proxy.url)
        yield proxy


@pytest.mark.parametrize("moment", ["at the start", "later"])
@pytest.mark.parametrize("kind", HANDSHAKES)
async def test_a_handshake_that_fails_without_a_refusal_is_waited_out(
    kind, moment, database, broker, broker_proxy
):
    async with tenant_on("url", database, broker, None) as tenant:
        await tenant.start()
        if moment == "later":
            await tenant.ready()
        broker_proxy.interruptions += [HANDSHAKES[kind]] * 4
        broker_proxy.cut()
        await tenant.until(lambda: not broker_proxy.interruptions)
        await tenant.ready()


@pytest.mark.parametrize("lasts", [False, True])
async def test_a_refused_handshake_ends_the_start_only_if_it_is_repeated(
    lasts, database, broker, broker_proxy
):
    async with tenant_on("url", database, broker, None) as tenant:
        broker_proxy.interruptions += [NOT_TLS] * (1000 if lasts else 1)
        await tenant.start()
        with pytest.raises(errors.TlsFailed) if lasts else nullcontext():
            await tenant.ready()
        assert broker_proxy.connections > 1


@pytest.mark.parametrize("answers", [*itertools.product([b"", NOT_TLS, REVOKED], repeat=2)])
async def test_a_refused_handshake_is_temporary_while_another_server_may_accept(
    answers, broker, broker_proxy
):
    broker_proxy.interruptions += answers
    url = f"{broker_proxy.url},localhost:{broker_proxy.port}"
    with pytest.raises(errors.TlsFailed) as raised:
        await connect(url, identity=broker.identity("billing"))
    assert is_temporary(raised.value) == (b"" in answers and REVOKED not in answers)


def test_an_internal_error_of_each_request_is_waited_out(file, broker, monkeypatch):
    broker.identity("shop")  # this registers a key, and must not fail
    failed = set()
    start_session = Session.__init__

    def failing_once(function, name):
        def call(*arguments, **options):
            if name not in failed:
                failed.add(name)
                raise RuntimeError("a bug of the broker")
            return function(*arguments, **options)

        return call

    def start_faulty_session(self, context, connection, client):
        start_session(self, context, connection, client)
        for kind, handler in self._request_handlers.items():
            self._request_handlers[kind] = failing_once(handler, (client, kind))

    monkeypatch.setattr(Session, "__init__", start_faulty_session)
    for name in ("publish", "ack", "nack"):
        monkeypatch.setattr(EmbeddedEngine, name, failing_once(getattr(EmbeddedEngine, name), name))
    shop = Service("shop", database="unused.db")
    billing = Service("billing", database="unused.db")
    calls = []

    @billing.handler(senders="shop")
    def bill(payload: bytes, db):
        calls.append(payload)
        assert len(calls) > 1

    broker.run(shop, database=file.with_name("shop.db"))
    broker.run(billing, database=file)
    (sent,) = place(shop, 1)
    until(lambda: shop.state(sent).status == "done" and "ack" in failed)
    until(lambda: not (shop.why_not_ready() or billing.why_not_ready()))
    assert len(calls) == 2
    assert failed >= {"publish", "nack", ("billing", FrameType.CONSUME)}
