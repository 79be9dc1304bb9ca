"""The processes of `bench.orders`: producers, relay and worker, for each system."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvloop

import ciphermq

PAYLOAD: Final = 200
_INVOICE: Final = "INSERT INTO public.invoices (id) VALUES (%s)"

Send = Callable[[Any, str], Awaitable[object]]


class Shop(NamedTuple):
    """Where one system's tables and identities are."""

    database: str
    sender: Path
    receiver: Path
    options: dict[str, Any]
    """For Outbox and Inbox."""

    def url(self, schema: str) -> str:
        """The URL for the tables in `schema`."""
        return f"{self.database}?options=-csearch_path%3D{schema}"

    def outbox(self) -> ciphermq.PostgresOutbox:
        """The sender's Outbox."""
        url = self.url("shop")
        return ciphermq.PostgresOutbox(url, identity=self.sender, receipts=True, **self.options)

    async def connect(self, schema: str) -> Any:
        """A connection of the application."""
        import psycopg  # no other benchmark needs it

        return await psycopg.AsyncConnection.connect(self.url(schema), autocommit=True)


@asynccontextmanager
async def _running(work: Coroutine[Any, Any, object]) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        task = group.create_task(work)
        yield
        task.cancel()


# --- roles. A producer's role yields how it sends a message in a transaction ----------------------


@asynccontextmanager
async def outbox_producer(shop: Shop) -> AsyncIterator[Send]:
    """Adds to the Outbox."""
    with shop.outbox() as outbox:
        yield partial(outbox.add_async, to="bob")


@asynccontextmanager
async def relay(shop: Shop) -> AsyncIterator[None]:
    """Relays the Outbox."""
    with shop.outbox() as outbox:
        async with ciphermq.connect(identity=shop.sender) as client, client.relay(outbox):
            yield


@asynccontextmanager
async def inbox_worker(shop: Shop) -> AsyncIterator[None]:
    """Writes each invoice in the Inbox's transaction."""

    async def bill(message: ciphermq.Message) -> None:
        async with inbox.transaction(db, message):
            await db.execute(_INVOICE, [int(message.payload)])

    with ciphermq.PostgresInbox(shop.url("billing"), **shop.options) as inbox:
        async with (
            await shop.connect("billing") as db,
            ciphermq.connect(identity=shop.receiver) as client,
            _running(client.receiver(inbox=inbox).run(bill)),
        ):
            yield


@asynccontextmanager
async def service_producer(shop: Shop, running: bool = False) -> AsyncIterator[Send]:
    """Sends through a `Service`, which also relays if it is `running`."""
    service = ciphermq.Service("alice", database=shop.url("shop"), identity=shop.sender)
    async with service.lifespan(None) if running else nullcontext():
        yield partial(service.send_async, to="bob")


@asynccontextmanager
async def service_worker(shop: Shop) -> AsyncIterator[None]:
    """Writes each invoice in the one handler of a `Service`."""
    from psycopg_pool import AsyncConnectionPool

    async def bill(order: str, db: Any) -> None:
        await db.execute(_INVOICE, [int(order)])

    async with AsyncConnectionPool(shop.url("billing"), min_size=1, open=False) as pool:
        service = ciphermq.Service("bob", database=pool, identity=shop.receiver)
        service.handler(senders=["alice"], concurrency=1)(bill)
        async with service.lifespan(None):
            yield


def _procrastinate(shop: Shop) -> Any:
    import procrastinate

    logging.getLogger("procrastinate").setLevel(logging.ERROR)
    return procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=shop.url("shop")))


@asynccontextmanager
async def procrastinate_producer(shop: Shop) -> AsyncIterator[Send]:
    """Defers a job in the application's transaction."""
    app = _procrastinate(shop)
    yield lambda db, order: app.configure_task("bill", connection=db).defer_async(order=order)


@asynccontextmanager
async def procrastinate_worker(shop: Shop) -> AsyncIterator[None]:
    """Writes each invoice in a transaction, with the worker's default settings."""

    async def bill(order: str) -> None:
        async with db.transaction():
            await db.execute(_INVOICE, [int(order)])

    app = _procrastinate(shop)
    app.task(name="bill")(bill)
    async with await shop.connect("billing") as db, app.open_async():
        if not await app.check_connection_async():  # whether its tables are there
            await app.schema_manager.apply_schema_async()
        async with _running(app.run_worker_async(install_signal_handlers=False)):
            yield


# --- a process ------------------------------------------------------------------------------------


class _End:
    """The commands of a process."""

    def __init__(self) -> None:
        self._stack = AsyncExitStack()
        self._db: Any = None
        self._send: Any = None

    async def enter(self, role: Callable[[Shop], Any], shop: Shop) -> None:
        self._send = await self._stack.enter_async_context(role(shop))
        self._db = await self._stack.enter_async_context(await shop.connect("shop"))

    async def leave(self) -> None:
        await self._stack.aclose()

    async def produce(self, orders: range, rate: int = 0) -> None:
        began, chance = time.monotonic(), random.Random(0)
        for number, order in enumerate(orders):
            if rate:  # at any moment of its interval, so that no poll can keep step
                await asyncio.sleep(began + (number + chance.random()) / rate - time.monotonic())
            async with self._db.transaction():
                await self._db.execute("INSERT INTO public.orders (id) VALUES (%s)", [order])
                await self._send(self._db, str(order).ljust(PAYLOAD))


def serve(pipe: Connection) -> None:
    """Perform the commands from `pipe`."""

    async def main() -> None:
        end = _End()
        while True:
            command, *arguments = await asyncio.to_thread(pipe.recv)
            pipe.send(await getattr(end, command)(*arguments))

    with suppress(EOFError):
        uvloop.run(main())
