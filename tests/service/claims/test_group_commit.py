"""Calls share their transactions on claims and attempts, but not each other's troubles."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from types import SimpleNamespace

import asyncpg
import pytest

from ciphermq import Service
from ciphermq._common import clock
from ciphermq.client.inbox import postgres_tables as inbox_tables
from ciphermq.client.receiving.acks import DeliveryInfo
from ciphermq.database.operations import Sql, query
from ciphermq.errors import DuplicateConflict, InboxError
from ciphermq.protocol import ids
from ciphermq.service.attempt_counts import MessageHistory
from ciphermq.service.claims.table import Claim
from ciphermq.service.postgres import attempts
from ciphermq.service.postgres import claims as postgres_claims
from support.sql.postgres import pgbouncer
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

CALLS = 6
in_postgres = pytest.mark.parametrize("where", ["postgres"], indirect=True)


class Call:
    """The arguments with which a worker keeps the books for one new message."""

    def __init__(self, number, holder="me"):
        batch_id = ids.new_batch_id(clock.now_ms())
        origin = DeliveryInfo("billing", "shop", batch_id, 1, b"a digest", receiver="billing")
        self.claim = Claim(f"call {number}", holder)
        self.message = SimpleNamespace(origin=origin, bits=1, sender="shop", id=f"call {number}")
        self.history = MessageHistory("billing", self.message)


class Worker:
    """A service's database, without the receiver that would call it."""

    def __init__(self, where, identity):
        self.database = Service("billing", database=where, identity=identity)._database
        self.database.open()
        with self.database.inbox_for_threads():  # in SQLite, this creates the Inbox's tables
            self.store = self.database.claims()
            self.store.open()
        self.threads = ThreadPoolExecutor(2 * CALLS)

    def close(self):
        self.threads.shutdown()
        if not self.database.is_local:
            self.database._inbox.close()
            self.database._outbox().close()

    def sql(self, text, *values):
        return self.database.update_history(query(text, *values))

    def take(self, call):
        return self.store.take(call.claim, call.message)

    def begin(self, call):
        return self.database.add_first_attempt(call.history.key, call.history.first_row())

    def record(self, call):
        return self.store.record(call.claim, call.message, call.history.key)

    def release(self, call):
        return self.store.release(call.claim)

    def forget(self, call):
        return self.database.delete_attempts(call.history.key)

    def in_one_group(self, step, calls):
        """Start `step` for all calls while the connection is busy, and return their futures."""
        if self.database.is_local:
            return [self.threads.submit(getattr(self, step), call) for call in calls]
        commits = {
            "take": self.store._takes,
            "begin": self.database._first_attempts,
            "record": self.store._records,
            "release": self.store._releases,
            "forget": self.database._deletions,
        }
        slot = commits[step]._slot.get()
        with self.busy():
            futures = [self.threads.submit(getattr(self, step), call) for call in calls]
            until(lambda: slot.group is not None and len(slot.group.items) == len(calls))
        return futures

    def results(self, step, calls):
        return [future.result(TIMEOUT) for future in self.in_one_group(step, calls)]

    @contextmanager
    def busy(self):
        """Keep the worker's connection to PostgreSQL from starting any operation in the block."""
        session = self.database._inbox.connection._started()
        asyncio.run_coroutine_threadsafe(session._lock.acquire(), session._loop).result()
        try:
            yield session
        finally:
            session._loop.call_soon_threadsafe(session._lock.release)


@pytest.fixture
def worker(where, broker):
    with closing(Worker(where, broker.identity("billing"))) as made:
        yield made


@pytest.fixture
def calls():
    return [Call(number) for number in range(CALLS)]


