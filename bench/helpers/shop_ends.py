"""The processes of `shops.py`: a sender and a worker, with `Service` and with its peers."""

from __future__ import annotations

import asyncio
import os
import random
import sqlite3
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple

import asyncpg
import uvloop

import ciphermq
from ciphermq._common.process.threads import in_daemon_thread

PAYLOAD: Final = 200
PEER: Final = "pgqueuer"
PEER_IN_TRANSACTION: Final = "pgqueuer_tx"
PGQUEUERS: Final = (PEER_IN_TRANSACTION, PEER)
HUEY: Final = "huey"
PROCRASTINATE: Final = "procrastinate"
PEERS: Final = (HUEY, PROCRASTINATE, *PGQUEUERS)
ON_SQLITE: Final = ("sqlite", HUEY)
BUSY_SENDERS: Final = 16
MESSAGES_A_ROW: Final = 10
"""Messages in each of the Outbox's rows, in a backlog that `fill` makes."""
_MESSAGES_A_COMMIT: Final = 500
_ORDER: Final = "INSERT INTO orders (id) VALUES ({})"
_INVOICE: Final = "INSERT INTO invoices (id) VALUES ({})"
_SQLITE_INVOICE: Final = "INSERT INTO invoices VALUES (?, ?)"
_SQLITE_ORDERS: Final = "CREATE TABLE orders (id INTEGER PRIMARY KEY)"
_SQLITE_INVOICES: Final = "CREATE TABLE invoices (id INTEGER PRIMARY KEY, at REAL)"
HUEY_POLL: Final = 0.05
"""Seconds between the polls of Huey's idle worker, as for a relay. By default, Huey's pauses grow
to ten seconds."""


class Party(NamedTuple):
    """A sender's or a worker's identity, and its URL of PostgreSQL or its SQLite file."""

    name: str
    identity: Path
    database: str


def payload_of(order: int) -> bytes:
    """Return an order's message."""
    return str(order).ljust(PAYLOAD).encode()


def _slices(orders: range, size: int) -> Iterator[range]:
    return (orders[at : at + size] for at in range(0, len(orders), size))


async def start_service(
    service: ciphermq.Service, stack: AsyncExitStack, url: str | None = None
) -> None:
    """Run `service` until `stack` is closed, and wait until the service is ready."""
    await stack.enter_async_context(service.lifespan(url=url))
    async with asyncio.timeout(60):
        while service.why_not_ready():
            await asyncio.sleep(0.01)


class _End(ABC):
    """The commands of a process, which is either a sender or a worker."""

    def __init__(self, system: str, sender: Party, worker: Party) -> None:
        self._system, self._sender, self._worker = system, sender, worker
        self._stack = AsyncExitStack()
        self._calls = 0
        self._own: list[Any] = []

    @abstractmethod
    async def start_sender(self) -> None:
        """Begin to pass committed messages on."""

    @abstractmethod
    async def start_worker(self, settings: dict[str, int]) -> None:
        """Begin to insert an invoice for each message."""

    @abstractmethod
    async def commit(self, orders: range, keys: int = 0) -> float:
        """Commit one row, and a message for each order. Return the time before the commit."""

    async def produce(self, orders: range) -> None:
        """Commit each order by itself."""
        for each in _slices(orders, 1):
            await self.commit(each)

    @abstractmethod
    async def _commit_on(self, db: Any, order: int) -> float:
        """Do what `commit` does, on one of the application's own connections."""

    async def _connect_own(self) -> Any:
        db = await asyncpg.connect(self._sender.database)
        self._stack.push_async_callback(db.close)
        return db

    async def connect(self, count: int) -> None:
        """Open the application's own connections, until it has `count`."""
        while len(self._own) < count:
            self._own.append(await self._connect_own())

    async def commit_own(self, orders: range) -> float:
        """Commit one order on the application's own connection, as a Django view does."""
        await self.connect(1)
        return await self._commit_on(self._own[0], orders[0])

    async def produce_together(self, orders: range) -> None:
        """Commit each order by itself, on all of the application's connections at once."""
        left = iter(orders)

        async def produce(db: Any) -> None:
            for order in left:
                await self._commit_on(db, order)

        await asyncio.gather(*map(produce, self._own))

    async def pace(self, command: str, orders: range, rate: float) -> list[float]:
        """Commit `rate` orders a second by `command`, and return the time before each commit."""
        times, due = [], time.monotonic()
        for each in _slices(orders, 1):
            due += random.uniform(0.5, 1.5) / rate  # so that no poll can keep step
            await asyncio.sleep(due - time.monotonic())
            times.append(await getattr(self, command)(each))
        return times

    async def store(self, orders: range, keys: int = 0) -> None:
        """Commit many orders at a time, which share `keys` keys."""
        for each in _slices(orders, _MESSAGES_A_COMMIT):
            await self.commit(each, keys)

    async def calls(self) -> int:
        """Return how often the handler was called, which is cheaper than to count invoices."""
        return self._calls

    async def stop(self) -> None:
        """End what was started."""
        await self._stack.aclose()


