"""A service on SQLite costs the application none of its reads and writes."""

from __future__ import annotations

import itertools
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import wrapt
from django.db import transaction
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker

from ciphermq import Service
from ciphermq.database.sqlite.store import SqliteStore
from ciphermq.errors import StoreError, UsageError
from ciphermq.service.sqlite import handler_queue
from ciphermq.testing import InlineBroker
from support.sql.databases import django_connection
from support.waiting import TIMEOUT, scaled, until

pytestmark = pytest.mark.extended

ROWS = 5


@pytest.fixture(autouse=True)
def tables(file):
    with closing(sqlite3.connect(file)) as db, db:
        db.execute("CREATE TABLE notes (number integer)")
        db.executemany("INSERT INTO notes VALUES (?)", [(each,) for each in range(ROWS)])
        db.execute("CREATE TABLE copies (number integer)")


@pytest.fixture
def engine(file):
    made = create_engine(f"sqlite:///{file}")
    yield made
    made.dispose()


def django_on(file, **settings):
    engine = "django.db.backends.sqlite3"
    settings = {"OPTIONS": {}} | settings
    return closing(django_connection("postgresql://", ENGINE=engine, NAME=str(file), **settings))


def run(file, statement, timeout=5):
    with closing(sqlite3.connect(file, timeout=timeout)) as db, db:
        return [row[0] for row in db.execute(statement)]


# --- the file's mode ---


@pytest.mark.parametrize("is_orm", [False, True])
@pytest.mark.parametrize("sharing", ["hard link", "mount point", "mounted directory"])
def test_a_file_with_another_name_keeps_its_mode(
    sharing, is_orm, file, engine, broker, caplog, monkeypatch
):
    if sharing == "hard link":
        file.with_name("other.db").hardlink_to(file)
    else:  # only root can mount a file
        mounted = file if sharing == "mount point" else file.parent
        mounts = file.with_name("mountinfo")
        mounts.write_text(f"36 35 98:0 /srv/shop {mounted} rw,noatime - ext4 /dev/sda1 rw\n")
        monkeypatch.setattr("ciphermq._common.mounts._TABLE", mounts)
    database = engine if is_orm else file
    service = Service("billing", database=database)

    @service.handler(senders="billing")
    def job(what: str, db):
        pass

    broker.run(service, database=database)
    with service.transaction() as db:
        sent = service.send(db, "job", to="billing")
    broker.wait_until_idle()
    assert service.state(sent).status == "done"
    is_shared = sharing != "mounted directory"
    expected = (["delete" if is_shared or is_orm else "wal"], is_shared)
    assert (run(file, "PRAGMA journal_mode"), caplog.text.count("file's directory")) == expected
    assert ("remove the other links" in caplog.text) == (sharing == "hard link")


def test_without_wal_the_relay_keeps_no_reader_out_while_it_waits(file):
    relay = SqliteStore(file, name="outbox", schema=(), failure=StoreError, guest=True)
    statements = []
    relay.connection.set_trace_callback(statements.append)

    def write():
        with relay.transaction() as db:
            db.execute("INSERT INTO copies VALUES (1)")

    with closing(relay), ThreadPoolExecutor(1) as thread:
        with closing(sqlite3.connect(file)) as report:
            rows = report.execute("SELECT * FROM notes")
            writing = thread.submit(write)
            until(lambda: statements.count("BEGIN EXCLUSIVE") > 5)
            assert run(file, "SELECT * FROM copies", timeout=scaled(2)) == []
            rows.close()
        writing.result()
        assert relay.ask("PRAGMA synchronous") == [(3,)]


# --- ATOMIC_REQUESTS ---


@pytest.mark.parametrize("is_set", [False, True])
def test_atomic_requests_is_warned_of_once_and_never_advised(is_set, file, broker, caplog):
    with django_on(file, ATOMIC_REQUESTS=is_set) as connection:
        service = Service("billing", database=connection, identity=broker.identity("billing"))
        for _ in range(2):
            with pytest.raises(UsageError, match="atomic") as caught:
                service.send(connection, "job", to="billing")
            connection.close()
    assert "ATOMIC_REQUESTS" not in str(caught.value)
    assert sum("ATOMIC_REQUESTS" in each for each in caplog.messages) == is_set


