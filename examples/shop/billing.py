"""Billing writes one invoice for each order: `ciphermq run billing:service`."""

import os

from messages import Invoice, Order
from psycopg import Connection

import ciphermq

receipts = ciphermq.Receipts(keep_payloads=True)  # for a restored receiver
service = ciphermq.Service("billing", database=os.environ["DATABASE_URL"], receipts=receipts)


@service.on_start
def create_tables(db: Connection) -> None:
    db.execute(
        "CREATE TABLE IF NOT EXISTS invoices (number serial, order_id integer, message_id text)"
    )


@service.handler(senders=["shop"])
def bill(order: Order, db: Connection) -> None:
    [(number,)] = db.execute("SELECT nextval('invoices_number_seq')")
    message_id = service.send(db, Invoice(order, number), to=["shop", "shipping"])
    db.execute("INSERT INTO invoices VALUES (%s, %s, %s)", [number, order.id, message_id])