class _ServiceEnd(_End):
    """Has the defaults of `Service`, with its own pool."""

    def __init__(self, system: str, sender: Party, worker: Party) -> None:
        super().__init__(system, sender, worker)
        self._shop, self._billing = (
            ciphermq.Service(each.name, database=each.database, identity=each.identity)
            for each in (sender, worker)
        )
        self._threads = self._stack.enter_context(ThreadPoolExecutor(BUSY_SENDERS))

    async def create_files(self) -> None:
        """Let the services create their SQLite files, because they choose the page size."""
        for service, table in ((self._shop, _SQLITE_ORDERS), (self._billing, _SQLITE_INVOICES)):
            with service.transaction() as db:
                db.execute(table)

    async def start_sender(self, url: str | None = None) -> None:
        """`url` replaces the broker's address."""
        await start_service(self._shop, self._stack, url)

    async def start_worker(self, settings: dict[str, Any]) -> None:
        def plain(order: bytes, db: Any) -> None:
            db.execute(_INVOICE.format("%s"), [int(order)])
            self._calls += 1

        async def awaiting(order: bytes, db: Any) -> None:
            await db.execute(_INVOICE.format("$1"), int(order))
            self._calls += 1

        def sqlite(order: bytes, db: Any) -> None:
            db.execute(_SQLITE_INVOICE, [int(order), time.time()])
            self._calls += 1

        handlers: dict[str, Any] = {"plain": plain, "async": awaiting, "sqlite": sqlite}
        self._billing.handler(senders=[self._sender.name], **settings)(handlers[self._system])
        await start_service(self._billing, self._stack)

    async def commit(self, orders: range, keys: int = 0) -> float:
        if self._system != "async":
            return await asyncio.to_thread(self._commit, orders, keys)
        async with self._shop.transaction() as db:
            await db.execute(_ORDER.format("$1"), orders[0])
            for order in orders:
                await self._shop.send_async(db, payload_of(order), **self._address(order, keys))
            return time.time()

    def _commit(self, orders: range, keys: int = 0) -> float:
        with self._shop.transaction() as db:
            db.execute(_ORDER.format("?" if self._system == "sqlite" else "%s"), [orders[0]])
            for order in orders:
                self._shop.send(db, payload_of(order), **self._address(order, keys))
            return time.time()

    async def _connect_own(self) -> Any:
        if self._system == "async":
            return await super()._connect_own()
        import psycopg  # most benchmarks don't need it

        db: Any
        if self._system == "sqlite":
            db = sqlite3.connect(self._sender.database, timeout=60, check_same_thread=False)
        else:
            db = psycopg.connect(self._sender.database)
        return self._stack.enter_context(closing(db))

    async def _commit_on(self, db: Any, order: int) -> float:
        def blocking() -> float:
            db.execute(_ORDER.format("?" if self._system == "sqlite" else "%s"), [order])
            self._shop.send(db, payload_of(order), to=self._worker.name)
            before = time.time()
            db.commit()
            return before

        if self._system != "async":
            return await asyncio.get_running_loop().run_in_executor(self._threads, blocking)
        async with db.transaction():
            await db.execute(_ORDER.format("$1"), order)
            await self._shop.send_async(db, payload_of(order), to=self._worker.name)
            return time.time()

    def _address(self, order: int, keys: int) -> dict[str, Any]:
        return {"to": self._worker.name} | ({"key": order % keys} if keys else {})

    async def produce(self, orders: range) -> None:
        if self._system == "async":
            await super().produce(orders)
        else:  # a plain application doesn't change threads between its transactions
            await asyncio.to_thread(lambda: [self._commit(each) for each in _slices(orders, 1)])

    async def fill(self, orders: range) -> None:
        """Store a large backlog faster than `store` does, before the sender starts."""
        _, identity, database = self._sender
        to, receipts = self._worker.name, ciphermq.Receipts(max_messages=len(orders))
        if self._system == "sqlite":
            with (
                closing(sqlite3.connect(database)) as file,
                ciphermq.Outbox(file, identity=identity, receipts=receipts) as local,
                file,
            ):
                file.execute("BEGIN")
                for each in _slices(orders, MESSAGES_A_ROW):
                    local.add_many(map(payload_of, each), to=to)
            return
        db = await asyncpg.connect(database)
        with ciphermq.PostgresOutbox(database, identity=identity, receipts=receipts) as outbox:
            outbox.create_tables()
            for many in _slices(orders, _MESSAGES_A_COMMIT):
                async with db.transaction():
                    for each in _slices(many, MESSAGES_A_ROW):
                        await outbox.add_many_async(db, map(payload_of, each), to=to)
        await db.close()


