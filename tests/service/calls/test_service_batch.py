"""Handlers with `batch`, whose waiting messages share a transaction."""

from __future__ import annotations

import asyncio
import random
import sqlite3
import threading
import time
from collections import Counter
from contextlib import AsyncExitStack, closing, suppress
from contextvars import ContextVar

import pytest
import sqlalchemy
from psycopg2.extras import RealDictCursor

from ciphermq import Message, Requeue, Service
from ciphermq.client.receiving.calls import shared_transactions
from ciphermq.errors import UsageError
from ciphermq.service.calls import worker
from ciphermq.service.orm import uncommitted_sends
from service.helpers.handler_stacks import STACKS, Stack
from service.helpers.service_processes import started
from support.queues.services import Order, bill, billing_service, dead_letters, invoices, place
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

MAIN = ("sqlite", "url", "url async")
SHARING = [each for each in STACKS if "psycopg2" not in each]
KEYS = pytest.mark.parametrize("key", [None, lambda it: int(it) % 2], ids=["unkeyed", "keyed"])


def on(*stacks):
    return pytest.mark.parametrize("rig", stacks, indirect=True)


class Rig:
    """Billing, whose handler stores each number before it calls the test's function."""

    def __init__(self, stack, where, broker, shop):
        self.stack, self.where, self.broker, self.shop = stack, where, broker, shop
        self.is_sqlite = stack.is_sqlite
        self.service = Service("billing", database="unused.db", identity=broker.identity("billing"))
        self.calls = []
        place = (
            "integer PRIMARY KEY" if self.is_sqlite else "serial, tx int8 DEFAULT txid_current()"
        )
        self.execute(f"CREATE TABLE effects (place {place}, n int, seen text)")

    def execute(self, script):
        self.rows(script) if self.is_sqlite else self.where.execute(script)

    def rows(self, query):
        if not self.is_sqlite:
            return [row[0] for row in self.where.rows(query)]
        with closing(sqlite3.connect(self.where, timeout=TIMEOUT)) as db:
            return [row[0] for row in db.execute(query)]

    @property
    def effects(self):
        return self.rows("SELECT n FROM effects ORDER BY place")

    @property
    def transactions(self):
        return self.rows("SELECT count(*) FROM effects GROUP BY tx ORDER BY tx")

    async def pause(self):
        await asyncio.sleep(0.01) if self.stack.is_async else time.sleep(0.01)

    async def run(self, count, act, *, seen="NULL", prepare=lambda database: None, **options):
        """Send `count` numbers together, and return those that are not done in the end."""

        @self.service.handler(senders="shop", **{"batch": 8, "concurrency": 1} | options)
        @self.stack.handler
        async def handle(payload, db, message):
            self.calls.append(n := int(payload))
            await self.stack.execute(db, f"INSERT INTO effects (n, seen) VALUES ({n}, {seen})")
            await act(n, db, message)

        def send_and_wait():
            with self.shop.transaction() as db:
                ids = [self.shop.send(db, str(n), to="billing") for n in range(count)]
            self.broker.wait_until_idle(self.service, allow_errors=True, timeout=TIMEOUT)
            return [n for n, each in enumerate(ids) if self.shop.state(each).status != "done"]

        async with AsyncExitStack() as exits:
            prepare(database := await self.stack.database(self.where, exits))
            await exits.enter_async_context(self.service.lifespan(database=database))
            return await asyncio.to_thread(send_and_wait)


@pytest.fixture(autouse=True)
def _no_time_limits(monkeypatch):
    monkeypatch.setattr(shared_transactions, "SHARED_TRANSACTION_TIME", 1000)
    monkeypatch.setattr(worker, "_HUNG_CHECKS", 1000)


@pytest.fixture
def rig(request, file):
    where = file if "sqlite" in request.param else request.getfixturevalue("database")
    return Rig(Stack(request.param), where, *map(request.getfixturevalue, ("broker", "shop")))