# --- loops over a query's rows ---


def write_as_the_relay(file):
    run(file, "PRAGMA user_version = 1")


@pytest.mark.parametrize("write", ["autocommit", "atomic", "send"])
def test_djangos_loop_can_write_after_the_relay_has(write, file, broker):
    run(file, "PRAGMA journal_mode = WAL")
    with django_on(file) as db, db.cursor() as reader:
        service = Service("billing", database=db, identity=broker.identity("billing"))
        for (number,) in reader.execute("SELECT number FROM notes"):
            write_as_the_relay(file)
            if write == "autocommit":
                db.cursor().execute("INSERT INTO copies VALUES (%s)", [number])
                continue
            with transaction.atomic(db.alias):
                if write == "send":
                    service.send(db, number, to="billing")
                db.cursor().execute("INSERT INTO copies VALUES (%s)", [number])
        assert reader.execute("SELECT count(*) FROM copies").fetchall() == [(ROWS,)]


@pytest.mark.parametrize("first", ["insert", "savepoint", "send", "transaction"])
def test_sqlalchemys_loop_can_write_after_the_relay_has(first, file, engine, broker):
    run(file, "PRAGMA journal_mode = WAL")
    session = scoped_session(sessionmaker(engine))
    service = Service("billing", database=session, identity=broker.identity("billing"))
    for number in session.scalars(text("SELECT number FROM notes")):
        write_as_the_relay(file)
        if first == "savepoint":
            session.begin_nested()
        elif first == "send":
            service.send(session, number, to="billing")
        elif first == "transaction":
            with service.transaction():
                pass
        session.execute(text(f"INSERT INTO copies VALUES ({number})"))
        session.commit()
    session.remove()
    assert run(file, "SELECT number FROM copies") == list(range(ROWS))


def test_rows_are_read_ahead_only_for_a_write_and_an_error_keeps_its_place(file):
    read = []

    def checked(number):
        read.append(number)
        return 1 / (ROWS - 1 - number)

    with django_on(file) as db, db.cursor() as reader:
        Service("billing", database=db)
        db.connection.create_function("checked", 1, checked)
        reader.execute("SELECT number, checked(number) FROM notes")
        db.cursor().execute("SELECT * FROM copies")
        assert len(read) < ROWS
        db.cursor().execute("DELETE FROM copies")
        assert [row[0] for row in reader.fetchmany(2)] == [0, 1]
        with pytest.raises(db.Database.Error.__base__, match="user-defined function"):
            reader.fetchall()


class MonitoredConnection(wrapt.ObjectProxy):
    """The proxy that a monitoring agent puts around a connection and its cursors."""

    def cursor(self):
        return wrapt.ObjectProxy(self.__wrapped__.cursor())


def test_a_monitored_cursor_is_read_as_without_a_service(file):
    run(file, "PRAGMA journal_mode = WAL")
    url = f"sqlite:///{file}"
    engine = create_engine(url, creator=lambda: MonitoredConnection(sqlite3.connect(file)))
    Service("billing", database=engine)
    with engine.connect() as db:
        assert db.scalar(text("SELECT count(*) FROM notes")) == ROWS
        for number in db.scalars(text("SELECT number FROM notes")):
            write_as_the_relay(file)
            db.execute(text(f"INSERT INTO copies VALUES ({number})"))
            db.commit()
    engine.dispose()
    assert run(file, "SELECT number FROM copies") == list(range(ROWS))


COMMAND = """
import sqlite3, sys
import django
from django.conf import settings

default = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}
settings.configure(DATABASES={"default": default}, INSTALLED_APPS=["ciphermq.django"])
django.setup()
from django.db import connection

for row in connection.cursor().execute("SELECT number FROM notes"):
    sqlite3.connect(sys.argv[1]).execute("PRAGMA user_version = 1")
    connection.cursor().execute("INSERT INTO copies VALUES (%s)", row)
"""


@pytest.mark.long
def test_a_command_that_never_imports_the_service_can_write_in_a_loop(file, broker):
    broker.run(Service("billing", database=file), database=file)
    subprocess.run([sys.executable, "-c", COMMAND, file], check=True)
    assert run(file, "SELECT number FROM copies") == list(range(ROWS))