def test_both_databases_decide_alike_about_each_kind_of_claim(worker):
    free, expired, own, held, far_ahead, done, reused = calls = [Call(each) for each in range(7)]
    for call in (done, reused):
        assert (worker.take(call), worker.record(call)) == (0, True)
    origin = reused.message.origin
    reused.message.origin = DeliveryInfo(
        "billing", "shop", origin.batch_id, 1, b"another digest", receiver="billing"
    )
    assert worker.take(free) == 0
    ((usual_ms,),) = worker.sql("SELECT expires_ms FROM ciphermq_claims")
    worker.release(free)
    for call, holder, expires_ms in [
        (expired, "them", 1),
        (own, "me", usual_ms),
        (held, "them", usual_ms),
        (far_ahead, "them", 2 * usual_ms),  # the clock has been set back
    ]:
        insert = "INSERT INTO ciphermq_claims VALUES ($1::text, $2::text, $3::bigint)"
        worker.sql(insert, call.claim.message, holder, expires_ms)

    *results, refusal = worker.results("take", calls)
    assert results == [0, 0, 0, None, None, 1]
    assert isinstance(refusal, DuplicateConflict)
    stored = worker.sql("SELECT holder, expires_ms FROM ciphermq_claims ORDER BY message")
    assert [holder for holder, _ in stored] == ["me", "me", "me", "them", "them"]
    assert all(0 <= expires_ms - usual_ms < 600_000 for _, expires_ms in stored)

    worker.sql("UPDATE ciphermq_claims SET expires_ms = 1")
    worker.store.renew([call.claim for call in calls])
    renewed = worker.sql("SELECT holder FROM ciphermq_claims WHERE expires_ms > 1")
    assert renewed == [("me",)] * 3

    worker.results("release", [own, far_ahead])
    assert worker.results("record", [free, expired, own, held]) == [True, True, False, False]
    assert worker.sql("SELECT holder FROM ciphermq_claims") == [("them",)] * 2
    assert worker.results("take", [free, expired, own]) == [1, 1, 1]


@in_postgres
def test_calls_that_wait_together_share_each_commit(worker, calls):
    for step, result, name in [
        ("take", 0, "ciphermq_claims"),
        ("begin", True, "ciphermq_service_attempts"),
        ("record", True, "ciphermq_inbox_done"),
    ]:
        assert worker.results(step, calls) == [result] * CALLS
        assert worker.sql(f"SELECT count(*), count(DISTINCT xmin::text) FROM {name}") == [
            (CALLS, 1)
        ]
    assert worker.sql("SELECT * FROM ciphermq_claims") == []
    assert worker.sql("SELECT * FROM ciphermq_service_attempts") == []


@in_postgres
def test_the_plans_are_made_once_and_use_indexes_although_the_tables_were_empty(
    worker, calls, database
):
    def scanned_tables():
        return query(
            "SELECT relname::text, seq_scan FROM pg_stat_xact_user_tables WHERE relname IN"
            " ('ciphermq_claims', 'ciphermq_service_attempts', 'ciphermq_inbox_done') ORDER BY 1"
        )

    def count_scans(calls):
        before = yield from scanned_tables()
        items = [postgres_claims._Call(it.claim, it.message, it.history.key) for it in calls]
        rows = [(it.history.key, it.history.first_row()) for it in calls]
        for _ in range(2):  # the second round finds duplicates
            yield from postgres_claims._take(items)
            yield from attempts.add_first(rows)
            yield from worker.store._record(items)
        return before, (yield from scanned_tables())

    database.execute("ANALYZE")
    connection = worker.database._inbox.connection
    before, after = connection.start(count_scans(calls), lock_wait_ms=1000).result(TIMEOUT)
    assert len(before) == 3
    assert after == before
    plans = worker.sql(
        "SELECT max(generic_plans), max(custom_plans) FROM pg_prepared_statements"
        " WHERE statement LIKE '%ciphermq_claims%'"
    )
    assert plans == [(2, 0)]


def test_no_statement_stays_prepared_behind_a_pooler(database, broker, calls):
    with pgbouncer(database.server, "transaction", "default_pool_size = 1") as port:
        url = database.url.replace(f":{database.server.port}/", f":{port}/")
        with closing(Worker(url, broker.identity("billing"))) as worker:
            assert worker.results("take", calls) == [0] * CALLS
            assert worker.results("record", calls) == [True] * CALLS
            assert worker.sql("SELECT name FROM pg_prepared_statements") == []


STEPS = [
    # The steps that come first, the step under test, its usual result, and a table that it changes.
    ((), "take", 0, "ciphermq_claims"),
    ((), "begin", True, "ciphermq_service_attempts"),
    (("take",), "record", True, "ciphermq_claims"),
    (("take", "begin"), "record", True, "ciphermq_service_attempts"),
    (("take",), "release", None, "ciphermq_claims"),
    (("begin",), "forget", None, "ciphermq_service_attempts"),
]


def steps_with_new_calls(worker):
    for earlier_steps, step, result, name in STEPS:
        worker.sql("DELETE FROM ciphermq_claims")
        worker.sql("DELETE FROM ciphermq_service_attempts")
        calls = [Call(number) for number in range(CALLS)]
        for earlier in earlier_steps:
            worker.results(earlier, calls)
        yield calls, step, result, name


