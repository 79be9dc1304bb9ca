"""On PostgreSQL an idle relay sleeps, every commit wakes it, and no commit suffers from that."""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from itertools import combinations_with_replacement

import psycopg
import pytest

from ciphermq import Inbox, PostgresOutbox, Receipts
from ciphermq.client.outbox import polling
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.postgres import postgres_tables, postgres_waking
from ciphermq.client.outbox.relay.relay_operations import OutboxTables
from ciphermq.client.outbox.relay.relay_receipts import ReceiptTracker
from ciphermq.database.operations import query
from support.released import environment
from support.sql.databases import DRIVERS, Database, application, url_of
from support.sql.outboxes import AnyOutbox, Worker
from support.sql.postgres import PASSWORD, Postgres, required_binaries
from support.sql.sleeping_relay import sleepers
from support.waiting import until, until_async

pytestmark = pytest.mark.extended

FOREVER = 1e5
HAS_ROWS = "EXISTS (SELECT FROM ciphermq_outbox_waiting)"
LOCKS = (
    "SELECT FROM pg_locks JOIN pg_database d ON d.oid = database"
    " WHERE locktype = 'advisory' AND datname = current_database()"
)


@pytest.fixture
def stack():
    with ExitStack() as exits:
        yield exits


@pytest.fixture
def box(database, stack, deployment):
    return AnyOutbox(stack, database.url, deployment.load("alice"), receipts=True)


class Sleeper:
    """The active relay's connection, without a relay whose polls could hide a missed commit."""

    def __init__(self, stack, outbox):
        self.woken = threading.Event()
        self.database = stack.enter_context(closing(store_of(outbox).relay_database(standby=True)))
        assert self.database.acquire()
        self.database.listen(self.woken.set)
        self.catch_up()

    def catch_up(self):
        """PostgreSQL sends the notifications of earlier commits before it ends an answer."""
        for _ in range(2):
            self.database.read(query("SELECT 1"))

    async def sleeps(self, has_rows=HAS_ROWS):
        self.catch_up()
        self.woken.clear()
        return bool(await self.database.prepare_sleep(has_rows))

    def was_woken(self):
        self.catch_up()
        return self.woken.is_set()

    @contextmanager
    def frozen(self):
        thawed = threading.Event()
        self.database._connection._session._loop.call_soon_threadsafe(thawed.wait)
        try:
            yield
        finally:
            thawed.set()


@pytest.fixture
def sleeper(stack, box, monkeypatch):
    monkeypatch.setattr(polling, "OUTBOX_BUSY_POLL", 0)  # a refused lock is tried again at once
    return Sleeper(stack, box.outbox)


@pytest.mark.parametrize("driver", DRIVERS)
async def test_a_commit_notifies_only_while_the_relay_sleeps(driver, database, box, sleeper):
    async with application(driver, database.url) as app:
        for to in ("bob", "bob", "carol"):  # a first row, a usual one, and one with a new route
            assert await sleeper.sleeps("false")
            for is_asleep in (True, False):
                async with app.transaction():
                    await app.call(box.outbox, "add", b"x", to=to)
                assert sleeper.was_woken() == is_asleep
                sleeper.woken.clear()


async def test_no_order_of_the_steps_misses_a_commit(database, box, sleeper, monkeypatch):
    lock = sleeper.database._sleep_lock
    acquire = lock._acquire

    def interleaved(has_rows):
        operation, rows = acquire(has_rows), None
        while True:
            try:
                statement = operation.send(rows)
            except StopIteration:
                return
            advance(0 if "advisory" in statement.text else 1)
            rows = yield statement

    def advance(moment):
        while steps and steps[0][0] <= moment:
            steps.pop(0)[1]()

    monkeypatch.setattr(lock, "_acquire", interleaved)
    with psycopg.connect(database.url) as db:
        # 0: before the lock, 1: before the last look, 2: after it.
        for adds, commits in combinations_with_replacement(range(3), 2):
            steps = [(adds, lambda: box.outbox.add(db, b"x", to="bob")), (commits, db.commit)]
            sleeps = await sleeper.sleeps()
            advance(2)
            assert sleeps == (adds > 0 and commits == 2)
            assert sleeper.was_woken() == (adds > 0)
            assert not sleepers(database)
            box.sql("DELETE FROM @waiting")


