"""A service on a `scoped_session` or on Flask-SQLAlchemy, and a session's commit listeners."""

from __future__ import annotations

import asyncio
import itertools
import shutil
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest
from flask import Flask, current_app, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Column, Text, create_engine, event, text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import declarative_base, scoped_session, sessionmaker

from ciphermq import Service
from ciphermq.errors import UsageError
from support.user.pages import ROOT, programs

pytestmark = pytest.mark.extended

Base = declarative_base()


class Note(Base):
    __tablename__ = "notes"
    what = Column(Text, primary_key=True)


def create_app(db, url):
    app = Flask("billing")
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db.init_app(app)
    return app


def stored(engine):
    with engine.connect() as connection:
        return sorted(connection.scalars(text("SELECT what FROM notes")))


@pytest.fixture
def engine(where):
    is_url = isinstance(where, str)
    made = create_engine(where.replace(":", "+psycopg:", 1) if is_url else f"sqlite:///{where}")
    Base.metadata.create_all(made)
    yield made
    made.dispose()


@pytest.fixture
def site(engine, broker):
    db = SQLAlchemy()
    service = Service("billing", database=db, identity=broker.identity("billing"))
    app = create_app(db, engine.url)
    yield SimpleNamespace(db=db, service=service, app=app)
    with app.app_context():
        db.engine.dispose()


def test_flasks_session_is_the_handlers_in_any_context(site, engine, broker):
    db, service = site.db, site.service
    calls, heard = [], []

    @service.handler(senders="billing")
    def job(what: str, session):
        calls.append((db.session() is session, current_app.name, g.get("what")))
        g.what = what
        with site.app.app_context():
            db.session.add(Note(what=f"{what} {len(calls)}"))
            db.session.commit()
        db.session.remove()
        db.session.add(Note(what=f"after {len(calls)}"))
        db.session.commit()
        assert len(calls) > 1

    @event.listens_for(db.session, "after_commit")
    def listener(session):
        if what := g.pop("what", None):
            heard.append(what)
            with service.transaction():
                db.session.add(Note(what="hook"))

    with site.app.app_context():
        for end in (db.session.rollback, db.session.commit):
            service.send(db.session, end.__name__, to="billing")
            end()
    broker.run(service, database=db)
    broker.wait_until_idle(allow_errors=True)
    assert calls == [(True, "billing", None)] * 2
    assert (stored(engine), heard) == (["after 2", "commit 2", "hook"], ["commit"])


def test_a_views_transaction_continues_the_views_session(site, engine, caplog):
    session, heard = site.db.session, []
    event.listen(session, "after_commit", lambda _: heard.append(stored(engine)))
    with site.app.app_context():
        session.add(note := Note(what="first"))
        session.commit()
        for what in ("undone", "kept"):
            with suppress(KeyError), site.service.transaction():
                note.what = what
                session.commit()
                with site.service.transaction():
                    site.service.send(session, what, to="billing")
                assert stored(engine) == ["first"]
                if what == "undone":
                    raise KeyError
        note.what = "last"
        session.commit()
        assert session.scalar(text("SELECT count(*) FROM ciphermq_outbox_waiting")) == 1
    assert heard == [["first"], ["kept"], ["last"]]
    assert "nothing is sent" not in caplog.text


def test_a_scoped_session_may_get_its_engine_late(engine, broker):
    session, calls = scoped_session(sessionmaker()), []
    service = Service("billing", database=session)

    @service.handler(senders="billing")
    def job(what: str, db):
        calls.append(what)
        session.add(Note(what=f"{what} {len(calls)}"))
        session.commit()
        assert len(calls) > 1

    with pytest.raises(UsageError, match="configure"):
        service.transaction()
    session.configure(bind=engine)
    broker.run(service, database=session)
    with service.transaction():
        service.send(session, "job", to="billing")
    broker.wait_until_idle(allow_errors=True)
    assert stored(engine) == ["job 2"]


@pytest.mark.long
@pytest.mark.parametrize("where", ["postgres"], indirect=True)
async def test_an_async_scoped_session_is_the_handlers(engine, broker):
    pool, calls = create_async_engine(engine.url), []
    session = async_scoped_session(async_sessionmaker(pool), asyncio.current_task)
    service = Service("billing", database=session, identity=broker.identity("billing"))

    @service.handler(senders="billing")
    async def job(what: str, db):
        calls.append(what)
        session.add(Note(what=f"{what} {len(calls)}"))
        await session.commit()
        assert len(calls) > 1

    async with service.lifespan():
        session.add(Note(what="view"))
        async with service.transaction():
            await service.send_async(session, "job", to="billing")
        await asyncio.to_thread(broker.wait_until_idle, service, allow_errors=True)
    await pool.dispose()
    assert stored(engine) == ["job 2", "view"]


