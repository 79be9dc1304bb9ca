"""`wait_until_idle` raises for a dead letter that no exception has announced."""

import pytest

from ciphermq import Message, Service
from support.queues.services import Order, place

pytestmark = pytest.mark.extended

WAYS = {
    "tries": lambda message: message.nack(),
    "invalid-payload": lambda message: message.reject("invalid-payload"),
    "timeout": lambda message: message.reject("timeout"),
}


@pytest.mark.parametrize("reason", WAYS)
def test_a_handlers_own_dead_letter_fails_the_test(reason, file, broker, shop):
    service = Service("billing", database="unused.db")

    @service.handler(senders="shop")
    def bill(order: Order, db, message: Message):
        if order.id == 1:
            raise ZeroDivisionError
        WAYS[reason](message)

    broker.run(service, database=file)
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    place(shop, 1)
    with pytest.raises(ZeroDivisionError):
        broker.wait_until_idle()
    broker.wait_until_idle()  # the exception has stood for its dead letter, and for no other
    place(shop, 2)
    with pytest.raises(AssertionError, match=rf"dead letter \({reason}"):
        broker.wait_until_idle()