async def test_the_last_look_finds_a_commit_between_snapshot_and_lock(database, box, sleeper):
    waits = "(SELECT false FROM pg_advisory_xact_lock(1))"
    with psycopg.connect(database.url) as db, psycopg.connect(database.url) as gate:
        box.outbox.add(db, b"x", to="bob")
        gate.execute("SELECT pg_advisory_xact_lock(1)")
        sleeps = asyncio.create_task(sleeper.sleeps(f"{HAS_ROWS} OR {waits}"))
        await until_async(lambda: database.rows(f"{LOCKS} AND NOT granted"))
        db.commit()
    assert not await sleeps
    assert sleeper.was_woken()


async def test_each_outbox_has_its_own_lock(database, stack, box, sleeper, deployment):
    database.execute("CREATE SCHEMA other")
    stack.callback(database.execute, "DROP SCHEMA other CASCADE")
    url = f"{database.url}?options=-csearch_path%3Dother"
    other = Sleeper(stack, AnyOutbox(stack, url, deployment.load("alice")).outbox)
    assert await sleeper.sleeps()
    assert await other.sleeps()
    box.add(b"x")
    assert (sleeper.was_woken(), other.was_woken()) == (True, False)


async def test_a_frozen_relay_fails_no_commit_and_loses_its_lock(
    database, box, sleeper, monkeypatch
):
    assert await sleeper.sleeps()
    box.sql("SET lock_timeout = '1s'")
    with sleeper.frozen():
        for _ in range(50):
            box.add(b"x")
    assert sleeper.was_woken()
    assert box.outbox.promised == 50
    if not database.rows("SELECT FROM pg_settings WHERE name = 'idle_session_timeout'"):
        return
    monkeypatch.setattr(postgres_waking, "OUTBOX_FROZEN_SESSION", 3)
    sleeper.database._connection.probe(anew=True)
    assert await sleeper.sleeps("false")
    with sleeper.frozen():
        until(lambda: box.add(b"x") and not sleepers(database))
        monkeypatch.setattr(postgres_waking, "OUTBOX_FROZEN_SESSION", FOREVER)
    assert await sleeper.sleeps("false")


async def test_nothing_notifies_while_the_notification_queue_fills(database, stack, deployment):
    # The real queue has 8 GB.
    usage = "CREATE OR REPLACE FUNCTION pg_notification_queue_usage() RETURNS float8 LANGUAGE sql"
    database.execute(f"{usage} AS 'SELECT 0::float8'")
    url = f"{database.url}?options=-csearch_path%3Dpublic,pg_catalog"
    box = AnyOutbox(stack, url, deployment.load("alice"))
    sleeper = Sleeper(stack, box.outbox)
    assert await sleeper.sleeps()
    database.execute(f"{usage} AS 'SELECT 0.5::float8'")
    box.add(b"x")
    assert not sleeper.was_woken()
    assert sleeper.database.acquire()
    assert not await sleeper.sleeps("false")


