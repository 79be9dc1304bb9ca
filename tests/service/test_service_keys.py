"""A service that sends with a key."""

from __future__ import annotations

import pytest

from ciphermq import Service
from ciphermq.client.receiving.acks import AckFlusher
from ciphermq.errors import UsageError
from support.queues.services import Order, bill, billing_service, invoices, place
from support.waiting import until

pytestmark = pytest.mark.extended


@pytest.mark.usefixtures("full_groups")
@pytest.mark.parametrize("batch", [1, 8])
def test_retries_and_rejections_keep_each_keys_order(where, broker, shop, batch):
    billing, calls = billing_service(), []

    @billing.handler(senders="shop", batch=batch)
    def handle(order: Order, db):
        calls.append(order.id)
        assert order.id != 4
        assert order.id % 5 or calls.count(order.id) > 1
        bill(order, db)

    broker.run(billing, database=where)
    with shop.transaction() as db:
        for number in range(12):
            shop.send(db, Order(number), to="billing", key=number % 3, on_reject="continue")
    broker.wait_until_idle(allow_errors=True)
    assert invoices(billing) == [number for number in range(12) if number != 4]
    assert sorted(calls, key=lambda it: it % 3) == sorted(calls, key=lambda it: (it % 3, it))


def test_a_keys_receipt_does_not_wait_for_its_ack(where, broker, shop, monkeypatch):
    billing, flush = billing_service(), AckFlusher.flush_committed
    billing.handler(senders="shop")(bill)
    broker.run(billing, database=where)
    with monkeypatch.context() as patch:
        patch.setattr(AckFlusher, "flush_committed", lambda it: it.memory is None and flush(it))
        *_, last = place(shop, 1, 2, key="a")
        until(lambda: shop.state(last).status == "done")


@pytest.mark.parametrize("receipts", [True, False])
def test_an_exchange_is_refused_without_advice_that_fails(broker, file, receipts):
    shop = Service("shop", database=file, identity=broker.identity("shop"))
    with pytest.raises(UsageError, match="exchange") as raised:
        place(shop, 1, key="a", exchange="events", receipts=receipts)
    assert "receipts=False" not in str(raised.value)
