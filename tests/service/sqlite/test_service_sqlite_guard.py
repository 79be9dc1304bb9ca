"""Statements stay compiled between a handler's calls, and none of them gets past the guard."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager, suppress
from itertools import product
from unittest.mock import Mock

import pytest
from sqlalchemy import create_engine, text

from ciphermq import Outbox, Receipts, Service
from ciphermq.errors import UsageError
from ciphermq.service.sqlite.file_database import SqliteFileDatabase, _guarding
from ciphermq.service.sqlite.guard import SqliteGuard
from ciphermq.service.sqlite.standing_authoriser import StandingAuthoriser
from support.queues.services import Order, billing_service, invoices, place

pytestmark = pytest.mark.extended

CONTROLS = [
    "COMMIT",
    "END",
    "ROLLBACK",
    "BEGIN IMMEDIATE",
    "SAVEPOINT ciphermq",
    "RELEASE ciphermq",
    "ROLLBACK TO ciphermq",
]
INSERT = "INSERT INTO invoices VALUES (1)"
ROLLS_BACK = "INSERT OR ROLLBACK INTO strict VALUES (NULL)"
LARGE = bytes(100_000)


class Handler:
    """A running service, whose handler calls the functions that a test gives it."""

    def __init__(self, broker, database):
        self.service = billing_service()
        self.service.on_start(lambda db: db.execute("CREATE TABLE strict (x NOT NULL)"))
        self.connections = set()
        self._broker = broker
        self._next = []

        @self.service.handler(senders="billing")
        def handle(order: Order, db):
            self.connections.add(db)
            if self._next:  # a second attempt does nothing, and succeeds
                self._next.pop()(db)

        broker.run(self.service, database=database)

    def call(self, function):
        self._next.append(function)
        place(self.service, 1)
        self._broker.wait_until_idle()

    def is_refused(self, function):
        try:
            self.call(function)
        except UsageError:
            self._broker.wait_until_idle(allow_errors=True)
            return True
        return False


@pytest.fixture
def handler(file, broker):
    return Handler(broker, file)


@contextmanager
def guarded_calls(file, on_connect=()):
    """Yield a handler's connection, and a context manager that stands for one call on it."""
    database = SqliteFileDatabase(file, Mock(), Receipts(), on_connect)
    with database.inbox() as inbox:
        store = inbox.durable_store

        @contextmanager
        def call():
            with store.transaction() as db, _guarding(db) as guard:
                yield guard

        yield store.connection, call


def run_each(db, *statements):
    """Run the statements as an application that ignores all errors does."""
    for statement in statements:
        with suppress(sqlite3.Error):
            db.execute(statement)


def test_later_calls_compile_no_statement_again(file, broker, monkeypatch):
    compiled = []
    authorise = StandingAuthoriser._authorise

    def note(self, action, table, *details):
        if action == sqlite3.SQLITE_INSERT and table == "invoices":
            compiled.append(table)
        return authorise(self, action, table, *details)

    monkeypatch.setattr(StandingAuthoriser, "_authorise", note)
    handler = Handler(broker, file)
    for _ in range(3):
        handler.call(lambda db: db.execute(INSERT))
    assert compiled == ["invoices"]
    assert invoices(handler.service) == [1, 1, 1]


@pytest.mark.long
def test_a_handler_cannot_repeat_the_services_own_statements(handler):
    for control in CONTROLS:
        # The service has now run all its statements on this connection: the ROLLBACK for the
        # previous refusal, and the others for the attempt that followed.
        handler.call(lambda db: None)
        assert handler.is_refused(lambda db, it=control: run_each(db, INSERT, it, INSERT)), control
        assert invoices(handler.service) == [], control
    assert len(handler.connections) == 1


def test_statements_that_were_cached_between_two_calls_are_refused(file):
    """An application may retain a handler's `db`, or cache statements in an `on_connect` hook."""
    service = Service("billing", database=file)
    hooks = [lambda db: run_each(db, *CONTROLS)]
    with service.transaction() as db:
        db.execute("CREATE TABLE invoices (id)")
    for control, is_retained in product(CONTROLS, (False, True)):
        with guarded_calls(file, hooks) as (db, call):
            if is_retained:
                with call():
                    pass
                run_each(db, control)
                db.rollback()
            with pytest.raises(UsageError, match="commits when"), call():
                run_each(db, INSERT, control, INSERT)
        assert invoices(service) == [], control


@pytest.mark.parametrize("replaces_trace", [False, True])
def test_an_earlier_calls_statement_writes_nothing_after_sqlites_rollback(replaces_trace, handler):
    writes = ("SAVEPOINT mine", INSERT, "RELEASE mine", INSERT)

    def fail(db):
        if replaces_trace:
            db.set_trace_callback(lambda _: None)
        run_each(db, ROLLS_BACK, *writes)

    handler.call(lambda db: run_each(db, *writes))
    assert handler.is_refused(fail)
    assert invoices(handler.service) == [1, 1]