def test_an_engine_that_sends_a_plain_begin_is_warned_of(engine, caplog):
    from ciphermq.service.sqlite import alchemy_locking

    alchemy_locking._warn_of_plain_begin.cache_clear()
    event.listen(engine, "begin", lambda db: db.exec_driver_sql("BEGIN"))
    Service("billing", database=engine)
    for _ in range(2):
        with engine.begin():
            pass
    assert caplog.text.count("BEGIN IMMEDIATE") == 1


# --- savepoints ---


@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.parametrize("kind", ["engine", "sessionmaker", "late engine", "flask"])
def test_a_send_in_a_views_first_savepoint_follows_the_view(kind, end, file, engine, broker):
    sessions, extension = sessionmaker(None if kind == "late engine" else engine), SQLAlchemy()
    database = {"engine": engine, "flask": extension}.get(kind, sessions)
    service = Service("billing", database=database, identity=broker.identity("billing"))
    sessions.configure(bind=engine)
    app = Flask("billing")
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    extension.init_app(app)
    connect = {"engine": engine.connect, "flask": extension.session}.get(kind, sessions)
    with app.app_context():
        with connect() as db:
            with db.begin_nested():
                db.execute(text("INSERT INTO copies VALUES (1)"))
                sent = service.send(db, "welcome", to="billing")
            getattr(db, end)()
        is_kept = end == "commit"
        assert (service.state(sent).status == "waiting") == is_kept
        assert len(run(file, "SELECT * FROM copies")) == is_kept
        extension.engine.dispose()


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_plain_sessionmaker_may_make_asynchronous_sessions(is_late, file):
    engine = create_async_engine(f"sqlite+aiosqlite:///{file}")
    sessions = sessionmaker(None if is_late else engine, class_=AsyncSession)
    service = Service("billing", database=sessions)
    sessions.configure(bind=engine)
    try:
        with InlineBroker() as inline:
            async with service.transaction() as db:
                await service.send_async(db, "welcome", to="billing")
            assert [each.text for each in inline.sent(service)] == ["welcome"]
    finally:
        await engine.dispose()


# --- backlogs ---


@pytest.mark.parametrize(
    ("is_orm", "journal"), [(False, "wal"), (True, "wal"), (True, "delete")], indirect=["journal"]
)
def test_a_view_writes_while_many_handlers_have_a_backlog(
    is_orm, journal, file, engine, broker, monkeypatch
):
    monkeypatch.setattr(handler_queue, "_LONGEST_RUN", 0.3)
    database = engine if is_orm else file
    service, topics = Service("billing", database=database), ["a", "b", "c", "d", "e", "f"]
    served, has_ended = [], threading.Event()

    def job(topic: str, db):
        served.append(topic)
        has_ended.wait(0.2)

    for topic in topics:
        service.handler(senders="billing", topic=topic)(job)
    broker.run(service, database=database)
    with service.transaction() as db:
        for _, topic in itertools.product(range(40), topics):
            service.send(db, topic, to="billing", topic=topic)
    try:
        for _ in range(4):
            served.clear()
            until(lambda: len(set(served)) > 1)
            # The view's wait is counted in jobs, because a busy machine slows the jobs down too.
            with closing(sqlite3.connect(file, timeout=TIMEOUT)) as view, view:
                jobs_before = len(served)
                view.execute("INSERT INTO copies VALUES (1)")
                assert len(served) - jobs_before <= 15
        until(lambda: set(served) == set(topics))
    finally:
        has_ended.set()


@pytest.mark.parametrize("has_wal", [False, True])
def test_the_handlers_of_two_workers_leave_gaps_too(has_wal, file, monkeypatch):
    monkeypatch.setattr(handler_queue, "_LONGEST_RUN", 0.05)
    if has_wal:
        file.with_name(f"{file.name}-wal").touch()
    running, overlaps, pauses = [], [], {"one": 0, "two": 0}

    def work(name):
        def data_version():
            pauses[name] += 1
            overlaps.extend(running)

        queue = handler_queue.HandlerQueue()  # each has its own descriptor, as a process would
        while min(pauses.values()) < 3:
            with queue.first(file, data_version):
                running.append(name)
                time.sleep(0.02)
                running.remove(name)

    with ThreadPoolExecutor(2) as workers:
        list(workers.map(work, pauses))
    assert overlaps == []