@pytest.mark.long
@on(*SHARING)
async def test_waiting_messages_commit_together_with_their_sends(rig):
    variable, visible = ContextVar("of_one_call", default=None), []

    async def act(n, db, message):
        assert variable.get() is None
        variable.set(n)
        async with rig.stack.inside(rig.service.transaction()) as joined:
            await rig.stack.send(rig.service, joined, "invoice", to="shop", receipts=False)
        visible.append(len(rig.effects))

    assert await rig.run(11, act) == []
    assert rig.calls == rig.effects == list(range(11))
    assert visible == [0] * 8 + [8] * 3


@on(*MAIN)
@KEYS
async def test_only_the_message_at_fault_uses_attempts(rig, key):
    async def act(n, db, message):
        if n == 1:
            raise ValueError("poison")
        if n == 4:
            message.nack()
        elif n == 7:
            message.reject("no")
        elif n == 10 and rig.calls.count(n) < 3:
            message.release()
        elif n == 13 and rig.calls.count(n) < 3:
            raise Requeue("an outage")
        else:
            message.ack()

    rig.broker.connect_sync("billing").update_queue("billing", max_tries=1)
    assert await rig.run(15, act, key=key, batch=3) == [1, 4, 7]
    assert sorted(rig.effects) == [n for n in range(15) if n not in (1, 4, 7)]
    assert rig.calls[:5] == [0, 1, 0, 1, 2]


@pytest.mark.long
@on(*MAIN)
async def test_each_key_keeps_its_order_through_failures_and_early_ends(rig):
    choices = random.Random(1)
    failures = {n: choices.choice([0] * 12 + [1, 2]) for n in range(120)}
    keys = [choices.randrange(7) for _ in failures]

    async def act(n, db, message):
        if rig.calls.count(n) <= failures[n]:
            raise ValueError("not yet")
        if n % 11 == 0:
            await rig.stack.execute(db, "SAVEPOINT left_open")

    slots = 1 if rig.is_sqlite else 3
    assert await rig.run(120, act, key=lambda it: keys[int(it)], concurrency=slots, batch=5) == []
    assert sorted(rig.effects, key=keys.__getitem__) == sorted(failures, key=keys.__getitem__)


@on(*MAIN, "django", "session psycopg", "engine asyncpg async")
async def test_a_transaction_that_has_run_for_long_commits_what_it_has(rig, monkeypatch):
    monkeypatch.setattr(shared_transactions, "SHARED_TRANSACTION_TIME", 0.005)
    visible = []

    async def act(n, db, message):
        await rig.pause()
        visible.append(len(rig.effects))

    assert await rig.run(4, act) == []
    assert rig.calls == rig.effects == visible == [0, 1, 2, 3]


@on(*MAIN)
@KEYS
async def test_a_hung_call_costs_the_others_nothing(rig, key):
    others, passed = {0, 2} if key else {0, 2, 3}, []

    async def act(n, db, message):
        for _ in range(3000 if n == 1 and rig.calls.count(1) == 1 else 0):
            if message.settled if rig.is_sqlite else others <= set(rig.effects):
                passed.append(n)
                break
            with suppress(asyncio.CancelledError):
                await rig.pause()

    assert await rig.run(4, act, key=key, timeout=3, concurrency=1 if rig.is_sqlite else 2) == []
    assert sorted(rig.effects, key=key) == ([0, 2, 1, 3] if key else [0, 1, 2, 3])
    assert passed == [1]
    assert rig.calls.count(0) >= 2


@pytest.mark.long
@on("url", "url async", "session psycopg")
async def test_a_failed_commit_is_blamed_on_its_message(rig):
    rig.execute("CREATE TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")

    async def act(n, db, message):
        await rig.stack.execute(db, f"INSERT INTO once VALUES ({0 if n == 2 else n})")

    assert await rig.run(5, act) == [2]
    assert rig.effects == [0, 1, 3, 4]


SETTERS = """
    CREATE FUNCTION deep(text) RETURNS text LANGUAGE sql RETURN set_config('app.a', $1, true);
    CREATE FUNCTION enter(t text) RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM deep(t); END'
"""
SEEN = (
    "concat(current_user, current_setting('work_mem'), current_setting('search_path'),"
    " current_setting('app.a', true), current_setting('app.b', true), to_regclass('scratch'))"
)


