"""A service's file, which the application and other processes use too."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing, suppress
from functools import partial

import anyio
import httpx
import pytest
from fastapi import Depends, FastAPI

from ciphermq import Inbox, Message, Outbox, Service
from ciphermq.errors import UsageError
from ciphermq.service.sqlite import guard
from support.queues.services import Order, bill, billing_service, invoices, place
from support.user.pages import blocks
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("annotation", [bytes, str, Message])
def test_a_process_that_only_sends_uses_its_own_transactions(annotation, file, broker):
    service, got = Service("billing", database=file, identity=broker.identity("billing")), []
    with closing(sqlite3.connect(file)) as db:
        db.row_factory = lambda _cursor, row: dict(zip("abc", row, strict=False))
        service.send(db, "rolled back", to="billing")
        db.rollback()
        service.send(db, "top secret", to="billing")
        db.commit()
    assert b"top secret" not in file.read_bytes()

    def handle(payload, db):
        got.append(payload.text if annotation is Message else payload)

    handle.__annotations__["payload"] = annotation
    service.handler(senders="billing")(handle)
    broker.run(service, database=file)
    broker.wait_until_idle()
    assert got == [b"top secret" if annotation is bytes else "top secret"]


def test_a_send_that_would_be_lost_or_commit_alone_is_refused(file, broker):
    service = Service("billing", database=file, identity=broker.identity("billing"))
    for where, level in ((file.with_name("other.db"), ""), (":memory:", ""), (file, None)):
        with (
            closing(sqlite3.connect(where, isolation_level=level)) as db,
            pytest.raises(UsageError, match="`db`"),
        ):
            service.send(db, "x", to="billing")
    with pytest.raises(UsageError, match="'shop'"):
        place(Service("billing", database=file, identity=broker.identity("shop")), 1)


def test_a_handlers_own_commit_repeats_no_effect(file, broker):
    service = billing_service()
    service.on_start(lambda db: db.executescript("CREATE TABLE a (x); CREATE TABLE b (x)"))

    @service.handler(senders="billing")
    def handle(order: Order, db):
        bill(order, db)
        if order.id == 2:
            db.execute("COMMIT")
        if order.id == 3:
            with db:
                pass

    broker.run(service, database=file)
    place(service, 1, 2, 3)
    with pytest.raises(UsageError, match="commit"):
        broker.wait_until_idle()
    broker.wait_until_idle(allow_errors=True)
    assert invoices(service) == [1]


def test_a_second_connection_keeps_the_locks_of_the_first(file):
    """Without them, a process that closes the file deletes the log that is still in use."""
    look = "import sqlite3, sys; d = sqlite3.connect(sys.argv[1]); d.execute('VACUUM'); d.close()"
    with Inbox(file), Inbox(file):
        subprocess.run([sys.executable, "-c", look, file], check=True)
        assert file.with_name(f"{file.name}-wal").exists()


def test_the_hook_sets_up_each_connection_of_the_application(file, broker):
    service, rows = billing_service(), []
    (set_up,) = blocks("services/sqlite", "python", "Foreign keys")
    exec(set_up, {"service": service})
    service.on_connect(lambda db: setattr(db, "row_factory", sqlite3.Row))
    service.on_connect(lambda db: db.execute("PRAGMA synchronous = OFF"))

    def look(db):
        db.execute("PRAGMA foreign_keys = ON")  # it is on, so this is no mistake
        row = db.execute("SELECT * FROM pragma_foreign_keys, pragma_synchronous").fetchone()
        rows.append((row["foreign_keys"], row["synchronous"]))

    @service.handler(senders="billing")
    def handle(order: Order, db):
        look(db)

    service.on_start(look)
    broker.run(service, database=file)
    place(service, 1, 2)
    broker.wait_until_idle()
    assert rows == [(1, 2)] * 3


def test_foreign_keys_that_stay_off_are_warned_of_once(file, caplog):
    guard._warn_of_foreign_keys.cache_clear()
    service = Service("billing", database=file)
    for _ in range(2):
        with service.transaction() as db:
            db.execute("PRAGMA foreign_keys = ON")
    assert caplog.text.count("on_connect") == 1


def test_on_connect_is_refused_on_postgresql(file, broker):
    service = Service("billing", database=file)
    service.on_connect(print)
    with pytest.raises(UsageError, match="on_connect"):
        broker.run(service, database="postgresql://127.0.0.1:1/unused")


def test_a_cached_statement_writes_nothing_after_sqlites_own_rollback(file):
    service = Service("billing", database=file)
    insert = "WITH it AS (SELECT 1) INSERT OR ROLLBACK INTO t SELECT ? FROM it"
    with service.transaction() as db:
        db.execute("CREATE TABLE t (x UNIQUE)")
    with pytest.raises(UsageError, match="roll the whole"), service.transaction() as db:
        db.execute(insert, [1])
        with suppress(sqlite3.IntegrityError):
            db.execute(insert, [1])
        db.execute(insert, [2])
    with service.transaction() as db:
        assert db.execute("SELECT * FROM t").fetchall() == []


@pytest.mark.parametrize("sender", ["new service", "service", "outbox"])
def test_a_send_after_a_plain_begin_waits_for_the_lock(sender, file, broker):
    service = Service("billing", database=file, identity=broker.identity("billing"))
    options = {"timeout": TIMEOUT, "isolation_level": None, "check_same_thread": False}
    with (
        closing(sqlite3.connect(file, **options)) as db,
        closing(sqlite3.connect(file, **options)) as other,
    ):
        db.execute("PRAGMA journal_mode = WAL")
        if sender != "new service":
            outbox = Outbox(db, identity=broker.identity("billing"), receipts=True)
        send = outbox.add if sender == "outbox" else partial(service.send, db)
        other.execute("BEGIN IMMEDIATE")
        other.execute("CREATE TABLE t (x)")
        db.execute("BEGIN")
        committing = threading.Timer(0.2, other.commit)
        db.set_trace_callback(lambda _: committing.ident or committing.start())
        assert send("order", to="billing")
        db.execute("COMMIT")
        committing.join()


async def test_a_dependency_of_fastapi_serves_more_requests_than_it_has_threads(file):
    service, app = Service("billing", database=file), FastAPI()
    with service.transaction() as db:
        db.execute("CREATE TABLE invoices (id integer)")

    def get_db():
        with service.transaction() as db:
            yield db

    def order(number: int, db=Depends(get_db, scope="function")):  # noqa: B008
        bill(Order(number), db)

    app.post("/{number}")(order)
    anyio.to_thread.current_default_thread_limiter().total_tokens = 3
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as web:
        answers = await asyncio.gather(*(web.post(f"/{number}") for number in range(20)))
    assert {each.status_code for each in answers} == {200}
    assert invoices(service) == list(range(20))
    assert anyio.to_thread.current_default_thread_limiter().total_tokens == 3


@pytest.mark.usefixtures("full_groups")
@pytest.mark.parametrize("batch", [1, 8])
def test_a_deferred_constraint_fails_only_its_own_message(batch, file, broker, shop, caplog):
    service = Service("billing", database=file)
    service.on_connect(lambda db: db.execute("PRAGMA foreign_keys = ON"))

    @service.on_start
    def create_tables(db):
        db.execute("CREATE TABLE parent (id integer PRIMARY KEY)")
        db.execute("CREATE TABLE child (id REFERENCES parent DEFERRABLE INITIALLY DEFERRED)")
        db.execute("INSERT INTO parent VALUES (1), (3)")

    @service.handler(senders="shop", batch=batch)
    def adopt(order: Order, db):
        db.execute("INSERT INTO child VALUES (?)", [order.id])

    broker.run(service, database=file)
    sent = place(shop, 1, 2, 3)
    broker.wait_until_idle(allow_errors=True)
    assert [shop.state(each).status for each in sent] == ["done", "rejected", "done"]
    assert {it.exc_info[0] for it in caplog.records if it.exc_info} == {sqlite3.IntegrityError}
    with service.transaction() as db:
        assert db.execute("SELECT id FROM child").fetchall() == [(1,), (3,)]
