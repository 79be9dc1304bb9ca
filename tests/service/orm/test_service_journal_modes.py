"""The application owns its SQLite file's journal mode, and a service works well without WAL."""

from __future__ import annotations

import asyncio
import itertools
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext

import pytest
from django.db import connections, transaction
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

from ciphermq import Requeue, Service
from ciphermq.database.sqlite import sqlite_locks
from ciphermq.database.sqlite.store import SqliteStore
from ciphermq.errors import StoreError
from ciphermq.service.sqlite import database as sqlite_database
from support.queues.services import count_of
from support.sql.databases import django_connection
from support.waiting import until

pytestmark = pytest.mark.extended

ROWS = 5


def run(file, statement):
    with closing(sqlite3.connect(file)) as db, db:
        return [row[0] for row in db.execute(statement)]


@pytest.fixture(autouse=True)
def tables(file):
    run(file, "CREATE TABLE notes (number integer)")
    run(file, "INSERT INTO notes VALUES " + ",".join(f"({each})" for each in range(ROWS)))
    run(file, "CREATE TABLE copies (number integer)")


class Django:
    def __init__(self, file):
        engine = "django.db.backends.sqlite3"
        self.database = django_connection("postgresql://", ENGINE=engine, NAME=file, OPTIONS={})
        self.close = self.database.close

    def execute(self, db, sql):
        return db.cursor().execute(sql)

    def raw(self, db):
        return db.connection

    @contextmanager
    def reader(self):
        yield connections[self.database.alias]

    @contextmanager
    def begin(self):
        with transaction.atomic(self.database.alias):
            yield self.database


class Alchemy:
    def __init__(self, file):
        engine = create_engine(f"sqlite:///{file}")
        self.database = self.reader = sessionmaker(engine)
        self.close = engine.dispose

    def execute(self, db, sql):
        return db.execute(text(sql))

    def raw(self, db):
        return db.connection().connection.driver_connection

    @contextmanager
    def begin(self):
        with self.database.begin() as db, db.begin_nested():
            yield db


class ScopedAlchemy(Alchemy):
    def __init__(self, file):
        super().__init__(file)
        self.database = scoped_session(self.database)
        self.reader = lambda: nullcontext(self.database())


@pytest.fixture(params=[Django, Alchemy])
def orm(request, file):
    with closing(request.param(file)) as made:
        yield made


@pytest.fixture
def service(orm, broker):
    return Service("billing", database=orm.database, identity=broker.identity("billing"))


@pytest.fixture
def report(file, broker):
    """A connection for a long read, which `begin_reading` begins and `rollback` ends."""
    with closing(sqlite3.connect(file, check_same_thread=False)) as db:
        yield db


def begin_reading(report):
    report.execute("BEGIN")
    report.execute("SELECT * FROM notes").fetchall()


@pytest.mark.parametrize("has_tables", [False, True])
def test_switching_a_file_with_the_applications_tables_warns_once(has_tables, file, broker, caplog):
    path = file if has_tables else file.with_name("new.db")
    broker.run(Service("billing", database=path), database=path)
    assert run(path, "PRAGMA journal_mode") == ["wal"]
    assert caplog.text.count("backups") == has_tables


@pytest.mark.parametrize("block", ["the ORM's", "the service's", "around the loop"])
def test_a_loop_sends_for_each_row_of_a_query(block, journal, orm, service, file, broker):
    @service.handler(senders="billing")
    def copy(number: int, db):
        orm.execute(db, f"INSERT INTO copies VALUES ({number})")

    broker.run(service, database=orm.database)
    with orm.reader() as reader:
        if block == "around the loop":
            with orm.begin() as db:
                rows = orm.execute(reader, "SELECT b.number FROM notes CROSS JOIN notes b")
                for (number,) in itertools.islice(rows, ROWS):  # this leaves unread rows
                    service.send(db, number, to="billing")
            rows.close()
        else:
            for (number,) in orm.execute(reader, "SELECT number FROM notes"):
                with orm.begin() if block == "the ORM's" else service.transaction() as db:
                    service.send(db, number, to="billing")
    broker.wait_until_idle()
    assert sorted(run(file, "SELECT number FROM copies")) == list(range(ROWS))
    assert run(file, "PRAGMA journal_mode") == [journal]