def check_others_are_served(worker, step, futures, result):
    assert [future.result(TIMEOUT) for future in futures[1:]] == [result] * (CALLS - 1), step
    if step == "begin":
        counts = worker.sql("SELECT failures, unfinished FROM ciphermq_service_attempts")
        assert counts == [(0, 1)] * (CALLS - 1)


@in_postgres
@pytest.mark.parametrize("code", ["disk_full", "insufficient_privilege"])
def test_the_error_of_one_row_fails_only_its_own_call(code, worker, database):
    database.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        " IF coalesce(NEW.message, OLD.message) LIKE '%call 0%'"
        f" THEN RAISE USING ERRCODE = '{code}'; END IF; RETURN coalesce(NEW, OLD); END $$"
    )
    for calls, step, result, name in steps_with_new_calls(worker):
        database.execute(
            f"CREATE TRIGGER refuse BEFORE INSERT OR DELETE ON {name}"
            " FOR EACH ROW EXECUTE FUNCTION refuse()"
        )
        futures = worker.in_one_group(step, calls)
        check_others_are_served(worker, step, futures, result)
        assert isinstance(futures[0].exception(TIMEOUT), InboxError)
        assert futures[0].exception().temporary == (code == "disk_full")
        database.execute(f"DROP TRIGGER refuse ON {name}")


@in_postgres
def test_a_locked_row_delays_only_its_own_call_and_costs_no_login(worker, database):
    backend = worker.sql("SELECT pg_backend_pid()")
    for calls, step, result, name in steps_with_new_calls(worker):
        with database._connected() as other, other.transaction(force_rollback=True):
            if step == "take":
                other.execute("INSERT INTO ciphermq_claims VALUES ('call 0', 'them', 1)")
            elif step == "begin":
                insert = f"INSERT INTO {name} VALUES (%s, 0, 0, 1, 'cancelled', 1)"
                other.execute(insert, [calls[0].history.key])
            else:
                other.execute(f"SELECT FROM {name} WHERE strpos(message, 'call 0') > 0 FOR UPDATE")
            futures = worker.in_one_group(step, calls)
            check_others_are_served(worker, step, futures, result)
            if step == "begin":  # the caller decides how to wait for a cancellation
                assert futures[0].result(TIMEOUT) is False
                continue
            assert not futures[0].done()
        assert futures[0].result(TIMEOUT) == result
    assert worker.sql("SELECT pg_backend_pid()") == backend


@in_postgres
def test_each_call_gets_an_error_of_its_own_if_all_fail(worker, calls, database):
    database.execute("ALTER TABLE ciphermq_claims RENAME TO elsewhere")
    errors = [future.exception(TIMEOUT) for future in worker.in_one_group("take", calls)]
    assert all(isinstance(error, InboxError) for error in errors)
    assert len(set(map(id, errors))) == CALLS
    database.execute("ALTER TABLE elsewhere RENAME TO ciphermq_claims")
    assert worker.results("take", calls) == [0] * CALLS


@in_postgres
def test_a_group_whose_transaction_could_not_begin_gets_no_further_member(worker, calls, database):
    worker.database._inbox.close()  # a new connection checks the tables before its first operation
    database.execute("ALTER TABLE ciphermq_inbox_schema RENAME TO elsewhere")
    with pytest.raises(InboxError):
        worker.take(calls[0])
    database.execute("ALTER TABLE elsewhere RENAME TO ciphermq_inbox_schema")
    assert worker.results("take", calls) == [0] * CALLS


def lose_next_commit(monkeypatch, *, has_arrived):
    """Cut the connection at the next ``COMMIT``, before or after the server has got it."""
    execute = asyncpg.Connection.execute

    async def cut_at_commit(connection, text):
        if text != "COMMIT":
            return await execute(connection, text)
        monkeypatch.setattr(asyncpg.Connection, "execute", execute)
        if has_arrived:
            await execute(connection, text)
        raise ConnectionResetError

    monkeypatch.setattr(asyncpg.Connection, "execute", cut_at_commit)


@in_postgres
def test_a_repeated_record_reports_a_lost_claim_only_after_a_takeover(worker, calls, monkeypatch):
    committed, rolled_back, taken_over, *group = calls
    worker.results("take", calls)
    lose_next_commit(monkeypatch, has_arrived=True)
    assert worker.results("record", group) == [True] * len(group)
    for call in (committed, rolled_back, taken_over):
        lose_next_commit(monkeypatch, has_arrived=call is committed)
        with pytest.raises(InboxError):
            worker.record(call)
    # Another worker has taken the claim over, and has finished its own call.
    worker.sql("DELETE FROM ciphermq_claims WHERE message = $1::text", taken_over.claim.message)
    assert worker.results("record", [committed, rolled_back, taken_over]) == [True, True, False]
    assert worker.store._deleted_in == {}


