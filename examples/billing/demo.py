"""Runs both services on a temporary broker, which is down while the orders are placed."""

from pathlib import Path
from tempfile import TemporaryDirectory

import billing
import shop

from ciphermq.testing import TemporaryBroker

with TemporaryDirectory() as directory, TemporaryBroker() as broker:
    broker.run(billing.service, database=Path(directory, "billing.db"))
    broker.run(shop.service, database=Path(directory, "shop.db"))

    broker.stop()
    for _ in range(3):
        print("placed order", shop.place_order())
    broker.start()
    broker.wait_until_idle()

    with shop.service.transaction() as db:
        for order, invoices in db.execute("SELECT id, invoices FROM orders"):
            print(f"order {order} has {invoices} invoice")