def test_a_send_with_flasks_db_is_told_to_use_its_session():
    db = SQLAlchemy()
    service = Service("billing", database=db)
    with pytest.raises(UsageError, match=r"service\.send\(db\.session, "):
        service.send(db, "job", to="billing")


def test_the_current_application_counts_and_else_the_newest():
    db = SQLAlchemy()
    service = Service("billing", database=db)
    with pytest.raises(UsageError, match="create_app"):
        service.transaction()
    first, second = (create_app(db, "sqlite://") for _ in range(2))
    with service.transaction():
        assert current_app.config is second.config
    with first.app_context(), service.transaction() as session:
        assert current_app.config is first.config
        assert session.connection().engine is db.engine


@pytest.mark.long
@pytest.mark.parametrize("in_view", [False, True])
def test_paired_listeners_see_every_change_or_are_warned_of_once(in_view, caplog):
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)

    def run(steps):
        session, index = scoped_session(sessionmaker(engine, autoflush=False)), []
        service = Service("billing", database=session)

        @event.listens_for(session, "before_commit")
        def note(db):
            db.fresh = list(db.new)

        @event.listens_for(session, "after_commit")
        def publish(db):
            index.extend(each.what for each in db.fresh)

        if in_view:
            session()
        with service.transaction():
            for number, step in enumerate(steps):
                if step == "add":
                    session.add(Note(what=str(number)))
                elif step == "read":
                    session.execute(text("SELECT 1"))
                elif step.endswith("joined add"):
                    with suppress(KeyError), service.transaction():
                        session.add(Note(what=str(number)))
                        session.commit()
                        if step.startswith("undone"):
                            raise KeyError
                else:
                    getattr(session, step)()
        session.remove()
        return sorted(index)

    kinds = ("add", "commit", "rollback", "read", "joined add", "undone joined add")
    for steps in itertools.product(kinds, repeat=3):
        caplog.clear()
        index, rows = run(steps), stored(engine)
        warnings = caplog.text.count("after_commit")
        assert set(index) <= set(rows), steps
        assert index == rows or warnings == 1, steps
        if sum("add" in step for step in steps) == len(rows) == 1:
            assert not warnings, steps
        with engine.begin() as connection:
            connection.execute(text("DELETE FROM notes"))


def test_work_that_is_left_in_info_still_reaches_before_commit():
    sessions, handled = sessionmaker(create_engine("sqlite://")), []
    event.listen(sessions, "before_commit", lambda db: handled.extend(db.info.pop("events", ())))
    event.listen(sessions, "after_commit", lambda db: handled.append("committed"))
    with Service("billing", database=sessions).transaction() as db:
        db.commit()
        db.info["events"] = ["paid"]
    assert handled == ["paid", "committed"]


@pytest.mark.parametrize("is_joined", [False, True])
def test_each_commit_reaches_a_listener_whose_work_is_outside_the_session(is_joined):
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    session, events, handled, index = scoped_session(sessionmaker(engine)), [], [], []
    event.listen(session, "before_commit", lambda db: db.info.update(new=list(db.new)))
    event.listen(session, "after_commit", lambda db: index.extend(db.info["new"]))

    @event.listens_for(session, "before_commit")
    def handle_events(db):
        handled.extend(events)
        events.clear()

    if is_joined:
        session()
    with Service("billing", database=session).transaction() as db:
        db.add(note := Note(what="order"))
        db.commit()
        events.append("paid")
        db.commit()
    assert (handled, index) == (["paid"], [note])


@pytest.mark.parametrize("is_joined", [False, True])
def test_the_end_of_a_block_keeps_a_note_that_is_outside_the_session(is_joined):
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    session, noted, index = scoped_session(sessionmaker(engine)), {}, []
    event.listen(session, "before_commit", lambda db: noted.update(new=list(db.new)))
    event.listen(session, "after_commit", lambda _: index.extend(noted["new"]))
    if is_joined:
        session()
    with Service("billing", database=session).transaction() as db:
        db.add(note := Note(what="order"))
        db.commit()
    assert index == [note]


@pytest.mark.long
def test_the_flask_guides_test_passes(tmp_path):
    jobs, worker, test = programs("services/flask")
    shutil.copytree(ROOT / "examples/flask_service/blog", tmp_path / "blog")
    (tmp_path / "blog/jobs.py").write_text(jobs)
    program = f"{worker}\n{test}\ntest_words_are_counted()"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