@pytest.mark.long
@on(*(each for each in SHARING if "sqlite" not in each))
async def test_one_calls_settings_dont_reach_the_next(rig):
    rig.execute(SETTERS)
    statements = [
        "SET LOCAL ROLE pg_monitor",
        "SET LOCAL search_path = ''",
        "SELECT enter('x')",
        "/* more */ set local work_mem to '9MB'",
        "SELECT set_config('app.' || 'b', 'x', true)",
        "CREATE TEMPORARY TABLE scratch () ON COMMIT DROP",
    ]
    statements += statements[:4] * 5

    async def act(n, db, message):
        await rig.stack.execute(db, statements[n])

    assert await rig.run(len(statements), act, seen=SEEN) == []
    assert rig.calls == rig.effects == list(range(len(statements)))
    assert len(rig.rows("SELECT DISTINCT seen FROM effects")) == 1
    assert max(rig.transactions) == 8


@pytest.mark.long
@on("engine psycopg")
async def test_a_triggers_setting_is_restored_to_that_of_the_pools_hook(rig):
    rig.execute("""
        CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN SET LOCAL app.a = 'trigger'; RETURN NULL; END $$;
        CREATE TRIGGER mark AFTER INSERT ON effects EXECUTE FUNCTION mark()
    """)

    def prepare(engine):
        @sqlalchemy.event.listens_for(engine, "connect")
        def connected(connection, _):
            connection.execute("SET app.a = 'hook'")
            connection.commit()

    async def act(n, db, message):
        assert "tenant" not in db.get_execution_options()
        db.execution_options(tenant=n)

    assert await rig.run(8, act, seen="current_setting('app.a')", prepare=prepare) == []
    assert rig.rows("SELECT DISTINCT seen FROM effects") == ["hook"]
    assert max(rig.transactions) > 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("rig", "cause"),
    [
        ("session psycopg", "func.set_config"),
        ("session psycopg", None),
        ("url async", "savepoint"),
        ("sqlite", "savepoint"),
        ("django", "on_commit"),
        ("django sqlite", "on_commit"),
        ("sqlite", "too long"),
    ],
    indirect=["rig"],
)
async def test_calls_that_never_share_log_why_once(rig, cause, caplog, monkeypatch):
    async def act(n, db, message):
        if cause == "func.set_config":
            db.execute(sqlalchemy.select(sqlalchemy.func.set_config("app.a", "x", True)))
        elif cause == "savepoint":
            await rig.stack.execute(db, "SAVEPOINT left_open")
        elif cause == "on_commit":
            db.on_commit(lambda: None)
        elif cause is None:  # what the warning advises
            db.execute(sqlalchemy.text("SELECT set_config('app.a', :value, true)"), {"value": "x"})

    if cause == "too long":
        monkeypatch.setattr(shared_transactions, "SHARED_TRANSACTION_TIME", 1e-9)
    assert await rig.run(20, act) == []
    warnings = [str(vars(it)) for it in caplog.records if "has no effect" in it.getMessage()]
    assert [cause in each for each in warnings] == [True] * bool(cause)


@pytest.mark.long
@on("engine psycopg2")
async def test_psycopg2s_hidden_settings_dont_reach_the_next_call(rig, caplog):
    async def act(n, db, message):
        db.connection.cursor(cursor_factory=RealDictCursor).execute("SET LOCAL app.a = 'x'")

    assert await rig.run(3, act, seen="current_setting('app.a', true)") == []
    assert "x" not in rig.rows("SELECT seen FROM effects")
    assert "use psycopg 3" in caplog.text


@pytest.mark.long
@on("engine psycopg")
async def test_a_temporary_table_of_the_pools_is_emptied_after_each_call(rig):
    def prepare(engine):
        @sqlalchemy.event.listens_for(engine, "connect")
        def connected(connection, _):
            connection.execute("CREATE TEMP TABLE staging (n int) ON COMMIT DELETE ROWS")
            connection.commit()

    async def act(n, db, message):
        await rig.stack.execute(db, f"INSERT INTO staging VALUES ({n})")

    assert await rig.run(3, act, seen="(SELECT count(*) FROM staging)", prepare=prepare) == []
    assert rig.rows("SELECT seen FROM effects") == ["0"] * 3


