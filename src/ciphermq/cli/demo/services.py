"""The two services of ``ciphermq demo --lose-broker``, each with a database of its own.

The shop commits orders together with their messages in an Outbox. Billing's workers commit a
payment for each message together with its entry in their shared Inbox. Neither service has any code
for the kills or for the loss of the broker's data. The table of payments has no unique key, so a
message that was handled twice would leave two rows.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any, Final

import ciphermq
from ciphermq.errors import AlreadyDone

SHOP: Final = "shop"
BILLING: Final = "billing"
QUEUE: Final = "orders"
DATABASE_VARIABLE: Final = "DEMO_DATABASE"
"""The variable with a service's database file or URL. A URL contains a password, so it must not be
passed on the command line.
"""

_TABLES: Final = {
    SHOP: "CREATE TABLE orders (number integer PRIMARY KEY)",
    BILLING: "CREATE TABLE payments (number integer, line bytea, worker text)",
}
_ORDERS_AT_ONCE: Final = 250
_PREFETCH: Final = 1000
_RECEIPTS: Final = ciphermq.Receipts(resend_after=2)
_WAIT: Final = 120.0
"""Seconds that a service waits for the broker at its start, and for a locked database."""


class SqliteService:
    """A service's connection to SQLite."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._db = connection

    async def rows(self, query: str) -> list[Any]:
        """Run a statement, and return its rows."""
        return self._db.execute(query).fetchall()

    async def create_tables(self, name: str) -> None:
        """Create the service's own table. In SQLite, the Inbox and the Outbox create theirs."""
        self._db.execute("PRAGMA journal_mode = WAL")
        self._db.execute(_TABLES[name])

    def outbox(self, identity: ciphermq.Identity | Path) -> Any:
        return ciphermq.Outbox(self._db, identity=identity, receipts=_RECEIPTS, timeout=_WAIT)

    def inbox(self) -> Any:
        return ciphermq.Inbox(self._db, timeout=_WAIT)

    async def order(self, outbox: Any, numbers: range, messages: list[bytes]) -> None:
        """Store orders and add their messages to the Outbox, in one transaction."""
        with outbox.transaction() as db:
            db.executemany("INSERT INTO orders VALUES (?)", zip(numbers))
            outbox.add_many(messages, to=BILLING, queue=QUEUE)

    async def pay(self, inbox: Any, batch: ciphermq.Batch, worker: str) -> None:
        """Store a payment for each message of the batch that the Inbox has not seen before."""
        with inbox.transaction(batch) as db:
            db.executemany("INSERT INTO payments VALUES (?, ?, ?)", _payments(batch, worker))


class PostgresService:
    """A service's connection to PostgreSQL, with the methods of `SqliteService`."""

    def __init__(self, connection: Any, url: str) -> None:
        self._db = connection
        self._url = url

    async def rows(self, query: str) -> list[Any]:
        return list(await self._db.fetch(query))

    async def create_tables(self, name: str) -> None:
        box = ciphermq.PostgresOutbox if name == SHOP else ciphermq.PostgresInbox
        await self._db.execute(f"{_TABLES[name]}; {box.schema_sql()}")

    def outbox(self, identity: ciphermq.Identity | Path) -> Any:
        return ciphermq.PostgresOutbox(self._url, identity=identity, receipts=_RECEIPTS)

    def inbox(self) -> Any:
        return ciphermq.PostgresInbox(self._url, timeout=_WAIT)

    async def order(self, outbox: Any, numbers: range, messages: list[bytes]) -> None:
        async with self._db.transaction():
            await self._db.execute("INSERT INTO orders SELECT unnest($1::integer[])", numbers)
            await outbox.add_many_async(self._db, messages, to=BILLING, queue=QUEUE)

    async def pay(self, inbox: Any, batch: ciphermq.Batch, worker: str) -> None:
        async with inbox.transaction(self._db, batch) as db:
            await db.copy_records_to_table("payments", records=_payments(batch, worker))


ServiceDatabase = SqliteService | PostgresService


@asynccontextmanager
async def opened(where: str) -> AsyncIterator[ServiceDatabase]:
    """Connect to the database in a file, or at a URL."""
    if not where.startswith("postgresql://"):
        with closing(sqlite3.connect(where, timeout=_WAIT)) as connection:
            yield SqliteService(connection)
        return
    import asyncpg

    from ciphermq._common.asyncpg_home import skipping_closed_home

    with skipping_closed_home():
        remote = await asyncpg.connect(where)
    try:
        yield PostgresService(remote, where)
    finally:
        remote.terminate()


def _payments(batch: ciphermq.Batch, worker: str) -> list[tuple[int, bytes, str]]:
    parts = (payload.partition(b" ") for payload in batch.payloads)
    return [(int(number), line, worker) for number, _, line in parts]


async def run_shop(database: ServiceDatabase, lines: Sequence[bytes], demand: Path) -> None:
    """Store and send an order for each line, and then wait for all receipts.

    The file `demand` says how many orders may be sent so far. The demo raises that number as it
    goes.
    """
    async with ciphermq.connect(wait=_WAIT) as client:
        with database.outbox(client.identity) as outbox:
            async with client.relay(outbox) as relay:
                ((taken,),) = await database.rows("SELECT count(*) FROM orders")
                while taken < len(lines):
                    wanted = int(await asyncio.to_thread(demand.read_text))
                    if numbers := range(taken, min(wanted, taken + _ORDERS_AT_ONCE)):
                        messages = [b"%d %s" % (number, lines[number]) for number in numbers]
                        await database.order(outbox, numbers, messages)
                        taken = numbers.stop
                    else:
                        await asyncio.sleep(0.02)
                await relay.drained()


async def run_worker(database: ServiceDatabase, name: str) -> None:
    """Pay for orders until the process is ended."""
    async with ciphermq.connect(wait=_WAIT, request_timeout=_WAIT) as client:
        await client.declare_queue(QUEUE)
        with database.inbox() as inbox:
            async with client.receiver(
                QUEUE, inbox=inbox, prefetch=_PREFETCH, name=name, senders=[SHOP], routes=[QUEUE]
            ) as receiver:
                async for batch in receiver.batches():
                    with suppress(AlreadyDone):
                        await database.pay(inbox, batch, name)


async def _main(name: str, lines: Sequence[bytes], directory: Path) -> None:
    async with opened(os.environ[DATABASE_VARIABLE]) as database:
        if name == SHOP:
            await run_shop(database, lines, directory / "demand")
        else:
            await run_worker(database, name)


if __name__ == "__main__":
    _name, _directory = sys.argv[1], Path(sys.argv[2])
    _lines = (
        (_directory / "sent.txt").read_bytes().splitlines(keepends=True) if _name == SHOP else []
    )
    asyncio.run(_main(_name, _lines, _directory))