async def test_a_short_lock_timeout_fails_no_commit_behind_one_that_hangs(stack, deployment):
    server = Postgres(required_binaries())
    database = Database.create(stack.enter_context(server))
    box = AnyOutbox(stack, database.url, deployment.load("alice"))
    box.sql("SET lock_timeout = '20ms'; SET synchronous_commit = local")
    assert await Sleeper(stack, box.outbox).sleeps()
    with psycopg.connect(database.url, autocommit=True) as admin:
        admin.execute("ALTER SYSTEM SET synchronous_standby_names = absent")
        admin.execute("SELECT pg_reload_conf()")
        other = stack.enter_context(closing(psycopg.connect(database.url))).pgconn

        def hangs():
            other.consume_input()
            if not other.is_busy() and other.get_result() is None:  # the reload takes a moment
                other.send_query(
                    b"SET synchronous_commit = on; CREATE TABLE t (); DROP TABLE t; NOTIFY other"
                )
            return admin.execute(
                "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            ).rowcount

        try:
            until(hangs)
            box.add(b"x")
        finally:
            admin.execute("ALTER SYSTEM RESET synchronous_standby_names")
            admin.execute("SELECT pg_reload_conf()")
    assert box.outbox.promised == 1


async def test_a_sender_with_a_long_lock_timeout_notifies(box, sleeper):
    for timeout in ("1s", "1500ms", "2min", "1h", "1d"):
        box.sql(f"SET lock_timeout = '{timeout}'")
        assert await sleeper.sleeps("false")
        box.add(b"x")
        assert sleeper.was_woken()


async def test_with_a_lock_timeout_the_relay_polls(database, stack, deployment):
    url = f"{database.url}?options=-clock_timeout%3D5s"
    assert not await Sleeper(stack, AnyOutbox(stack, url, deployment.load("alice")).outbox).sleeps()


async def test_with_prepared_transactions_the_relay_polls(stack, deployment):
    server = Postgres(required_binaries())
    server.configure(max_prepared_transactions="2")
    database = Database.create(stack.enter_context(server))
    box = AnyOutbox(stack, database.url, deployment.load("alice"))
    assert not await Sleeper(stack, box.outbox).sleeps()
    with closing(psycopg.connect(database.url)) as db:
        db.tpc_begin("order")
        box.outbox.add(db, b"x", to="bob")
        db.tpc_prepare()
        db.tpc_commit()
    assert box.outbox.promised == 1


@pytest.mark.parametrize("name", ["pg_notify", "pg_try_advisory_xact_lock_shared(int, int)"])
async def test_a_role_without_the_functions_still_sends(name, database, stack, box, deployment):
    role = f"role_{secrets.token_hex(4)}"
    stack.callback(database.execute, f"GRANT EXECUTE ON FUNCTION {name} TO PUBLIC")
    database.execute(
        f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}';"
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};"
        f"REVOKE EXECUTE ON FUNCTION {name} FROM PUBLIC"
    )
    url = url_of(database.name, database.server.port, user=role)
    outbox = stack.enter_context(PostgresOutbox(url, identity=deployment.load("alice")))
    assert not await Sleeper(stack, outbox).sleeps()
    with psycopg.connect(url) as db:
        added = outbox.add(db, b"x", to="bob")
    assert outbox.cancel(added) == 1


async def test_delays_keys_and_an_operators_change_need_no_poll(
    alice, bob, database, box, monkeypatch
):
    monkeypatch.setattr(polling, "OUTBOX_SLEEP", FOREVER)
    monkeypatch.setattr(postgres_tables, "OUTBOX_LEASE", FOREVER)
    monkeypatch.setattr(postgres_waking, "OUTBOX_FROZEN_SESSION", FOREVER)
    monkeypatch.setattr(ReceiptTracker, "interval", FOREVER)
    monkeypatch.setattr(polling.PollSchedule, "pause_asleep", lambda *_: FOREVER)
    head, _ = box.add(b"head", key=1), box.add(b"behind", key=1)
    changes = {
        b"behind": lambda: box.outbox.cancel(head),
        b"delayed": lambda: box.add(b"delayed", delay=0.2),
        b"keyed": lambda: box.add(b"keyed", key=2),
    }
    async with alice.relay(box.outbox), bob.receiver() as receiver:
        assert (await receiver.next()).payload == b"head"
        for payload, change in changes.items():
            await until_async(lambda: sleepers(database))
            change()
            assert (await receiver.next()).payload == payload