@pytest.mark.parametrize(
    ("has_transaction", "is_redelivered"), [(True, False), (True, True), (False, True)]
)
def test_a_long_read_uses_no_attempt_and_fails_no_view(
    is_redelivered, has_transaction, orm, service, file, broker, report, monkeypatch
):
    """The read begins in the message's only attempt, and outlasts all of the service's waits."""
    monkeypatch.setitem(SqliteStore.__init__.__kwdefaults__, "timeout", 0.2)
    monkeypatch.setattr(sqlite_database, "SERVICE_COMMIT_WAIT", 0.1)
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    calls, lock_errors, explain = itertools.count(), [], SqliteStore._failed

    def noting(*arguments):
        lock_errors.append(error := explain(*arguments))
        return error

    def job(what: str, db):
        if (number := next(calls)) < is_redelivered:
            raise Requeue("another system is down")
        if number == is_redelivered:
            begin_reading(report)
        if has_transaction:
            orm.execute(db, "INSERT INTO copies VALUES (1)")

    def job_without_db(what: str):
        job(what, None)

    monkeypatch.setattr(SqliteStore, "_failed", noting)
    service.handler(senders="billing", transaction=has_transaction)(
        job if has_transaction else job_without_db
    )
    broker.run(service, database=orm.database)
    with service.transaction() as db:
        sent = service.send(db, "job", to="billing")

    def has_viewed_during_all_waits():
        assert run(file, "SELECT * FROM copies") == []
        return report.in_transaction and len(lock_errors) >= 4

    until(has_viewed_during_all_waits)
    report.rollback()
    broker.wait_until_idle()
    assert service.state(sent).status == "done"
    assert count_of(service, 'failed_attempts_total{queue="billing"}') == 0
    assert len(run(file, "SELECT * FROM copies")) == has_transaction
    assert next(calls) == is_redelivered + 1 + has_transaction
    assert all("WAL" in str(each) for each in lock_errors)


@pytest.mark.parametrize("orm", [Django], indirect=True)
def test_the_wait_for_a_long_read_is_outside_the_handlers_timeout(orm, service, broker, report):
    calls = itertools.count()

    @service.handler(senders="billing", timeout=1.5)
    def job(what: str, db):
        if not next(calls):
            begin_reading(report)

    broker.run(service, database=orm.database)
    with service.transaction() as db:
        sent = service.send(db, "job", to="billing")
    until(lambda: report.in_transaction)
    time.sleep(sqlite_database.SERVICE_COMMIT_WAIT + 2.5)  # the commit waits, and then the retry
    report.rollback()
    broker.wait_until_idle()
    assert service.state(sent).status == "done"
    assert count_of(service, 'failed_attempts_total{queue="billing"}') == 0


@pytest.mark.parametrize(
    ("orm", "is_async"),
    [(Django, False), (Alchemy, False), (ScopedAlchemy, False), (Alchemy, True)],
    indirect=["orm"],
)
def test_a_transaction_in_a_handler_without_one_waits_for_a_long_read(
    is_async, orm, service, file, broker, report, monkeypatch
):
    """The read ends only after the handler has met it many times, or has failed."""
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    callers, viewed, is_busy = [], [], sqlite_locks.is_busy

    def view_between_attempts(error):
        if threading.get_ident() in callers and len(viewed) < 20:
            viewed.append(run(file, "SELECT * FROM copies"))
            if len(viewed) == 20:
                report.rollback()
        return is_busy(error)

    def job(what: str):
        callers.append(threading.get_ident())
        begin_reading(report)
        with closing(report), orm.reader() as reader:
            for (number,) in orm.execute(reader, "SELECT number FROM notes"):
                with service.transaction() as db:
                    orm.execute(db, f"INSERT INTO copies VALUES ({number})")

    async def async_job(what: str):
        await asyncio.to_thread(job, what)

    monkeypatch.setattr(sqlite_locks, "is_busy", view_between_attempts)
    service.handler(senders="billing", transaction=False)(async_job if is_async else job)
    broker.run(service, database=orm.database)
    with service.transaction() as db:
        sent = service.send(db, "job", to="billing")
    broker.wait_until_idle()
    assert service.state(sent).status == "done"
    assert len(callers) == 1
    assert viewed == [[]] * 20
    assert run(file, "SELECT * FROM copies") == list(range(ROWS))


