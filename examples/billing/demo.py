"""Runs both services on a temporary broker, which is down while the orders are placed."""

import logging
from pathlib import Path
from tempfile import TemporaryDirectory

import billing
import shop

from ciphermq.testing import TemporaryBroker

# The demo causes an outage and narrates it, so it hides the warnings about lost connections.
logging.getLogger("ciphermq").setLevel(logging.ERROR)

with TemporaryDirectory() as directory, TemporaryBroker() as broker:
    broker.run(billing.service, database=Path(directory, "billing.db"))
    broker.run(shop.service, database=Path(directory, "shop.db"))

    broker.stop()
    print("The broker is down. The shop still takes orders, and keeps them in its Outbox.")
    for _ in range(3):
        print("placed order", shop.place_order())
    broker.start()
    print("The broker is back. Both services reconnect, and billing answers each order.")
    broker.wait_until_idle()

    with shop.service.transaction() as db:
        for order, invoices in db.execute("SELECT id, invoices FROM orders"):
            print(f"order {order} has {invoices} invoice")