class _PeerEnd(_End):
    """PGQueuer on asyncpg, without any work that it can leave out and still lose no job."""

    async def _connect(self) -> None:
        os.environ["PGQUEUER_DURABILITY"] = "balanced"  # syncs the jobs, but not their log
        import pgqueuer  # no other benchmark needs it

        self._db = await asyncpg.connect(self._sender.database)
        self._stack.push_async_callback(self._db.close)
        self._queries = pgqueuer.Queries(pgqueuer.AsyncpgDriver(self._db))

    async def start_sender(self) -> None:
        await self._connect()
        if not await self._queries.has_table("pgqueuer"):
            await self._queries.install()

    async def start_worker(self, settings: dict[str, int]) -> None:
        async def no_reset(_: object) -> None:
            """Saves a round trip for each job."""

        async def bill(job: Any) -> None:
            await pool.execute(_INVOICE.format("$1"), int(job.payload))
            self._calls += 1

        async def bill_in_transaction(job: Any) -> None:
            async with pool.acquire() as db, db.transaction():
                await db.execute(_INVOICE.format("$1"), int(job.payload))
            self._calls += 1

        await self._connect()
        import pgqueuer

        size, batch = settings["connections"], settings["batch_size"]
        pool = await self._stack.enter_async_context(
            asyncpg.create_pool(self._worker.database, min_size=size, max_size=size, reset=no_reset)
        )
        manager = pgqueuer.QueueManager(self._queries)
        manager.entrypoint("bill")(bill if self._system == PEER else bill_in_transaction)
        tasks = await self._stack.enter_async_context(asyncio.TaskGroup())
        most = batch * settings["max_batches"]
        tasks.create_task(manager.run(batch_size=batch, max_concurrent_tasks=most))
        self._stack.callback(manager.shutdown.set)

    async def commit(self, orders: range, keys: int = 0) -> float:
        count = len(orders)
        async with self._db.transaction():
            await self._db.execute(_ORDER.format("$1"), orders[0])
            await self._queries.enqueue(["bill"] * count, [*map(payload_of, orders)], [0] * count)
            return time.time()

    async def _commit_on(self, db: Any, order: int) -> float:
        import pgqueuer

        async with db.transaction():
            await db.execute(_ORDER.format("$1"), order)
            await pgqueuer.Queries(pgqueuer.AsyncpgDriver(db)).enqueue("bill", payload_of(order))
            return time.time()


