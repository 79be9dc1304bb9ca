"""What is special about Django and SQLAlchemy on SQLite. The conformance suite has the rest."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from django.core.management.color import no_style
from django.db import transaction
from sqlalchemy import StaticPool, create_engine, event, text
from sqlalchemy.orm import sessionmaker

from ciphermq import Service
from ciphermq.errors import UsageError
from support.sql.databases import django_connection

pytestmark = pytest.mark.extended

TABLES = """
    CREATE TABLE parent (id integer PRIMARY KEY); INSERT INTO parent VALUES (1);
    CREATE TABLE child (parent integer REFERENCES parent DEFERRABLE INITIALLY DEFERRED)
"""


def django_on(name, **options):
    engine = "django.db.backends.sqlite3"
    return django_connection("postgresql://", ENGINE=engine, NAME=name, OPTIONS=options)


def rows(file, query):
    with closing(sqlite3.connect(file)) as db:
        return [row[0] for row in db.execute(query)]


ORMS = ["django", "session", "session that sends BEGIN", "engine", "session with autocommit=False"]


@pytest.fixture(params=ORMS)
def orm(request, file, journal):
    """The service's `database`, the application's own transaction, and a function for SQL."""
    with closing(sqlite3.connect(file)) as db:
        db.executescript(TABLES)
    if request.param == "django":
        with closing(django_on(f"file:{file}?mode=rw")) as made:
            yield made, lambda: transaction.atomic(made.alias), lambda db, q: db.cursor().execute(q)
        return
    engine = create_engine(f"sqlite:///{file}", pool_size=1, max_overflow=0)

    @event.listens_for(engine, "connect")
    def set_up(raw, _):
        raw.executescript("PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF")
        if "BEGIN" in request.param:
            raw.isolation_level = None
        if "autocommit" in request.param:
            raw.autocommit = False

    if "BEGIN" in request.param:
        event.listen(engine, "begin", lambda db: db.exec_driver_sql("BEGIN"))
    made = engine if request.param == "engine" else sessionmaker(engine)
    yield made, made.begin, lambda db, sql: db.execute(text(sql))
    engine.dispose()


def test_jobs_commit_durably_and_a_deferred_key_fails_only_its_own(orm, file, journal, broker):
    database, begin, execute = orm
    service = Service("billing", database=database, identity=broker.identity("billing"))
    levels = []
    file.chmod(0o660)

    @service.handler(senders="billing", concurrency=8)
    def adopt(parent: int, db):
        levels.append(execute(db, "PRAGMA synchronous").fetchone()[0])
        execute(db, f"INSERT INTO child VALUES ({parent})")

    with pytest.raises(KeyError), begin() as db:
        service.send(db or database, 1, to="billing")
        raise KeyError
    with begin() as db:
        sent = [service.send(db or database, parent, to="billing") for parent in (2, 1)]
    broker.run(service, database=database)
    broker.wait_until_idle(allow_errors=True)
    assert [service.state(each).status for each in sent] == ["rejected", "done"]
    assert rows(file, "SELECT parent FROM child") == [1]
    assert set(levels) == {3}
    assert (file.stat().st_mode & 0o777, rows(file, "PRAGMA journal_mode")) == (0o660, [journal])


@pytest.mark.parametrize("orm", ["django", "session"], indirect=True)
def test_a_full_disk_uses_no_attempts(orm, file, broker):
    database, _, execute = orm
    service, calls = Service("billing", database=database), []

    @service.handler(senders="billing")
    def store(what: str, db):
        calls.append(what)
        execute(db, f"PRAGMA max_page_count = {1 if len(calls) < 5 else 10**6}")
        execute(db, "CREATE TABLE large AS SELECT zeroblob(500000)")

    broker.run(service, database=database)
    with service.transaction() as db:
        sent = service.send(db, "job", to="billing")
    broker.wait_until_idle()
    assert (service.state(sent).status, len(calls)) == ("done", 5)


def test_no_writer_comes_between_a_views_read_and_its_write(file, journal):
    with closing(django_on(file)) as view, closing(sqlite3.connect(file, timeout=0)) as relay:
        relay.executescript(TABLES)
        Service("billing", database=view)
        with transaction.atomic(view.alias), view.cursor() as cursor:
            cursor.execute("SELECT * FROM child")
            with pytest.raises(sqlite3.OperationalError, match="locked"), relay:
                relay.execute("INSERT INTO child VALUES (1)")
            cursor.execute("INSERT INTO child VALUES (1)")


def test_djangos_flush_leaves_an_empty_outbox_that_works(file, broker):
    from ciphermq.django import cleanup

    with closing(django_on(file)) as connection:
        cleanup.install(connection)
        service = Service("billing", database=connection, identity=broker.identity("billing"))
        handled = []

        @service.handler(senders="billing")
        def job(what: str, db):
            transaction.on_commit(lambda: handled.append(what), db.alias)

        for what in ("flushed", "kept"):
            connection.ops.execute_sql_flush(connection.ops.sql_flush(no_style(), []))
            with service.transaction() as db:
                service.send(db, what, to="billing")
        with pytest.raises(UsageError, match="atomic"):
            service.send(connection, "alone", to="billing")
        broker.run(service, database=connection)
        broker.wait_until_idle()
    assert handled == ["kept"]


def test_databases_that_no_relay_could_share_are_refused(file, broker):
    identity = broker.identity("billing")
    for database in (django_on(":memory:"), sessionmaker(create_engine("sqlite://"))):
        service = Service("billing", database=database, identity=identity)
        with service.transaction() as db, pytest.raises(UsageError, match="InlineBroker"):
            service.send(db, "job", to="billing")
        with pytest.raises(UsageError, match="InlineBroker"):
            broker.run(service, database=database)
    engine = create_engine(f"sqlite:///{file}", poolclass=StaticPool)
    with pytest.raises(UsageError, match="StaticPool"):
        broker.run(service, database=engine)
    other = create_engine(f"sqlite:///{file}.other")
    with other.begin() as db, pytest.raises(UsageError, match=r"\.other"):
        Service("billing", database=engine, identity=identity).send(db, "job", to="billing")


async def test_mysql_is_refused_by_name(file):
    url = "mysql+pymysql://user:secret@localhost/shop"
    # No driver of MySQL is installed, and the refusal comes before any connection.
    engine = create_engine(url, module=sqlite3)
    django = django_on(file)
    django.vendor = "mysql"
    for database in (url, engine, sessionmaker(engine), django):
        with pytest.raises(UsageError, match="MySQL") as caught:
            await Service("billing", database=database).run()
        assert "secret" not in str(caught.value)
