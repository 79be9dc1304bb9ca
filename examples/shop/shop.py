"""The web shop takes orders, and records what becomes of them: `uvicorn shop:app`."""

import os
from typing import Annotated

from asyncpg import Connection
from fastapi import Body, FastAPI, Response
from messages import Invoice, Order, Parcel

import ciphermq

receipts = ciphermq.Receipts(keep_payloads=True)  # for a restored receiver
service = ciphermq.Service("shop", database=os.environ["DATABASE_URL"], receipts=receipts)
app = FastAPI(lifespan=service.lifespan)


@service.on_start
async def create_tables(db: Connection) -> None:
    await db.execute("""
        CREATE TABLE IF NOT EXISTS orders (
            id serial PRIMARY KEY, item text, message_id text, event_id text
        );
        CREATE TABLE IF NOT EXISTS steps (order_id integer, kind text, number integer)
    """)


@app.post("/orders", status_code=201)
async def place_order(item: Annotated[str, Body(embed=True, max_length=200)]) -> dict[str, int]:
    async with service.transaction() as db:  # works while the broker is down
        order_id = await db.fetchval("INSERT INTO orders (item) VALUES ($1) RETURNING id", item)
        order = Order(order_id, item)
        message_id = await service.send_async(db, order, to="billing")
        event_id = await service.send_async(db, order, to=["shipping"], topic="orders")
        update = "UPDATE orders SET message_id = $1, event_id = $2 WHERE id = $3"
        await db.execute(update, message_id, event_id, order_id)
    return {"id": order_id}


@service.handler(senders=["billing", "shipping"])
async def record(step: Invoice | Parcel, db: Connection) -> None:
    kind = "invoice" if isinstance(step, Invoice) else "parcel"
    await db.execute("INSERT INTO steps VALUES ($1, $2, $3)", step.order.id, kind, step.number)


@app.get("/orders/{order_id}")
async def show_order(order_id: int) -> dict[str, int]:
    async with service.transaction() as db:
        return dict(await db.fetch("SELECT kind, number FROM steps WHERE order_id = $1", order_id))


@app.get("/health/ready")
async def ready() -> Response:
    reason = service.why_not_ready()
    return Response(reason, 503 if reason else 200, media_type="text/plain")


@app.get("/metrics")
async def metrics() -> Response:
    return Response(await service.metrics(), media_type="text/plain")
