"""A service leaves a first delivery's lookup to the Inbox's entry, which must find as much."""

from __future__ import annotations

import uuid

import pytest
from msgspec.structs import replace

from ciphermq import Inbox, PostgresInbox
from ciphermq.client.receiving.acks import AckFlusher
from ciphermq.errors import DuplicateConflict
from support.queues.arrivals import arrival
from support.queues.services import Order, bill, billing_service, dead_letters, invoices, place
from support.waiting import until

pytestmark = pytest.mark.long

EARLIER = {"duplicate": (1, 0), "reused": (2, 0), "reused at another index": (2, 1)}
"""The size of the batch that has had the id, and its done message."""


def complete(inbox, message_id, count, index):
    arrived, flusher = arrival(count), AckFlusher(inbox)
    names = {"batch_id": uuid.UUID(message_id).bytes, "digest": count.to_bytes(8, "big")}
    origin = replace(arrived.origin, queue="billing", sender="shop", **names)
    inbox.admit([arrived._replace(origin=origin)], flusher)[0][index].ack()
    flusher.flush()


@pytest.fixture
def lookups(monkeypatch):
    found, real = [], PostgresInbox._find
    monkeypatch.setattr(PostgresInbox, "_find", lambda *args: found.append(1) or real(*args))
    return found


@pytest.mark.usefixtures("full_groups")
@pytest.mark.parametrize("batch", [1, 8])
@pytest.mark.parametrize("key", [None, lambda order: 0], ids=["unkeyed", "keyed"])
def test_duplicates_are_acked_and_reused_ids_refused(batch, key, where, broker, shop, lookups):
    service, calls = billing_service(), []

    @service.handler(senders="shop", batch=batch, key=key)
    def handle(order: Order, db):
        calls.append(order.id)
        bill(order, db)

    broker.run(service, database=where)
    place(shop, 1)
    broker.wait_until_idle()
    kinds = {}
    inbox = PostgresInbox(where) if isinstance(where, str) else Inbox(where)
    with inbox, shop.transaction() as db:
        for payload in (Order(9), "invalid"):
            for kind, earlier in EARLIER.items():
                kinds[sent := shop.send(db, payload, to="billing")] = kind
                complete(inbox, sent, *earlier)
        lookups.clear()
    admin = broker.connect_sync("admin")
    until(lambda: all(shop.state(it).status == "done" for it in kinds if kinds[it] == "duplicate"))
    until(lambda: not admin.queue_info("billing")["messages_unacked"])
    (last,) = place(shop, 2)
    until(lambda: shop.state(last).status == "done")

    assert (calls, invoices(service), lookups) == ([1, 2], [1, 2], [])
    assert {reason for reason, _ in dead_letters(broker)} == {DuplicateConflict.code}
    for sent, kind in kinds.items():
        assert (shop.state(sent).status in ("done", "rejected")) == (kind == "duplicate")
    with inbox if isinstance(where, str) else Inbox(where) as inbox:
        until(lambda: not inbox.review("billing", (), lambda streams: streams.missing()))


def test_serialisable_transactions_keep_the_lookup(database, broker, shop, lookups):
    service = billing_service()
    service.handler(senders="shop")(bill)
    joint = "&" if "?" in database.url else "?"
    options = "options=-cdefault_transaction_isolation%3Dserializable"
    broker.run(service, database=database.url + joint + options)
    for number in range(3):
        place(shop, number)
        broker.wait_until_idle()
    assert (invoices(service), len(lookups)) == ([0, 1, 2], 3)
