"""`InlineBroker` in the test set-ups of SQLAlchemy, FastAPI, Flask and pytest."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
from django.db import transaction
from fastapi import FastAPI
from flask import Flask, current_app
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import StaticPool, create_engine, event, inspect, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from ciphermq import Service
from ciphermq.errors import UsageError
from ciphermq.testing import InlineBroker
from support.sql.databases import django_connection

pytestmark = pytest.mark.extended

CREATE = text("CREATE TABLE IF NOT EXISTS notes (what text)")
INSERT = text("INSERT INTO notes VALUES (:what)")
SELECT = text("SELECT what FROM notes")


@pytest.fixture(params=["memory", "file", "psycopg", "psycopg2"])
def engine(request, tmp_path):
    if request.param == "memory":
        options = {"check_same_thread": False}
        engine = create_engine("sqlite://", poolclass=StaticPool, connect_args=options)
    elif request.param == "file":
        engine = create_engine(f"sqlite:///{tmp_path}/app.db")
    else:
        url = request.getfixturevalue("database").url
        engine = create_engine(url.replace(":", f"+{request.param}:", 1))
    with engine.begin() as connection:
        connection.execute(CREATE)
    yield engine
    engine.dispose()


@pytest.mark.parametrize("how", ["own session", "configure", "use", "other engine"])
def test_handlers_work_inside_sqlalchemys_rollback_recipe(engine, how):
    sessions = sessionmaker(create_engine("sqlite://") if how == "other engine" else engine)
    service = Service("app", database=sessions)
    seen = []

    @service.handler(senders="app")
    def job(what: str, db):
        seen.append(db.scalars(SELECT).all())
        event.listen(db, "after_commit", lambda _: seen.append("hook"))
        db.execute(INSERT, {"what": what})
        db.commit()
        seen.append("returns")

    with InlineBroker() as inline, engine.connect() as connection:
        connection.execute(INSERT, {"what": "fixture"})
        if how == "configure":
            sessions.configure(bind=connection)
        elif how == "use":
            inline.use(service, database=connection)
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            service.send(session, "undone", to="app")
            session.rollback()
            service.send(session, "job", to="app")
            session.commit()
            inline.run_until_idle(service)
            assert session.scalars(SELECT).all() == ["fixture", "job"]
        assert [each.text for each in inline.sent(service)] == ["job"]
        assert seen == [["fixture"], "returns", "hook"]
        connection.rollback()
        assert inline.sent(service) == connection.scalars(SELECT).all() == []


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
def test_the_rollback_recipe_does_not_hide_a_forgotten_commit(engine, mode):
    service = Service("app", database=sessionmaker(engine))
    handled = []

    @service.handler(senders="app")
    def job(what: str, db):
        handled.append(what)
        if what == "job":
            service.send(db, "next", to="app")

    with InlineBroker() as inline, engine.connect() as connection:
        connection.execute(INSERT, {"what": "fixture"})
        session = Session(connection, join_transaction_mode=mode)
        service.send(session, "lost", to="app")
        session.close()
        with session.begin_nested():
            service.send(session, "job", to="app")
        with pytest.raises(AssertionError, match="not committed"):
            inline.run_until_idle(service)
        session.commit()
        inline.run_until_idle(service)
        assert [each.text for each in inline.sent(service)] == handled == ["job", "next"]


@pytest.mark.parametrize("has_sessions", [False, True])
@pytest.mark.parametrize("place", ["file", "memory", "static memory"])
def test_a_handlers_second_session_on_sqlite_reads_but_cannot_write(tmp_path, place, has_sessions):
    url = f"sqlite:///{tmp_path}/app.db?timeout=0" if place == "file" else "sqlite://"
    engine = create_engine(url, poolclass=StaticPool if "static" in place else None)
    with engine.begin() as connection:
        connection.execute(CREATE)
    service = Service("app", database=sessionmaker(engine) if has_sessions else engine)

    @service.handler(senders="app")
    def job(what: str, db):
        if what == "writes":
            with Session(engine) as other, other.begin():
                other.execute(INSERT, {"what": what})
        db.execute(INSERT, {"what": what})
        with Session(engine) as other:
            other.execute(SELECT).all()
        if what == "rolls back":
            (db.connection() if has_sessions else db).rollback()

    with InlineBroker() as inline, Session(engine) as session:
        inline.deliver(service, "reads", sender="app")
        for what in ("writes", "rolls back"):
            with pytest.raises((UsageError, OperationalError)):
                inline.deliver(service, what, sender="app")
        assert session.scalars(SELECT).all() == ["reads"]
    engine.dispose()


def test_handlers_stay_out_of_a_database_that_the_test_has_replaced(engine, tmp_path):
    production = create_engine(f"sqlite:///{tmp_path}/production.db")
    service = Service("app", database=sessionmaker(production))

    @service.handler(senders="app")
    def job(what: str, db):
        db.execute(INSERT, {"what": what})

    with InlineBroker() as inline, Session(engine) as session:
        service.send(session, "job", to="app")
        session.commit()
        with pytest.raises(UsageError, match="another database"):
            inline.run_until_idle(service)
        inline.use(service, database=sessionmaker(engine))
        inline.run_until_idle(service)
        assert session.scalars(SELECT).all() == ["job"]
    assert not (tmp_path / "production.db").exists()


def test_a_failed_commit_hook_reaches_the_test_and_leaves_the_message_done(engine):
    service = Service("app", database=sessionmaker(engine))

    @service.handler(senders="app")
    def job(what: str, db):
        db.execute(INSERT, {"what": what})
        event.listen(db, "after_commit", lambda _: 1 / 0)

    with InlineBroker() as inline, Session(engine) as session:
        service.send(session, "job", to="app")
        with pytest.raises(AssertionError, match="not committed"):
            inline.run_until_idle(service)
        session.commit()
        with pytest.raises(ZeroDivisionError):
            inline.run_until_idle(service)
        inline.run_until_idle(service)
        assert session.scalars(SELECT).all() == ["job"]


@pytest.mark.filterwarnings("ignore:Using `httpx`")
# psycopg refuses the default loop of Windows, on which the test client runs.
@pytest.mark.parametrize("driver", ["asyncpg", pytest.param("psycopg", marks=pytest.mark.posix)])
def test_async_handlers_run_with_and_without_a_test_clients_lifespan(database, driver):
    from fastapi.testclient import TestClient

    engine = create_async_engine(database.url.replace(":", f"+{driver}:", 1))
    service = Service("app", database=async_sessionmaker(engine))
    app = FastAPI(lifespan=service.lifespan)

    @service.on_start
    async def create(db):
        await db.execute(CREATE)
        await db.execute(INSERT, {"what": "start"})

    @service.handler(senders="app")
    async def job(what: str, db):
        await db.execute(INSERT, {"what": str(int(what))})

    @app.post("/")
    async def route(what: str):
        async with service.transaction() as db:
            await service.send_async(db, what, to="app")

    with InlineBroker() as suite:
        suite.deliver(service, "0", sender="app")
        with TestClient(app) as client, ExitStack() as exits:
            exits.callback(client.portal.call, engine.dispose)
            for what in "12":
                with InlineBroker() as inline:
                    client.post("/", params={"what": what})
                    inline.run_until_idle(service)
            with pytest.raises(ValueError, match="three"):
                suite.deliver(service, "three", sender="app")
    assert [row[0] for row in database.rows(str(SELECT))] == ["start", "0", "start", "1", "2"]
    assert not database.rows("SELECT 1 FROM pg_tables WHERE tablename LIKE 'ciphermq%'")
    assert not database.rows("SELECT 1 FROM pg_largeobject_metadata")


async def test_an_async_handler_runs_in_the_tests_task(database):
    service = Service("app", database=database.url)
    tasks = []

    @service.handler(senders="app")
    async def job(what: str, db):
        tasks.append(asyncio.current_task())

    with InlineBroker() as inline:
        with pytest.raises(UsageError, match="deliver_async"):
            inline.deliver(service, "", sender="app")
        await inline.deliver_async(service, "", sender="app")
    assert tasks == [asyncio.current_task()]


def test_each_flask_application_has_its_own_database_in_memory():
    db = SQLAlchemy()
    service = Service("app", database=db)

    @service.handler(senders="app")
    def job(what: str, _db):
        db.session.execute(INSERT, {"what": f"{what} in {current_app.name}"})
        db.session.commit()

    def route():
        service.send(db.session, "mail", to="app")
        db.session.commit()
        with service.transaction() as session:
            service.send(session, "export", to="app")
        service.send(db.session, "undone", to="app")
        db.session.rollback()
        return ""

    for name in ("first", "second"):
        app = Flask(name)
        app.config.update(SQLALCHEMY_DATABASE_URI="sqlite://", TESTING=True)
        app.get("/")(route)
        db.init_app(app)
        with InlineBroker() as inline, app.app_context():
            db.session.execute(CREATE)
            app.test_client().get("/")
            inline.run_until_idle(service)
            assert db.session.scalars(SELECT).all() == [f"mail in {name}", f"export in {name}"]
            db.session.remove()
            db.engine.dispose()


def test_flasks_rollback_recipe_does_not_hide_a_forgotten_commit(engine):
    app = Flask("app")
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db = SQLAlchemy(app, session_options={"join_transaction_mode": "create_savepoint"})
    service = Service("app", database=db)

    with InlineBroker() as inline, app.app_context(), engine.connect() as connection:
        connection.execute(INSERT, {"what": "fixture"})
        db.engines[None] = connection
        service.send(db.session, "committed", to="app")
        db.session.commit()
        with service.transaction() as session:
            service.send(session, "block", to="app")
            assert [each.text for each in inline.sent(service)] == ["committed"]
        service.send(db.session, "forgotten", to="app")
        assert [each.text for each in inline.sent(service)] == ["committed", "block"]
        db.session.remove()


def test_a_committed_send_is_listed_during_a_later_transaction(engine):
    service = Service("app", database=engine)
    with InlineBroker() as inline, Session(engine) as session:
        service.send(session, "committed", to="app")
        session.commit()
        service.send(session, "open", to="app")
        assert [each.text for each in inline.sent(service)] == ["committed"]


def test_a_handler_uses_the_database_of_the_tests_flask_application():
    db = SQLAlchemy()
    service = Service("app", database=db)
    apps, seen = [Flask("tested"), Flask("newest")], []
    for app in apps:
        app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
        db.init_app(app)

    @service.handler(senders="app")
    def job(what: str, _db):
        seen.append(current_app.name)

    with InlineBroker() as inline, apps[0].app_context():
        inline.deliver(service, "", sender="app")
    assert seen == ["tested"]


@pytest.mark.parametrize("kind", ["engine", "sessions", "scoped", "rollback recipe"])
@pytest.mark.parametrize("place", ["memory", "file"])
async def test_services_work_on_aiosqlite(tmp_path, place, kind):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'a' if place == 'file' else ''}")
    sessions = async_sessionmaker(engine)
    scoped = async_scoped_session(sessions, asyncio.current_task)
    service = Service("app", database={"engine": engine, "scoped": scoped}.get(kind, sessions))

    @service.handler(senders="app")
    async def job(what: str, db):
        async with service.transaction() as joined:
            await joined.execute(INSERT, {"what": what})
        int(what)

    async with engine.begin() as connection:
        await connection.execute(CREATE)
    try:
        async with engine.connect() as connection:
            with InlineBroker() as inline:
                if kind == "rollback recipe":
                    inline.use(service, database=connection)
                if kind == "scoped":
                    scoped()
                for what in ("1", "fails", "2"):
                    async with service.transaction() as db:
                        await service.send_async(db, what, to="app")
                        assert what not in [each.text for each in inline.sent(service)]
                await inline.run_until_idle_async(service, allow_errors=True)
                assert [each.text for each in inline.sent(service)] == ["1", "fails", "2"]
            assert (await connection.scalars(SELECT)).all() == ["1", "2"]
            assert await connection.run_sync(lambda it: inspect(it).get_table_names()) == ["notes"]
    finally:
        await scoped.remove()
        await engine.dispose()


@pytest.mark.parametrize("engine", ["memory", "file"], indirect=True)
@pytest.mark.parametrize("commits", ["never", "before", "after"])
def test_the_table_of_marks_is_dropped_when_the_broker_stops(engine, commits):
    service = Service("app", database=engine)
    with Session(engine) as session:
        with InlineBroker():
            service.send(session, "", to="app")
            if commits == "before":
                session.commit()
        if commits == "after":
            session.commit()
    assert inspect(engine).get_table_names() == ["notes"]


def test_a_table_of_marks_in_a_locked_file_is_dropped_by_the_next_broker(tmp_path):
    service = Service("app", database=tmp_path / "unused.db")
    with closing(sqlite3.connect(tmp_path / "app.db")) as db, InlineBroker() as outer:
        service.send(db, "outer", to="app")
        db.commit()
        with InlineBroker():
            service.send(db, "inner", to="app")
            db.commit()
            db.execute("BEGIN IMMEDIATE")
        db.rollback()
        assert [each.text for each in outer.sent(service)] == ["outer"]
        outer.stop()
        assert db.execute("SELECT name FROM sqlite_master").fetchall() == []


def test_use_makes_a_fixtures_atomic_block_the_tests_transaction(tmp_path):
    options = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "app.db"}
    with closing(django_connection("postgresql://", **options)) as db, InlineBroker() as inline:
        service = Service("app", database=db)
        with transaction.atomic(db.alias):
            with transaction.atomic(db.alias):
                service.send(db, "uncommitted", to="app")
            assert inline.sent(service) == []
        with transaction.atomic(db.alias):
            inline.use(service, database=db)
            service.send(db, "in the test", to="app")
            assert [each.text for each in inline.sent(service)] == ["uncommitted", "in the test"]


SUITE = """
import ciphermq, pytest

service = ciphermq.Service("shop", database="shop.db")

def send(text):
    with service.transaction() as db:
        service.send(db, text, to="billing")

send("at import")

@pytest.fixture(scope="session", autouse=True)
def a_wide_fixture():
    send("before all")
    yield
    send("after all")

@pytest.fixture(autouse=True)
def a_fixture():
    send("fixture")

def test_that_knows_nothing():
    send("first")

def test_that_looks(ciphermq_inline):
    send("second")
    assert [each.text for each in ciphermq_inline.sent(service)] == ["fixture", "second"]
"""


@pytest.mark.long
def test_one_line_covers_a_pytest_suite_and_its_fixtures(tmp_path):
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["ciphermq.testing.pytest_inline"]')
    (tmp_path / "test_shop.py").write_text(SUITE)
    environment = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-W", "error"],
        cwd=tmp_path,
        env=environment | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, "2 passed" in done.stdout) == (0, True), done.stdout + done.stderr
