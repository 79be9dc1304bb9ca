"""Application code that ``--keys`` adds to the shop: numbered bookings, with an account as key."""

import random
from typing import Annotated, Any

import msgspec

import ciphermq

QUEUES = ("billing.plain", "billing.async")
FAILURE = "a booking's handler fails on purpose"
_FAILURE_RATE = 0.01
_NEXT = """
    INSERT INTO accounts AS a VALUES ($1, 1)
    ON CONFLICT (account) DO UPDATE SET bookings = a.bookings + 1 RETURNING bookings
"""
_ENTER = """
    INSERT INTO entries SELECT {0}, {1}, count(*), txid_current() FROM entries WHERE account = {0}
"""
"""An entry records how many others of its account had taken effect."""


class Booking(msgspec.Struct):
    account: int
    number: int
    text: str


def send_bookings(service: ciphermq.Service, app: Any) -> None:
    """Give the web shop ``POST /bookings``."""
    from fastapi import Body

    @service.on_start
    async def create_table(db: Any) -> None:
        await db.execute("CREATE TABLE IF NOT EXISTS accounts (account int UNIQUE, bookings int)")

    @app.post("/bookings")
    async def book(accounts: list[int], text: Annotated[str, Body()]) -> None:
        async with service.transaction() as db:
            # A row's lock orders the replicas' bookings. Locks in one order can't deadlock.
            for account in sorted(accounts):
                booking = Booking(account, await db.fetchval(_NEXT, account), text)
                queue = QUEUES[account % 2]
                await service.send_async(db, booking, to="billing", queue=queue, key=account)


def enter_bookings(service: ciphermq.Service) -> None:
    """Give billing a plain and an async handler, each for half of the accounts."""

    @service.on_start
    def create_table(db: Any) -> None:
        columns = "account int, number int, earlier int, transaction bigint"
        db.execute(f"CREATE TABLE IF NOT EXISTS entries ({columns})")

    @service.handler(senders=["shop"], queue=QUEUES[0], concurrency=4)
    def enter(booking: Booking, db: Any) -> None:
        db.execute(_ENTER.format(booking.account, booking.number))
        _fail_by_chance()

    @service.handler(senders=["shop"], queue=QUEUES[1], concurrency=4)
    async def enter_async(booking: Booking, db: Any) -> None:
        await db.execute(_ENTER.format(booking.account, booking.number))
        _fail_by_chance()


def _fail_by_chance() -> None:
    if random.random() < _FAILURE_RATE:
        print(FAILURE, flush=True)
        raise RuntimeError