@pytest.mark.long
@on("url")
async def test_a_timeout_that_the_sharing_causes_happens_once(rig, caplog):
    async def act(n, db, message):
        rig.execute("SELECT pg_advisory_xact_lock(1)")  # on a second connection
        db.execute("SELECT pg_advisory_xact_lock(1)")

    assert await rig.run(8, act, batch=2, timeout=2, key=lambda _: 0, concurrency=2) == []
    assert rig.effects == list(range(8))
    assert caplog.text.count("a timeout pauses") == 1


@pytest.mark.long
@on("url async")
async def test_a_transaction_whose_first_call_times_out_leads_to_no_larger_one(rig, monkeypatch):
    monkeypatch.setattr(
        shared_transactions, "_UNMEASURED_CALL", shared_transactions.SHARED_TRANSACTION_TIME / 2
    )
    monkeypatch.setattr(shared_transactions, "_SIZE_LIFETIME", 1000)

    async def act(n, db, message):
        if rig.calls == [0]:
            await asyncio.Event().wait()

    assert await rig.run(12, act, timeout=2) == []
    assert next(each for each in rig.transactions if each > 1) == 2


@pytest.mark.long
@on("django", "session psycopg", "session asyncpg async")
async def test_a_hook_finds_the_state_of_its_own_call(rig):
    variable, local, hooks = ContextVar("tenant"), threading.local(), []
    uncommitted_sends._listen()  # our own listener is no reason to commit

    def hook(*_):
        hooks.append((variable.get(), local.tenant))

    async def act(n, db, message):
        variable.set(n)
        local.tenant = n
        if n in (2, 3) and rig.stack.kind == "django":
            db.on_commit(hook)
        elif n in (2, 3):
            sqlalchemy.event.listen(getattr(db, "sync_session", db), "after_commit", hook)

    assert await rig.run(6, act) == []
    assert (hooks, rig.transactions[0]) == ([(2, 2), (3, 3)], 3)


@pytest.mark.long
@on("url")
async def test_a_deferred_trigger_sees_the_settings_of_its_own_call(rig):
    rig.execute("""
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            UPDATE effects SET seen = current_setting('app.a') WHERE n = NEW.n; RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON effects INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION audit()
    """)

    async def act(n, db, message):
        db.execute("SELECT set_config('app.a', %s, true)", [str(n)])

    assert await rig.run(4, act, batch=2) == []
    assert rig.calls == [0, 0, 1, 2, 3]  # no second shared transaction is tried
    assert rig.rows("SELECT seen FROM effects ORDER BY n") == list("0123")


@pytest.mark.long
@on(*MAIN)
async def test_a_call_cannot_roll_back_to_an_earlier_calls_savepoint(rig):
    async def act(n, db, message):
        await rig.stack.execute(db, ["SAVEPOINT mine", "SELECT 1", "ROLLBACK TO mine"][n])

    assert await rig.run(3, act) == [2]
    assert rig.effects == [0, 1]


@pytest.mark.long
@on("url")
async def test_a_deadlock_between_shared_transactions_uses_no_attempt(rig):
    both = threading.Barrier(2)

    async def act(n, db, message):
        db.execute("SELECT pg_advisory_xact_lock(%s)", [int(n in (1, 2))])
        if n in (0, 2) and rig.calls.count(n) == 1:
            both.wait(TIMEOUT)

    rig.broker.connect_sync("billing").update_queue("billing", max_tries=1)
    assert await rig.run(4, act, batch=2, concurrency=2) == []
    assert (sorted(rig.effects), sorted(rig.transactions)) == ([0, 1, 2, 3], [1, 1, 2])