@in_postgres
def test_a_renewal_overtakes_a_backlog(worker, calls):
    def count_renewed():
        return (yield Sql("SELECT count(*) FROM ciphermq_claims WHERE expires_ms > 1"))[0][0]

    worker.results("take", calls)
    worker.sql("UPDATE ciphermq_claims SET expires_ms = 1")
    connection = worker.database._inbox.connection
    with worker.busy() as session:
        backlog = [connection.start(count_renewed(), lock_wait_ms=50) for _ in range(20)]
        renewal = worker.threads.submit(worker.store.renew, [call.claim for call in calls])
        until(lambda: len(session._lock._waiters or ()) == 2)
    renewal.result(TIMEOUT)
    assert [future.result(TIMEOUT) for future in backlog] == [0] + [CALLS] * 19


@in_postgres
def test_a_locked_claim_does_not_hold_up_the_renewal_of_the_others(
    worker, calls, database, monkeypatch
):
    monkeypatch.setattr(postgres_claims, "_RENEWAL_PAUSE", 0)
    claims = [call.claim for call in calls]
    expired = "SELECT message FROM ciphermq_claims WHERE expires_ms = 1"
    worker.results("take", calls)
    worker.sql("UPDATE ciphermq_claims SET expires_ms = 1")
    with database._connected() as other, other.transaction():
        other.execute("SELECT FROM ciphermq_claims WHERE message = 'call 3' FOR UPDATE")
        with pytest.raises(InboxError) as failure:  # so the holder of the claims tries again
            worker.store.renew(claims)
        assert failure.value.temporary
        assert worker.sql(expired) == [("call 3",)]
    worker.store.renew(claims)
    assert worker.sql(expired) == []


@in_postgres
def test_two_workers_that_take_claims_in_opposite_orders_get_each_claim_once(worker, where, broker):
    second = Worker(where, broker.identity("billing"))
    start = threading.Barrier(2)

    def take_all(each, calls):
        start.wait(TIMEOUT)
        return {
            call.claim.message: known
            for call, known in zip(calls, each.results("take", calls), strict=True)
        }

    try:
        with ThreadPoolExecutor(2) as threads:
            ours = threads.submit(take_all, worker, [Call(each) for each in range(CALLS)])
            theirs = threads.submit(
                take_all, second, [Call(each, "them") for each in reversed(range(CALLS))]
            )
        for message, known in ours.result().items():
            assert {known, theirs.result()[message]} == {0, None}
    finally:
        second.close()


@pytest.mark.parametrize("where", ["sqlite"], indirect=True)
def test_a_worker_on_sqlite_reuses_its_connection_while_it_consumes(worker, calls):
    stores = worker.database._claim_stores
    with worker.database.inbox_for_threads():
        with stores.borrow() as first:
            pass
        for call in calls:
            assert (worker.take(call), worker.record(call)) == (0, True)
        with pytest.raises(ZeroDivisionError), stores.borrow() as failed:
            raise ZeroDivisionError
        with stores.borrow() as last:
            assert failed is first
            assert last is not first
    for closed in (failed, last):
        with pytest.raises(InboxError):
            closed.ask("SELECT 1")


def test_an_unconfirmed_claim_costs_a_delayed_job_no_attempt(database, broker, monkeypatch):
    # While a synchronous standby is down, a commit takes effect although it is reported as failed.
    service, calls = Service("billing", database="unused.db"), []
    find, lost = inbox_tables.find_durably, []

    def find_before_lost_commit(work):
        if not lost:
            lost.append(work)
            lose_next_commit(monkeypatch, has_arrived=True)
        return find(work)

    @service.handler(senders="billing", transaction=False)
    def remind(name: str):
        calls.append(name)

    with broker.connect_sync("billing") as client:
        client.update_queue("billing", max_tries=1)
    broker.run(service, database=database.url)
    monkeypatch.setattr(inbox_tables, "find_durably", find_before_lost_commit)
    with database._connected() as db, db.transaction():
        job = service.send(db, "reminder", to="billing", delay=0.01)
    until(lambda: service.state(job).status in ("done", "failed"))
    assert len(lost) == 1
    assert calls == ["reminder"]