@pytest.mark.parametrize("authoriser", [None, lambda *_: sqlite3.SQLITE_OK])
def test_a_handlers_own_authoriser_ends_with_its_call(authoriser, handler):
    def cache_commit(db):
        db.set_authorizer(authoriser)
        with pytest.raises(sqlite3.ProgrammingError):
            db.execute("COMMIT", ["one value too many"])  # compiled and cached, but not run

    handler.call(lambda db: run_each(db, INSERT))
    handler.call(cache_commit)
    assert handler.is_refused(lambda db: run_each(db, INSERT, "COMMIT"))
    assert invoices(handler.service) == [1]


def test_the_guard_notices_a_deferral_of_foreign_keys_in_each_call(file):
    with guarded_calls(file) as (db, call):
        for _ in range(3):
            with call() as guard:
                assert not guard.has_state
                db.execute("PRAGMA defer_foreign_keys = ON")
                assert guard.has_state


def test_a_views_cached_commit_is_refused_on_an_orms_connection(file, broker):
    engine = create_engine(f"sqlite:///{file}", pool_size=1, max_overflow=0)
    service = Service("billing", database=engine, identity=broker.identity("billing"))
    with engine.begin() as view:
        view.execute(text("CREATE TABLE invoices (id)"))
    for _ in range(2):
        with closing(engine.raw_connection()) as view:
            raw = view.driver_connection
            raw.execute("BEGIN")
            raw.execute("COMMIT")
        with pytest.raises(UsageError, match="commits when"), service.transaction():
            run_each(raw, INSERT, "COMMIT")
    assert raw.execute("SELECT * FROM invoices").fetchall() == []
    engine.dispose()


def test_a_send_is_not_traced_but_later_statements_are(file, broker, monkeypatch):
    service = Service("billing", database=file, identity=broker.identity("billing"))
    with service.transaction() as db:
        run_each(db, "CREATE TABLE invoices (id)", "CREATE TABLE strict (x NOT NULL)")
    traced = []
    trace = SqliteGuard.trace

    def note(self, statement):
        traced.append(statement)
        trace(self, statement)

    monkeypatch.setattr(SqliteGuard, "trace", note)
    with pytest.raises(UsageError, match="roll the whole"), service.transaction() as db:
        service.send(db, b"small", to="billing")
        run_each(db, INSERT, ROLLS_BACK, INSERT)
        with pytest.raises(UsageError):
            service.send(db, LARGE, to="billing")
    assert INSERT in traced
    assert not [each for each in traced if "ciphermq_outbox_waiting" in each]
    assert invoices(service) == []
    with closing(sqlite3.connect(file)) as db:
        assert db.execute("SELECT * FROM ciphermq_outbox_waiting").fetchall() == []


def test_tracing_goes_on_once_sqlite_has_rolled_back(file):
    """A cached ``SAVEPOINT`` may begin a new transaction, in which a send must be stopped too."""
    with guarded_calls(file) as (db, call):
        db.execute("CREATE TABLE strict (x NOT NULL)")
        with pytest.raises(UsageError, match="roll the whole"), call() as guard:
            run_each(db, "SAVEPOINT mine")
            assert guard.may_stop_tracing
            run_each(db, ROLLS_BACK, "SAVEPOINT mine")
            assert not guard.may_stop_tracing


def test_a_send_leaves_the_applications_trace_callback_in_place(file, broker):
    service = Service("billing", database=file, identity=broker.identity("billing"))
    traced = []
    with service.transaction() as db:
        db.set_trace_callback(traced.append)
        service.send(db, LARGE, to="billing")
        db.execute("SELECT 1")
        assert traced[-1] == "SELECT 1"


def test_sends_make_a_handler_compile_no_statement_again(handler, monkeypatch):
    def send(db):
        handler.service.send(db, Order(2), to="billing")

    install = Mock()
    handler.call(send)
    monkeypatch.setattr(StandingAuthoriser, "_install", install)
    handler.call(send)
    install.assert_not_called()


def test_only_a_services_new_file_gets_smaller_pages(tmp_path):
    def page_size(name):
        with closing(sqlite3.connect(tmp_path / name)) as db:
            return db.execute("PRAGMA page_size").fetchone()[0]

    Outbox(tmp_path / "outbox.db", plaintext=True).close()
    for name in ("outbox.db", "service.db"):
        with Service("billing", database=tmp_path / name).transaction():
            pass
    assert (page_size("outbox.db"), page_size("service.db")) == (32768, 16384)
