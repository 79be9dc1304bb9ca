"""Work that an application defers until `after_commit`, however its other listeners clean up."""

from __future__ import annotations

import itertools
import sys
from contextlib import contextmanager, suppress

import pytest
from sqlalchemy import create_engine, event, inspect, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker

from ciphermq import Service
from ciphermq.service.orm.session_notes import SessionNotes

pytestmark = pytest.mark.extended

CLEAN_UPS = ["after_rollback", "after_soft_rollback", "after_transaction_end"]
STEPS = ("add", "commit", "rollback")
PROGRAMS = [("add", "commit", *steps, "commit") for steps in itertools.product(STEPS, repeat=2)]
PROGRAMS.append(("add", "commit", "add", "rollback", "add", "commit", "add", "rollback", "commit"))
CASES = list(
    itertools.product(("own", "view", "joined"), CLEAN_UPS, ("info", "attribute", "outside"))
)


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    number: Mapped[int] = mapped_column(primary_key=True)


class Application:
    """Stores the same row again and again, and defers one piece of work for each."""

    def __init__(self, engine, clean_up, place):
        self.session = scoped_session(sessionmaker(engine))
        self.done = []
        self._outside = {}
        self._place = place
        event.listen(self.session, "after_commit", self._run)
        event.listen(self.session, clean_up, self._drop)

    def _holder(self, session):
        return {"info": session.info, "attribute": vars(session)}.get(self._place, self._outside)

    def _run(self, session):
        self.done += self._holder(session).pop("deferred", {}).get("mail", [])

    def _drop(self, session, *_):
        self._holder(session).get("deferred", {}).get("mail", []).clear()

    def add(self, db, number=1):
        db.execute(text("INSERT INTO notes VALUES (:number)"), {"number": number})
        self._holder(db).setdefault("deferred", {}).setdefault("mail", []).append(number)


@pytest.fixture
def engine():
    made = create_engine("sqlite://")
    with made.begin() as db:
        db.exec_driver_sql("CREATE TABLE notes (number integer)")
    yield made
    made.dispose()


def take_rows(engine):
    with engine.begin() as db:
        rows = list(db.scalars(text("SELECT number FROM notes")))
        db.execute(text("DELETE FROM notes"))
    return rows


@contextmanager
def block_of(service, session, kind):
    if kind == "view":
        session()
    with service.transaction() as db:
        if kind == "joined":
            with service.transaction():
                yield db
        else:
            yield db
    session.remove()


@pytest.mark.parametrize(("kind", "clean_up", "place"), CASES)
def test_each_stored_row_gets_its_work_once(kind, clean_up, place, engine, caplog):
    application = Application(engine, clean_up, place)
    service = Service("billing", database=application.session)
    for program, is_repeated in itertools.product(PROGRAMS, (False, True)):
        with block_of(service, application.session, kind) as db:
            for number, step in enumerate(program):
                if step == "add":
                    application.add(db, 1 if is_repeated else number)
                else:
                    getattr(db, step)()
            assert application.done == []
        rows, has_warned = take_rows(engine), "after_commit" in caplog.text
        if place == "outside" and has_warned:
            assert set(application.done) <= set(rows), program
        else:
            assert (application.done, has_warned) == (rows, False), program
        application.done.clear()


def test_work_outside_the_session_is_done_after_a_single_commit(engine, caplog):
    application = Application(engine, "after_transaction_end", "outside")
    with Service("billing", database=application.session).transaction() as db:
        application.add(db)
        db.commit()
    assert (application.done, caplog.text) == ([1], "")


@pytest.mark.parametrize("kind", ["view", "joined"])
def test_work_that_the_end_of_a_savepoint_drops_gets_a_warning(kind, engine, caplog):
    application = Application(engine, "after_transaction_end", "outside")
    service = Service("billing", database=application.session)
    for _ in range(2):
        with block_of(service, application.session, kind) as db:
            application.add(db)
    assert caplog.text.count("`transaction.parent`") == 1


def test_work_survives_a_listener_that_resets_it_at_each_begin(engine):
    application = Application(engine, "after_begin", "info")
    with Service("billing", database=application.session).transaction() as db:
        for number in (1, 2, 3):
            application.add(db, number)
            db.commit()
    assert application.done == [1, 2, 3]


def test_a_failed_block_takes_only_its_own_work_with_it(engine):
    application = Application(engine, "after_rollback", "info")
    service = Service("billing", database=application.session)
    with service.transaction() as db:
        for number in (1, 2, 3):
            with suppress(KeyError), service.transaction():
                application.add(db, number)
                db.commit()
                if number == 2:
                    raise KeyError
    assert application.done == take_rows(engine) == [1, 3]


