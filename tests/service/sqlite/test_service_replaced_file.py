"""A service whose SQLite file is deleted, moved or replaced acks nothing more, and ends."""

from __future__ import annotations

import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from ciphermq import Receipts, Service
from ciphermq.errors import InboxError, StoreError
from ciphermq.service import runner
from ciphermq.service.sqlite.file_database import SqliteFileDatabase
from ciphermq.service.sqlite.file_identity import FileIdentity
from ciphermq.testing.services import ServiceThread, wait_while
from support.queues.services import Order, place
from support.sql.databases import django_connection
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended


def delete(file: Path) -> None:
    for each in file.parent.glob(f"{file.name}*"):
        each.unlink()


def replace(file: Path) -> None:
    with closing(sqlite3.connect(backup := file.with_name("backup"))) as db:
        db.execute("CREATE TABLE invoices (id integer)")
    delete(file)
    backup.rename(file)


def move(file: Path) -> None:
    for each in file.parent.glob(f"{file.name}*"):
        each.rename(each.with_name(f"old-{each.name}"))


class Billing:
    """A service that stores invoices, and can be started more than once."""

    def __init__(self, database, execute, broker) -> None:
        self.handled: list[int] = []
        self.during_call = lambda: None
        self.service = Service("billing", database=database)
        self.threads: list[ServiceThread] = []
        self._broker = broker
        self.service.on_start(lambda db: execute(db, "CREATE TABLE IF NOT EXISTS invoices (id)"))

        @self.service.handler(senders=["shop"])
        def bill(order: Order, db) -> None:
            self.handled.append(order.id)
            execute(db, f"INSERT INTO invoices VALUES ({order.id})")
            self.during_call()

    def start(self) -> None:
        identity = self._broker.identity("billing")
        self.threads.append(ServiceThread(self.service, None, identity, self._broker.url))
        wait_while(self.threads[-1].why_not_ready, TIMEOUT)

    def error(self) -> str:
        """Wait until the service has failed, and return its error's text."""
        with pytest.raises((InboxError, StoreError)) as raised:
            until(lambda: not self.threads[-1].check())
        return str(raised.value)

    def unacked(self) -> int:
        with self._broker.connect_sync("billing") as client:
            queue = client.queue_info("billing")
        return queue["messages_ready"] + queue["messages_unacked"]


@pytest.fixture(params=["path", "sqlalchemy", "django"])
def billing(request, file, broker):
    stack = ExitStack()
    if request.param == "path":
        made = Billing(file, lambda db, sql: db.execute(sql), broker)
    elif request.param == "sqlalchemy":
        engine = create_engine(f"sqlite:///{file}")
        stack.callback(engine.dispose)
        made = Billing(sessionmaker(engine), lambda db, sql: db.execute(text(sql)), broker)
    else:
        settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(file), "OPTIONS": {}}
        connection = django_connection("postgresql://", **settings)
        stack.callback(connection.close)
        made = Billing(connection, lambda db, sql: db.cursor().execute(sql), broker)
    with stack:
        yield made
        for thread in made.threads:
            thread.close()


@pytest.fixture
def no_polling(monkeypatch) -> None:
    """Leave it to the message to notice the change."""
    monkeypatch.setattr(runner, "_HUNG_POLL", 3600)
    monkeypatch.setattr(runner, "_STARTING_POLL", 3600)


@pytest.mark.usefixtures("no_polling")
@pytest.mark.parametrize("change", [delete, replace, move])
@pytest.mark.parametrize("during_call", [False, True], ids=["between calls", "during a call"])
def test_the_next_message_stays_in_the_queue(billing, shop, file, change, during_call):
    billing.start()
    place(shop, 1)
    until(lambda: billing.handled == [1] and billing.unacked() == 0)
    if during_call:
        billing.during_call = lambda: change(file)
    else:
        change(file)
    place(shop, 2)
    assert f"{file} was deleted, moved or replaced" in billing.error()
    assert billing.handled == ([1, 2] if during_call else [1])
    assert billing.unacked() == 1


@pytest.mark.parametrize(
    ("billing", "error"),
    # Only with a path does a connection of our own follow the Outbox's check at the start.
    [
        ("path", InboxError),
        ("sqlalchemy", InboxError),
        ("django", InboxError),
        ("path", StoreError),
    ],
    indirect=["billing"],
)
def test_the_error_names_a_replacement_that_sqlite_notices_first(billing, file, monkeypatch, error):
    check = FileIdentity.check

    def replace_after_the_check(identity: FileIdentity, failure) -> None:
        check(identity, failure)
        if failure is not error:
            return
        monkeypatch.setattr(FileIdentity, "check", check)
        (half_copied := file.with_name("backup")).write_bytes(b"no database" * 1000)
        delete(file)
        half_copied.rename(file)

    monkeypatch.setattr(FileIdentity, "check", replace_after_the_check)
    with pytest.raises(error, match="was deleted, moved or replaced") as raised:
        billing.start()
    assert "not a database" in str(raised.value.__cause__)


def test_an_idle_service_ends_and_starts_again_with_a_new_file(billing, shop, file):
    billing.start()
    delete(file)
    assert "deleted" in billing.error()
    place(shop, 1)
    billing.start()
    until(lambda: billing.handled == [1] and billing.unacked() == 0)
    with closing(sqlite3.connect(file)) as db:
        assert db.execute("SELECT id FROM invoices").fetchall() == [(1,)]


@pytest.mark.usefixtures("no_polling")
def test_a_transaction_of_the_application_is_refused(billing, file):
    billing.start()
    delete(file)
    with pytest.raises(StoreError, match="deleted"):
        place(billing.service, 1, to="shop")


def test_a_failed_call_leaves_a_restored_file_alone(file, broker):
    """A connection to the restored file would copy the former file's write-ahead log into it."""
    database = SqliteFileDatabase(file, lambda: broker.identity("billing"), Receipts(), ())
    database.open()
    restored = file.read_bytes()
    (backup := file.with_name("backup")).write_bytes(restored)
    with database.inbox():  # creates the Inbox's tables, which stay in the log
        backup.rename(file)
        assert not database.is_locked()
    assert file.read_bytes() == restored