class _HueyEnd(_End):
    """Huey on a SQLite file of its own, which it syncs at each commit. It stores no results."""

    def _open(self, file: str) -> sqlite3.Connection:
        db = sqlite3.connect(file, timeout=60, check_same_thread=False)
        self._stack.enter_context(closing(db))
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = FULL")
        return db

    def _open_queue(self) -> None:
        from huey import SqliteHuey  # no other benchmark needs it

        def bill(payload: bytes) -> None:
            with self._db:
                self._db.execute(_SQLITE_INVOICE, [int(payload), time.time()])
            self._calls += 1

        file = Path(self._sender.database).with_stem(HUEY)
        self._huey = SqliteHuey(filename=str(file), fsync=True, results=False, timeout=60)
        self._stack.callback(self._huey.storage.close)
        self._bill = self._huey.task()(bill)

    async def create_files(self) -> None:
        """Create the application's two SQLite files."""
        self._open(self._sender.database).execute(_SQLITE_ORDERS)
        self._open(self._worker.database).execute(_SQLITE_INVOICES)

    async def start_sender(self) -> None:
        self._db = self._open(self._sender.database)
        self._open_queue()
        self._threads = self._stack.enter_context(ThreadPoolExecutor(BUSY_SENDERS))

    async def start_worker(self, settings: dict[str, int]) -> None:
        del settings  # Huey has no batches
        self._db = self._open(self._worker.database)
        self._open_queue()
        consumer = self._huey.create_consumer(initial_delay=HUEY_POLL, max_delay=HUEY_POLL)
        ((_, thread),) = consumer.worker_threads
        thread.start()  # `consumer.start()` would add a scheduler, and take this process's signals
        self._stack.callback(thread.join)
        self._stack.callback(consumer.stop_flag.set)

    def _commit(self, db: sqlite3.Connection, orders: range) -> float:
        db.execute(_ORDER.format("?"), [orders[0]])
        before = time.time()
        db.commit()
        for order in orders:  # Huey can't join the application's transaction
            self._bill(payload_of(order))
        return before

    async def commit(self, orders: range, keys: int = 0) -> float:
        return await asyncio.to_thread(self._commit, self._db, orders)

    async def produce(self, orders: range) -> None:
        singles = _slices(orders, 1)
        await asyncio.to_thread(lambda: [self._commit(self._db, each) for each in singles])

    async def _connect_own(self) -> Any:
        return self._open(self._sender.database)

    async def _commit_on(self, db: Any, order: int) -> float:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._threads, self._commit, db, range(order, order + 1))


_ENDS: Final[dict[str, type[_End]]] = {HUEY: _HueyEnd, **dict.fromkeys(PGQUEUERS, _PeerEnd)}


def serve(pipe: Connection, system: str, sender: Party, worker: Party) -> None:
    """Be one system's sender or worker."""
    obey(pipe, lambda: _ENDS.get(system, _ServiceEnd)(system, sender, worker))


def obey(pipe: Connection, new_end: Callable[[], object]) -> None:
    """Perform the commands from `pipe`, which name methods of the object from `new_end`. After
    ``stop``, the process begins anew.
    """

    async def main() -> None:
        end, command = new_end(), ""
        while command != "stop":
            command, *arguments = await in_daemon_thread(pipe.recv)
            pipe.send(await getattr(end, command)(*arguments))

    with suppress(EOFError):
        while True:
            uvloop.run(main())
