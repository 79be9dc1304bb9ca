"""A service's connections to PostgreSQL behave as the application's do."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack, suppress

import asyncpg
import psycopg
import psycopg_pool
import pytest
import sqlalchemy
import wrapt

from ciphermq import PostgresInbox, PostgresOutbox, Service
from ciphermq.database.guard import ends_transaction
from ciphermq.database.login import PASSWORD_COMMAND
from ciphermq.errors import StoreError, UsageError
from ciphermq.protocol import ids
from service.helpers.handler_stacks import Stack
from support.queues.services import Order, bill, billing_service, invoices, place, time_out
from support.sql.databases import url_of
from support.sql.postgres import PASSWORD, USER, pgbouncer
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

OWN_POOLS = ("url", "url async", "url pgbouncer", "url pgbouncer async")


async def fetch(stack, db, query):
    return tuple(await db.fetchrow(query) if stack.is_async else db.execute(query).fetchone())


@pytest.mark.long
@pytest.mark.parametrize("name", OWN_POOLS)
async def test_nothing_of_a_call_reaches_the_next(name, database, broker, shop):
    stack, seen = Stack(name), []
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    state = (
        "SELECT current_setting('search_path'), current_user::text, to_regclass('pg_temp.t')::text,"
        " (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),"
        " pg_backend_pid()"
    )

    async def change(payload, db, message):
        seen.append(await fetch(stack, db, state))
        await stack.execute(db, "CREATE TEMP TABLE t (); SET search_path = other, public")
        await stack.execute(db, "SELECT pg_advisory_lock(pg_backend_pid()); SET ROLE pg_monitor")
        if not stack.is_async:
            db.row_factory = psycopg.rows.dict_row
        assert len(seen) != 2

    service.handler(senders="shop", concurrency=1)(stack.handler(change))
    async with AsyncExitStack() as exits:
        url = await stack.database(database, exits)
        await exits.enter_async_context(service.lifespan(database=url))
        await asyncio.to_thread(place, shop, *range(8))
        await asyncio.to_thread(broker.wait_until_idle, service, allow_errors=True)
    assert [each[:-1] for each in seen] == [('"$user", public', USER, None, 0)] * 9
    assert len({each[-1] for each in seen}) <= (3 if "pgbouncer" in name else 1)


@pytest.mark.parametrize("name", ["url", "url async"])
async def test_a_reset_keeps_what_the_pooler_has_set(name, database):
    stack, show = Stack(name), "SELECT current_setting('search_path'), current_user::text"
    made = "connect_query='SET search_path = billing; SET ROLE pg_monitor'"
    entry = f"own = host=127.0.0.1 port={database.server.port} dbname={database.name} {made}"
    with pgbouncer(database.server, "transaction", "[databases]", entry) as port:
        service = Service("billing", database=url_of("own", port))
        for _ in range(3):
            async with stack.inside(service.transaction()) as db:
                assert await fetch(stack, db, show) == ("billing", "pg_monitor")
                await stack.execute(db, "SET search_path = other")


async def test_a_first_send_makes_no_tables_that_its_connection_cannot_see(database, broker):
    async with AsyncExitStack() as exits:
        hook = "SET search_path = information_schema"
        pool = await hooked_pool("pool psycopg", database.url, hook, exits)
        service = Service("billing", database=pool, identity=broker.identity("billing"))
        with pytest.raises(StoreError, match="start the service once"):
            place(service, 1)
    assert database.rows("SELECT FROM pg_tables WHERE tablename ~ '^ciphermq'") == []


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_plain_block_that_calls_an_async_helper_fails(where):
    async def save(db):
        pass

    with pytest.raises(UsageError, match="save"), Service("a", database=where).transaction() as db:
        save(db)


@pytest.mark.parametrize("name", ["url", "url async"])
async def test_a_pool_asks_the_key_service_once(name, database, tmp_path, monkeypatch):
    (tmp_path / "password").write_text(PASSWORD)
    command = f"sh -c 'echo >> {tmp_path}/calls; cat {tmp_path}/password'"
    monkeypatch.setenv(PASSWORD_COMMAND, command)
    url = f"postgresql://{USER}@127.0.0.1:{database.server.port}/{database.name}"
    stack, service = Stack(name), Service("billing", database=url)
    for _ in range(3):  # it doesn't run, so each has a new connection
        async with stack.inside(service.transaction()) as db:
            await stack.execute(db, "SELECT 1")
    assert (tmp_path / "calls").read_text() == "\n"


async def hooked_pool(kind, url, sql, exits):
    """A pool whose hook runs `sql` on each connection."""

    def configure(db):
        db.execute(sql)
        db.commit()

    if kind == "pool psycopg":
        return exits.enter_context(
            psycopg_pool.ConnectionPool(url, configure=configure, open=False)
        )
    if kind == "pool asyncpg async":
        pool = asyncpg.create_pool(url, min_size=0, setup=lambda db: db.execute(sql))
        return await exits.enter_async_context(pool)
    engine = sqlalchemy.create_engine(url.replace(":", "+psycopg:", 1))
    sqlalchemy.event.listen(engine, "begin", lambda db: db.connection.cursor().execute(sql))
    exits.callback(engine.dispose)
    return engine


@pytest.mark.long
@pytest.mark.parametrize("kind", ["pool psycopg", "pool asyncpg async", "engine psycopg"])
@pytest.mark.parametrize("sends_first", [False, True])
async def test_own_connections_have_the_schema_and_role_of_a_hook(
    kind, sends_first, database, broker
):
    role, stack, got = f"role_{secrets.token_hex(6)}", Stack(kind), []
    database.execute(f"CREATE ROLE {role}; CREATE SCHEMA app AUTHORIZATION {role}")
    hook = f"SET search_path = app; SET ROLE {role}"

    async def note(payload, db, message):
        got.append(payload)

    async def send():
        async with stack.inside(service.transaction()) as db:
            await stack.send(service, db, "hello", to="billing")

    async with AsyncExitStack() as exits:
        exits.callback(database.execute, "DROP SCHEMA app CASCADE")
        pool = await hooked_pool(kind, database.url, hook, exits)
        service = Service("billing", database=pool, identity=broker.identity("billing"))
        service.handler(senders="billing")(stack.handler(note))
        if sends_first:  # as a web server does that doesn't run the service
            tables = (each.schema_sql() for each in (PostgresInbox, PostgresOutbox, Service))
            database.execute(f"{hook}; {''.join(tables)} RESET ROLE")
            await send()
        await exits.enter_async_context(service.lifespan())
        if not sends_first:
            await send()
        await asyncio.to_thread(broker.wait_until_idle, service)
        places = (
            "SELECT DISTINCT schemaname, tableowner FROM pg_tables WHERE tablename ~ '^cipherm'"
        )
        assert (got, database.rows(places)) == (["hello"], [("app", role)])


async def test_a_pool_that_connects_elsewhere_than_its_address_is_refused(database, broker):
    def connect(*_, **options):
        return asyncpg.connect(database.url, **options, database="postgres")

    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    async with asyncpg.create_pool(database.url, min_size=0, connect=connect) as pool:
        with pytest.raises(UsageError, match="another database"):
            async with service.lifespan(database=pool):
                pass


@pytest.mark.long
def test_a_monitoring_agents_proxy_is_accepted_and_guarded(database, broker, shop, monkeypatch):
    connect = psycopg.connect
    monkeypatch.setattr(psycopg, "connect", lambda *a, **k: wrapt.ObjectProxy(connect(*a, **k)))
    service = billing_service()

    @service.handler(senders="shop")
    def handle(order: Order, db):
        assert type(db) is not psycopg.Connection
        if order.id == 2:
            with suppress(UsageError):
                db.execute("ROLLBACK")
        bill(order, db)
        service.send(db, "invoice", to="shop", receipts=False)

    broker.run(service, database=database.url)
    sent = place(shop, 1, 2)
    broker.wait_until_idle(allow_errors=True)
    assert ([shop.state(each).status for each in sent], invoices(service)) == (
        ["done", "rejected"],
        [1],
    )


@pytest.mark.long
def test_the_database_itself_refuses_a_commit_that_passes_the_driver(database, broker, shop):
    service, answers = billing_service(), []

    @service.handler(senders="shop")
    def handle(order: Order, db):
        bill(order, db)
        answers.append(db.pgconn.exec_(b"COMMIT").error_message)

    broker.run(service, database=database.url)
    (sent,) = place(shop, 1)
    broker.wait_until_idle(allow_errors=True)
    assert b"CipherMQ refuses this COMMIT" in answers[0]
    assert (shop.state(sent).status, invoices(service)) == ("rejected", [])


@pytest.mark.parametrize(
    ("sql", "ends"),
    [
        ("-- why\n Commit", True),
        ("SELECT 'a''b'; rollback work", True),
        (r"SELECT '\'; ROLLBACK; --'", True),
        ("SELECT $a$ ; $a$, a$b$; END; SELECT $b$", True),
        ("PREPARE TRANSACTION 'x'", True),
        ("ROLLBACK /* a */ TO SAVEPOINT a; rollback transaction to b", False),
        (r"SELECT E'\'; ROLLBACK; --'", False),
        ("DO $$ BEGIN PERFORM 1; END $$", False),
        ('SELECT 1 AS "; commit"; CLOSE mine; PREPARE q AS SELECT 1', False),
        ("CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END", False),
    ],
)
def test_only_a_statement_that_ends_the_transaction_is_refused(sql, ends):
    assert ends_transaction(sql) is ends


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("name", ["url async", "pool psycopg async", "session asyncpg async"])
async def test_a_statement_that_is_not_awaited_fails_the_call(name, database, broker, shop, caplog):
    stack = Stack(name)
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))

    @service.handler(senders="shop")
    async def forgetful(order: Order, db):
        asyncio.sleep(0)  # not the database's work
        if order.id == 2:
            db.execute(sqlalchemy.text("SELECT 1") if stack.is_alchemy else "SELECT 1")

    async with AsyncExitStack() as exits:
        await exits.enter_async_context(
            service.lifespan(database=await stack.database(database, exits))
        )
        sent = await asyncio.to_thread(place, shop, 1, 2)
        await asyncio.to_thread(broker.wait_until_idle, service, allow_errors=True)
    assert [shop.state(each).status for each in sent] == ["done", "rejected"]
    assert ".execute` was not awaited" in caplog.text


@pytest.mark.long
async def test_an_async_handler_cannot_join_with_a_blocking_transaction(database, broker, shop):
    service = Service("billing", database=database.url, identity=broker.identity("billing"))

    @service.handler(senders="shop")
    async def handle(order: Order, db):
        with pytest.raises(UsageError, match="async with"), service.transaction():
            pass

    async with service.lifespan():
        (sent,) = await asyncio.to_thread(place, shop, 1)
        await asyncio.to_thread(broker.wait_until_idle, service)
    assert shop.state(sent).status == "done"


def test_a_send_without_its_db_first_says_how_to_write_it(where):
    service = Service("billing", database=where)
    with service.transaction() as db:
        for arguments in ([Order(1)], [Order(1), db]):
            with pytest.raises(UsageError, match=r"send\(db, payload"):
                service.send(*arguments, to="shop")


@pytest.mark.long
@pytest.mark.parametrize("name", ["sqlite", "url", "session psycopg2", "django"])
async def test_a_timeout_cancels_the_handlers_statement(name, database, file, broker, shop, caplog):
    stack, calls = Stack(name), []
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    counting = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x FROM n) SELECT count(*) FROM n"

    async def slow_at_first(payload, db, message):
        calls.append(payload)
        if len(calls) == 1:
            await stack.execute(db, counting if name == "sqlite" else "SELECT pg_sleep(600)")

    service.handler(senders="shop", timeout=2)(stack.handler(slow_at_first))
    async with AsyncExitStack() as exits:
        place_of = await stack.database(file if name == "sqlite" else database, exits)
        await exits.enter_async_context(service.lifespan(database=place_of))
        (sent,) = await asyncio.to_thread(place, shop, 1)
        await asyncio.to_thread(broker.wait_until_idle, service, allow_errors=True)
    assert shop.state(sent).status == "done"
    assert "slow_at_first (test_service_connections.py" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("name", ["pool psycopg async", "session asyncpg async"])
async def test_tasks_that_outlive_a_failed_call_get_no_other_messages_connection(
    name, database, broker, shop
):
    stack, connections = Stack(name), []
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))

    async def handle(payload, db, message):
        connections.append(await stack.raw(db))
        assert len(connections) > 1

    service.handler(senders="shop")(stack.handler(handle))
    async with AsyncExitStack() as exits:
        pool = await stack.database(database, exits)
        await exits.enter_async_context(service.lifespan(database=pool))
        await asyncio.to_thread(place, shop, 1)
        await asyncio.to_thread(broker.wait_until_idle, service, allow_errors=True)
        closed = [it.is_closed() if "asyncpg" in name else it.closed for it in connections]
        assert closed == [True, False]


def test_a_timeout_on_sqlite_spares_the_services_own_statements(file, broker, shop):
    service, cursors = billing_service(), []

    @service.handler(senders="shop", timeout=TIMEOUT)
    def handle(order: Order, db, message):
        if not cursors:
            cursors.append(db.execute("SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3"))
            cursors[0].fetchone()
            time_out(service)
            until(lambda: message.settled)
        bill(order, db)

    broker.run(service, database=file)
    place(shop, 1)
    broker.wait_until_idle(allow_errors=True)
    assert invoices(service) == [1]


def test_psycopg2_gets_the_guards_cursor_with_its_first_query(database):
    database.execute("CREATE TABLE t (x int)")
    engine = sqlalchemy.create_engine(database.url.replace(":", "+psycopg2:", 1))
    service = Service("billing", database=engine)
    with service.transaction() as db:
        db.exec_driver_sql("-- why\nSET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        db.exec_driver_sql("LOCK t IN ACCESS SHARE MODE")
        database.execute("INSERT INTO t VALUES (1)")
        assert db.exec_driver_sql("SELECT x FROM t").all() == [(1,)]
    with pytest.raises(UsageError), service.transaction() as db:
        db.exec_driver_sql("SELECT 1")
        db.connection.rollback()
        db.exec_driver_sql("INSERT INTO t VALUES (2)")
        db.connection.commit()
    engine.dispose()
    assert database.rows("SELECT x FROM t") == [(1,)]


async def test_state_does_not_wait_for_its_own_event_loop_during_the_start(database, broker):
    asked, may_connect = asyncio.Event(), asyncio.Event()

    async def slowly(_connection):
        asked.set()
        await may_connect.wait()

    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    async with asyncpg.create_pool(database.url, min_size=0, setup=slowly) as pool:
        running = asyncio.create_task(service.run(database=pool))
        await asked.wait()
        assert service.state(ids.message_id(ids.new_batch_id(1), 0)).status == "unknown"
        may_connect.set()
        await asyncio.to_thread(until, lambda: service.why_not_ready() is None)
        service.stop()
        await running