async def test_a_retry_wakes_the_relay(alice, bob, database, stack):
    receipts = Receipts(resend_after=0.05, max_attempts=1)
    box = AnyOutbox(stack, database.url, alice.identity, receipts=receipts)
    added = box.add(b"x")
    async with alice.relay(box.outbox):
        await until_async(box.codes)
    await until_async(lambda: not database.rows(LOCKS), "the relay's session has ended")
    sleeper = Sleeper(stack, box.outbox)
    assert await sleeper.sleeps()
    assert box.outbox.retry(added) == 1
    assert sleeper.was_woken()


async def test_a_resend_wakes_the_relay(alice, bob, database, stack, tmp_path):
    inbox = stack.enter_context(Inbox(tmp_path / "inbox"))
    box = AnyOutbox(stack, database.url, alice.identity, receipts=Receipts(keep_payloads=True))
    since = datetime.now(UTC)
    box.add(b"x")
    async with alice.relay(box.outbox) as relay, Worker(bob, inbox):
        await relay.drained(60)
    await until_async(lambda: not database.rows(LOCKS), "the relay's session has ended")
    sleeper = Sleeper(stack, box.outbox)
    assert await sleeper.sleeps()
    assert box.outbox.resend(to="bob", since=since).messages == 1
    assert sleeper.was_woken()


async def test_the_relay_sleeps_after_a_lone_message_but_not_in_dense_traffic(
    alice, bob, database, box, monkeypatch
):
    polls = []
    monkeypatch.setattr(polling, "OUTBOX_POLL", FOREVER)  # any two messages are close
    monkeypatch.setattr(polling.PollSchedule, "pause", lambda *_: polls.append(1) or 0.005)
    box.add(b"lone")
    async with alice.relay(box.outbox) as relay:
        await until_async(lambda: relay.confirmed == 1 and sleepers(database))
        box.add(b"dense")
        await until_async(lambda: relay.confirmed == 2)
        polls.clear()
        await until_async(lambda: len(polls) > 10 or sleepers(database))
        assert not sleepers(database)
        monkeypatch.undo()
        await until_async(lambda: sleepers(database))


async def test_the_rounds_of_a_sleeping_relay_query_for_no_rows(
    alice, bob, database, box, monkeypatch
):
    monkeypatch.setattr(polling, "OUTBOX_SLEEP", FOREVER)
    monkeypatch.setattr(postgres_tables, "OUTBOX_LEASE", FOREVER)
    monkeypatch.setattr(postgres_waking, "OUTBOX_FROZEN_SESSION", FOREVER)
    monkeypatch.setattr(polling, "OUTBOX_CONFIRM_WAIT", FOREVER)  # the relay never becomes idle
    monkeypatch.setattr(ReceiptTracker, "is_review_due", False)
    queries = []
    waiting = OutboxTables.waiting
    monkeypatch.setattr(OutboxTables, "waiting", lambda *args: queries.append(1) or waiting(*args))

    async def pass_rounds(count):
        last = relay._round + count
        await until_async(lambda: relay._round >= last)

    async with alice.relay(box.outbox) as relay:
        for sent in (1, 2):
            box.add(b"lone")
            await until_async(lambda sent=sent: relay.confirmed == sent and sleepers(database))
            await pass_rounds(3)
            queries.clear()
            await pass_rounds(5)
            assert queries == []


@pytest.mark.long
async def test_a_relay_of_the_previous_release_finds_a_commit(
    alice, bob, database, box, previous_release
):
    words = ["outbox", "relay", database.url, "--identity", alice.identity.path]
    with subprocess.Popen(
        [sys.executable, "-m", "ciphermq", *words, "--url", alice.url],
        env=environment(previous_release),
    ) as relay:
        try:
            await until_async(lambda: box.sql("SELECT 1 FROM @relay WHERE holder <> ''"))
            box.add(b"new")
            async with bob.receiver() as receiver:
                assert (await receiver.next()).payload == b"new"
        finally:
            relay.kill()