@pytest.mark.parametrize("kind", ["own", "view", "joined"])
@pytest.mark.parametrize("clean_up", ["after_rollback", "after_soft_rollback", "before_commit"])
def test_the_work_of_a_released_savepoint_is_done_once(kind, clean_up, engine):
    """With `before_commit`, the listener replaces its note of the new objects, as an index does."""
    is_index = clean_up == "before_commit"
    application = Application(engine, "after_rollback" if is_index else clean_up, "info")
    session = application.session
    if is_index:
        event.listen(session, clean_up, lambda db: db.info.update(deferred={"mail": list(db.new)}))
    service = Service("billing", database=session)

    def add(db, number):
        if is_index:
            db.add(Note(number=number))
        else:
            application.add(db, number)

    for steps in itertools.product(("release", "fail", "commit", "rollback"), repeat=2):
        with block_of(service, session, kind) as db:
            for number, step in enumerate(("release", *steps)):
                if step in ("commit", "rollback"):
                    add(db, number)
                    getattr(db, step)()
                    continue
                with suppress(KeyError), db.begin_nested():
                    add(db, number)
                    if step == "fail":
                        raise KeyError
            db.commit()
        done = [inspect(each).identity[0] if is_index else each for each in application.done]
        assert done == take_rows(engine), steps
        application.done.clear()


def test_work_that_moves_to_the_parent_of_a_savepoint_is_done_once(engine):
    sessions, done = sessionmaker(engine), []

    @event.listens_for(sessions, "after_transaction_end")
    def move_to_parent(db, transaction):
        if transaction.nested:
            db.info.setdefault("outer", []).extend(db.info.pop("inner", ()))

    @event.listens_for(sessions, "after_commit")
    def run(db):
        done.extend(db.info.pop("outer", []) + db.info.pop("inner", []))

    with Service("billing", database=sessions).transaction() as db, db.begin_nested():
        db.info["inner"] = [1]
    assert done == [1]


def test_a_record_that_is_replaced_after_its_commit_comes_back_whole(engine):
    """Flask-SQLAlchemy notes its changes in this way."""
    sessions, done = sessionmaker(engine), []
    event.listen(sessions, "after_commit", lambda db: done.extend(db.info.pop("changes").values()))
    with Service("billing", database=sessions).transaction() as db:
        db.info["changes"] = {1: ("alice", "update"), 2: ("bob", "update")}
        db.commit()
        db.info["changes"][1] = ("alice", "delete")
        db.commit()
    assert done == [("alice", "update"), ("alice", "delete"), ("bob", "update")]


@pytest.mark.parametrize("kind", [list, set, dict])
def test_saving_a_growing_note_makes_no_call_for_each_item(kind):
    size, calls = 5000, []
    records = [(str(number), (number, "insert")) for number in range(size)]
    session = sessionmaker()(info={"deferred": kind()})
    note, notes = session.info["deferred"], SessionNotes(session)
    add = note.extend if kind is list else note.update
    add(records[:-1])
    notes.save(None)
    add(records[-1:])
    sys.setprofile(lambda *_: calls.append(None))
    try:
        notes.save(None)
    finally:
        sys.setprofile(None)
    assert len(calls) < size
    assert [(each.notes["info", "deferred"], each.lost) for each in notes.commits] == [(note, {})]


def test_the_end_of_a_transaction_is_reported_after_its_commit(engine):
    sessions, heard = sessionmaker(engine), []
    for name in ("after_commit", "after_transaction_end"):
        event.listen(sessions, name, lambda *_, name=name: heard.append(name))
    with Service("billing", database=sessions).transaction() as db:
        db.execute(text("SELECT 1"))
    assert heard == ["after_commit", "after_transaction_end"]


@pytest.mark.parametrize("clean_up", CLEAN_UPS)
@pytest.mark.parametrize("fails_in", ["handler", "commit"])
def test_a_failed_attempt_leaves_no_work_for_the_next(fails_in, clean_up, where, broker):
    is_url = isinstance(where, str)
    engine = create_engine(where.replace(":", "+psycopg:", 1) if is_url else f"sqlite:///{where}")
    if not is_url:
        event.listen(engine, "connect", lambda raw, _: raw.execute("PRAGMA foreign_keys = ON"))
    with engine.begin() as db:
        db.exec_driver_sql("CREATE TABLE parent (id integer PRIMARY KEY)")
        db.exec_driver_sql("INSERT INTO parent VALUES (2)")
        db.exec_driver_sql(
            "CREATE TABLE notes (number integer REFERENCES parent DEFERRABLE INITIALLY DEFERRED)"
        )
    application, attempts = Application(engine, clean_up, "outside"), itertools.count(1)
    service = Service("billing", database=application.session)

    @service.handler(senders="billing")
    def job(_: str, db):
        attempt = next(attempts)
        application.add(db, attempt)
        db.commit()
        assert attempt > 1 or fails_in == "commit"

    broker.run(service, database=application.session)
    with pytest.raises(IntegrityError), service.transaction() as db:
        application.add(db, 3)
    with service.transaction() as db:
        service.send(db, "job", to="billing")
    broker.wait_until_idle(allow_errors=True)
    assert application.done == take_rows(engine) == [2]
    engine.dispose()
