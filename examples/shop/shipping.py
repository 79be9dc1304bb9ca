"""Shipping sends one parcel for each invoice: `ciphermq run shipping:service`."""

import os

from asyncpg import Connection
from messages import Invoice, Order, Parcel

import ciphermq

receipts = ciphermq.Receipts(keep_payloads=True)  # for a restored receiver
service = ciphermq.Service("shipping", database=os.environ["DATABASE_URL"], receipts=receipts)


@service.on_start
async def create_tables(db: Connection) -> None:
    await db.execute("""
        CREATE TABLE IF NOT EXISTS parcels (number serial, order_id integer, message_id text);
        CREATE TABLE IF NOT EXISTS forecasts (order_id integer)
    """)


@service.handler(senders=["shop"], topic="orders")
async def forecast(order: Order, db: Connection) -> None:
    await db.execute("INSERT INTO forecasts VALUES ($1)", order.id)


@service.handler(senders=["billing"])
async def ship(invoice: Invoice, db: Connection) -> None:
    order = invoice.order
    number = await db.fetchval("SELECT nextval('parcels_number_seq')")
    message_id = await service.send_async(db, Parcel(order, number), to="shop")
    await db.execute("INSERT INTO parcels VALUES ($1, $2, $3)", number, order.id, message_id)