@pytest.mark.parametrize("orm", [Django], indirect=True)
def test_a_handler_does_not_wait_for_its_own_read_forever(orm, service, file, broker, report):
    @service.handler(senders="billing", transaction=False, timeout=1)
    def job(what: str):
        begin_reading(report)
        with service.transaction() as db:
            report.rollback()
            orm.execute(db, "INSERT INTO copies VALUES (1)")

    broker.run(service, database=orm.database)
    with service.transaction() as db:
        service.send(db, "job", to="billing")
    until(lambda: run(file, "SELECT * FROM copies") == [1])


def test_a_write_gets_its_turn_between_reads_that_always_overlap(file):
    has_written = threading.Event()

    def read_in_turns(older, newer):
        while not has_written.wait(0.005):
            try:
                begin_reading(newer)
            except sqlite3.OperationalError:  # the writer keeps new readers out
                newer.rollback()
            older.rollback()
            older, newer = newer, older

    store = SqliteStore(file, name="outbox", schema=(), failure=StoreError, guest=True)
    one, two = (sqlite3.connect(file, timeout=0, check_same_thread=False) for _ in range(2))
    with closing(store), closing(one), closing(two), ThreadPoolExecutor(1) as thread:
        begin_reading(one)
        reading = thread.submit(read_in_turns, one, two)
        try:
            with store.transaction() as db:
                db.execute("INSERT INTO copies VALUES (1)")
        finally:
            has_written.set()
        reading.result()
    assert run(file, "SELECT * FROM copies") == [1]


def test_a_transaction_that_only_reads_waits_for_no_reader(journal, orm, service, report):
    begin_reading(report)
    with orm.begin() as db:
        assert len(orm.execute(db, "SELECT * FROM notes").fetchall()) == ROWS


@pytest.mark.parametrize("mode", ["delete", "truncate", "persist", "memory"])
def test_no_write_is_taken_for_a_read(mode, orm, service, file):
    with orm.reader() as db:
        orm.execute(db, f"PRAGMA journal_mode = {mode}").fetchall()
    with orm.begin() as db:
        orm.execute(db, "WITH it AS (SELECT 1) INSERT INTO copies SELECT * FROM it")
    with orm.begin() as db:
        orm.raw(db).execute("CREATE TABLE files AS SELECT zeroblob(1) AS data")
    with orm.begin() as db, orm.raw(db).blobopen("files", "data", 1) as blob:
        blob.write(b"x")
    assert run(file, "SELECT * FROM copies UNION ALL SELECT * FROM files") == [1, b"x"]


@pytest.mark.parametrize("is_services", [False, True])
def test_a_lock_error_names_wal(is_services, orm, service, report):
    begin_reading(report)
    with (
        pytest.raises(Exception, match="journal_mode = WAL"),
        service.transaction() if is_services else orm.begin() as db,
    ):
        orm.execute(db, "PRAGMA busy_timeout = 10").fetchall()
        service.send(db, "job", to="billing")


@pytest.mark.parametrize("orm", [Django, Alchemy, ScopedAlchemy], indirect=True)
def test_a_commit_that_fails_behind_a_long_read_keeps_no_lock(orm, service, file, report):
    begin_reading(report)
    with orm.reader(), pytest.raises(Exception, match="locked"), service.transaction() as db:
        orm.execute(db, "PRAGMA busy_timeout = 10").fetchall()
        orm.execute(db, "INSERT INTO copies VALUES (1)")
    assert run(file, "SELECT * FROM copies") == []


@pytest.mark.parametrize("has_long_read", [False, True])
def test_a_handler_that_outgrows_sqlites_cache_fails_no_view(
    has_long_read, orm, service, file, broker, report
):
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    viewed = []

    @service.handler(senders="billing")
    def job(what: str, db):
        if has_long_read:
            begin_reading(report)
        orm.execute(db, "INSERT INTO copies VALUES (zeroblob(4000000))")
        viewed.append(run(file, "SELECT count(*) FROM copies"))
        report.rollback()

    broker.run(service, database=orm.database)
    with service.transaction() as db:
        service.send(db, "large", to="billing")
    broker.wait_until_idle()
    assert viewed == [[0]]
    assert run(file, "SELECT count(*) FROM copies") == [1]
