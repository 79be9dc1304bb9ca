"""A service's file, which the application and other processes use too."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from ciphermq import Inbox, Message, Service
from ciphermq.errors import UsageError
from support.services import Order, bill, billing_service, invoices, place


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
