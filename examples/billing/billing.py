"""Writes one invoice for each order. Run it with `ciphermq run billing:service`."""

from msgspec import Struct

import ciphermq

service = ciphermq.Service("billing", database="billing.db")


class Order(Struct):
    id: int


class Invoice(Struct):
    order: int


@service.on_start
def create_tables(db) -> None:
    db.execute("CREATE TABLE IF NOT EXISTS invoices (order_id INTEGER)")


@service.handler(senders=["shop"])
def bill(order: Order, db) -> None:  # inside the Inbox's transaction
    db.execute("INSERT INTO invoices VALUES (?)", [order.id])
    service.send(db, Invoice(order.id), to="shop")  # commits with it
