"""A receiver's database that went back in time, or was moved, misleads nobody."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import psycopg
import pytest
from msgspec.structs import replace

from ciphermq import Inbox, PostgresInbox
from ciphermq.client.receiving.acks import AckFlusher
from ciphermq.client.receiving.seen_numbers import SeenStreams, Sighting
from support.queues.arrivals import arrival
from support.queues.services import bill, billing_service, count_of, invoices, place
from support.sql.failover import Server
from support.waiting import until


@pytest.fixture(params=["sqlite", "postgres"])
def backed_up(request, file):
    """A database, and a function that backs it up and returns the function that restores it."""
    if request.param == "sqlite":
        yield file, lambda: back_up(file)
        return
    with Server() as server:

        def dump():
            backup = server.dump()
            return lambda: server.restore_dump(backup)

        yield server.url(), dump


def back_up(file):
    def copy(source, target) -> None:
        with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
            old.backup(new)

    copy(file, f"{file}.copy")
    return lambda: copy(f"{file}.copy", file)


@pytest.mark.extended
@pytest.mark.parametrize("earlier", [(), (9,)], ids=["first-backup", "later-backup"])
@pytest.mark.parametrize("restarts", [True, False], ids=["restarted", "running"])
def test_a_restored_service_reports_all_that_it_lost(restarts, earlier, backed_up, broker, shop):
    (where, make_backup), service = backed_up, billing_service()
    service.handler(senders="shop")(bill)
    broker.run(service, database=where)
    place(shop, *earlier)
    broker.wait_until_idle()
    restore = make_backup()
    place(shop, 1, 2, 3)
    broker.wait_until_idle()
    if restarts:
        service.stop()
        until(lambda: service._runner is None)
    restore()
    if restarts:
        broker.run(service, database=where)
    place(shop, 4)
    missing = 'missing_messages_total{queue="billing"}'
    until(lambda: count_of(service, missing))
    assert (count_of(service, missing), invoices(service)) == (3, [4, *earlier])


def test_the_inbox_needs_no_sequence_that_a_logical_replication_leaves_behind(database):
    def handle(number: int) -> None:
        numbers = ((number, number + 1),)
        sighting = Sighting("bob", "alice", b"s", ((1, 4),), number, 2, 2, True, True, 1, 1, number)
        arrived = arrival()
        origin = replace(arrived.origin, first=number, sighting=replace(sighting, settled=numbers))
        (batch,) = inbox.admit([arrived._replace(origin=origin)], AckFlusher(inbox))
        with inbox.transaction(db, batch):
            pass

    with PostgresInbox(database.url) as inbox, psycopg.connect(database.url) as db:
        inbox.create_tables()
        handle(1)
        database.execute("ALTER TABLE ciphermq_inbox_sighting ALTER seq RESTART")
        handle(3)
        assert inbox.review("bob", (), SeenStreams.missing) == {("alice", b"s"): ((2, 3),)}


@pytest.mark.parametrize("settle", ["nack", "release", "reject"])
def test_a_stored_message_is_not_taken_for_the_one_that_got_its_row(settle, file):
    with Inbox(file, store_payloads=True) as inbox:
        restore, flusher = back_up(file), AckFlusher(inbox)
        (lost,) = inbox.admit([arrival(payload=b"lost")], flusher)
        restore()
        (held,) = inbox.admit([arrival(payload=b"held")], flusher)
        getattr(lost, settle)(*([0] if settle == "nack" else []))
        assert (inbox.take("bob", flusher), list(inbox.rejected())) == (None, [])
        held.reject()
        assert [each.payload for each in inbox.rejected()] == [b"held"]
