"""Many sends in one SQLite transaction repeat no work, and rely on nothing that was rolled back."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from ciphermq import Service
from ciphermq.client.outbox import marks

pytestmark = pytest.mark.extended

_COMPLETE_ROWS = """
    SELECT receivers FROM ciphermq_outbox_waiting w
    JOIN ciphermq_outbox_route r ON r.id = w.route JOIN ciphermq_outbox_key k ON k.id = w.data_key
    JOIN ciphermq_outbox_source ON source = ? ORDER BY seq
"""


def test_a_send_stores_its_key_route_and_mark_again_after_a_rollback(broker, file):
    service = Service("alice", database=file, identity=broker.identity("alice"))
    with service.transaction() as db:
        db.execute("SAVEPOINT attempt")
        service.send(db, "undone", to="bob")
        db.execute("ROLLBACK TO attempt")
        for to in ("carol", "bob", "bob"):
            service.send(db, "kept", to=to)
        statements = []
        db.set_trace_callback(statements.append)
        service.send(db, "kept", to="carol")
        assert [each.split()[0] for each in statements] == ["INSERT"]
    with closing(sqlite3.connect(file)) as db:
        rows = db.execute(_COMPLETE_ROWS, (marks.SERVICE,)).fetchall()
    assert rows == [("carol",), ("bob",), ("bob",), ("carol",)]


def test_a_known_route_is_stored_again_although_a_rollback_gave_its_number_away(broker, file):
    service = Service("alice", database=file, identity=broker.identity("alice"))
    with service.transaction() as db:
        service.send(db, "kept", to="dave")
        db.execute("SAVEPOINT attempt")
        service.send(db, "undone", to="bob")
        db.execute("ROLLBACK TO attempt")
        for to in ("carol", "bob"):
            service.send(db, "kept", to=to)
        assert db.execute(_COMPLETE_ROWS, (marks.SERVICE,)).fetchall() == [
            ("dave",),
            ("carol",),
            ("bob",),
        ]


def test_a_send_on_the_applications_connection_creates_missing_tables_again(broker, file):
    service = Service("alice", database=file, identity=broker.identity("alice"))
    with closing(sqlite3.connect(file)) as db, closing(sqlite3.connect(file)) as other:
        for _ in range(2):
            service.send(db, "undone", to="bob")
        db.rollback()
        with db:
            service.send(db, "kept", to="carol")
        other.execute("DROP TABLE ciphermq_outbox_order")
        statements = []
        with db:
            service.send(db, "kept", to="bob", key="a")
            db.set_trace_callback(statements.append)
            service.send(db, "kept", to="bob")
        assert not [each for each in statements if "sqlite_master" in each]
        rows = other.execute(_COMPLETE_ROWS, (marks.SERVICE,)).fetchall()
    assert rows == [("carol",), ("bob",), ("bob",)]