@pytest.mark.long
@on("django", "session psycopg", "session asyncpg async")
async def test_each_calls_hooks_follow_the_commit_once(rig):
    hooks = []

    async def act(n, db, message):
        def hook(*_):
            hooks.append((n, n in rig.effects))
            raise ValueError("the other hooks still run")

        if rig.stack.kind == "django":
            db.on_commit(hook)
        else:
            sqlalchemy.event.listen(getattr(db, "sync_session", db), "after_commit", hook)
        if n == 4:
            message.reject()

    assert await rig.run(6, act, batch=3) == [4]
    assert hooks == [(n, True) for n in (0, 1, 2, 3, 5)]


@pytest.mark.long
@on("url", "url async")
async def test_a_duplicate_in_a_shared_transaction_gets_no_call(rig):
    async def act(n, db, message):
        if n == 0:  # another replica completes message 4 while it waits here
            (waiting,) = [
                it.origin for it in message.settling._flusher.held if it.origin.first == 5
            ]
            rig.execute(
                f"INSERT INTO ciphermq_inbox_done VALUES ('\\x{waiting.batch_id.hex()}', 'shop',"
                f" 'billing', 0, '\\x{waiting.digest.hex()}')"
            )

    assert await rig.run(6, act, batch=3) == []
    assert rig.calls == rig.effects == [0, 1, 2, 3, 5]


async def test_only_a_committed_call_replies(where, broker):
    service, calls = billing_service(), Counter()

    @service.handler(senders="shop", batch=3, concurrency=1)
    def answer(n: int, db, message: Message):
        calls[n] += 1
        message.reply(f"{n} {calls[n]}")
        if calls.total() == 2:
            raise ValueError("once")

    async with broker.connect("shop") as client:
        asked = asyncio.gather(*(client.request("billing", str(n)) for n in range(6)))
        admin = broker.connect_sync("admin")
        await asyncio.to_thread(until, lambda: admin.queue_info("billing")["messages_ready"] == 6)
        await asyncio.to_thread(broker.run, service, database=where)
        assert [each.text for each in await asked] == [f"{n} {calls[n]}" for n in range(6)]


@pytest.mark.long
def test_a_stop_commits_the_calls_so_far_and_starts_no_more(where, broker, shop):
    service, calls = billing_service(), []

    @service.handler(senders="shop", batch=8, concurrency=1)
    def handle(order: Order, db):
        bill(order, db)
        calls.append(order.id)
        if order.id == 1:
            service.stop()
            until(lambda: service._runner._workers[0]._receiver.source.stopping)

    broker.run(service, database=where)
    place(shop, *range(5))
    until(lambda: service._runner is None)
    assert calls == [0, 1]
    broker.run(service, database=where)
    broker.wait_until_idle()
    assert sorted(calls) == invoices(service) == list(range(5))


CRASHING = """
import os, ciphermq
service = ciphermq.Service("billing", database="billing.db")

@service.handler(senders="shop", batch=8)
def handle(order: dict, db):
    db.execute("CREATE TABLE IF NOT EXISTS invoices (id)")
    db.execute("INSERT INTO invoices VALUES (:id)", order)
    if order["id"] == 2:
        os._exit(9)
"""


@pytest.mark.long
def test_after_a_crash_only_its_message_is_rejected(broker, shop, tmp_path):
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    ids = place(shop, *range(5))
    states = "messages_ready", "messages_unacked", "messages_delayed"
    for _ in range(2):
        with started(broker, tmp_path, CRASHING) as program:
            assert program.process.wait(TIMEOUT) == 9
    with started(broker, tmp_path, CRASHING):
        admin = broker.connect_sync("admin")
        until(lambda: shop.state(ids[2]).status == "rejected")
        until(lambda: not any(map(admin.queue_info("billing").get, states)))
    assert [reason for reason, _ in dead_letters(broker)] == ["timeout"]
    assert invoices(Service("billing", database=tmp_path / "billing.db")) == [0, 1, 3, 4]


@pytest.mark.parametrize("batch", [True, 0, -1, 1025, 1.5, "8", None])
def test_a_wrong_batch_is_refused(batch):
    with pytest.raises(UsageError, match="batch"):
        billing_service().handler(senders="shop", batch=batch)(bill)
