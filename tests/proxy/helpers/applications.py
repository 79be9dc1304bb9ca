"""Applications that record which messages were confirmed, received and acknowledged.

They use pika and aio-pika in the ordinary way: with confirms and acknowledgements, and they
reconnect when a connection ends. Every attempt to publish has a unique body, so a duplicate from
the broker can be told apart from a duplicate from the publisher.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import aio_pika
import aiormq
import pika
from aio_pika import DeliveryMode, Message
from aio_pika.abc import AbstractIncomingMessage
from pika.exceptions import AMQPError

from support.waiting import TIMEOUT

WINDOW = 50
PERSISTENT = pika.BasicProperties(delivery_mode=2)
AGAIN = 0.02


@dataclass
class Books:
    """What the applications of one queue know. Threads and tasks only add to it."""

    confirmed: set[str] = field(default_factory=set)
    seen: Counter[str] = field(default_factory=Counter)
    settled: set[str] = field(default_factory=set)
    """Messages whose ack the broker has certainly read, because it has answered a later request."""
    unmarked: set[str] = field(default_factory=set)
    """Messages that were received without the redelivered flag."""
    faults: list[str] = field(default_factory=list)
    connections: Counter[str] = field(default_factory=Counter)

    def saw(self, body: str, *, redelivered: bool, before: frozenset[str]) -> None:
        """Record a message. `before` is what was settled when the message's connection opened.

        A message may arrive again until its ack is known to have been read, but only one copy may
        lack the redelivered flag. The consumers' buffers decide which copy is processed first.
        """
        if body in before:
            self.faults.append(f"{body} came to a connection that began after it was settled")
        if body in self.unmarked and not redelivered:
            self.faults.append(f"{body} came twice and was not marked as redelivered")
        elif not redelivered:
            self.unmarked.add(body)
        self.seen[body] += 1

    @property
    def whole(self) -> bool:
        """Whether every confirmed message has been received."""
        return self.confirmed <= self.seen.keys()


class Connection(aio_pika.Connection):
    """An aio-pika connection that does not close itself when it is garbage-collected.

    The base class starts a task for that, but the collector may run in one of this module's
    threads, where no task can start.
    """

    def __del__(self) -> None:
        """Do nothing: a connection that failed to open has nothing to close."""


class Publishing:
    """Publishes without a pause until told to stop."""

    def __init__(self, name: str, url: str, queue: str, books: Books) -> None:
        self.name, self.url, self.queue, self.books = name, url, queue, books
        self.stop = threading.Event()
        self._number = 0

    def next(self) -> str:
        """Return a body that has not been used before."""
        self._number += 1
        return f"{self.name} {self._number}"

    async def aio_pika(self) -> None:
        """Publish with many messages in flight at a time."""
        while not self.stop.is_set():
            try:
                async with await aio_pika.connect(
                    self.url, connection_class=Connection
                ) as connection:
                    channel = await connection.channel()
                    self.books.connections[self.name] += 1
                    while not self.stop.is_set():
                        bodies = [self.next() for _ in range(WINDOW)]
                        results = await asyncio.gather(
                            *(self._publish(channel, body) for body in bodies),
                            return_exceptions=True,
                        )
                        for result in results:
                            if isinstance(result, BaseException):
                                raise result
            except Exception:  # noqa: BLE001  (aiormq raises that one, too, when a connection ends)
                await asyncio.sleep(AGAIN)

    async def _publish(self, channel: aio_pika.abc.AbstractChannel, body: str) -> None:
        message = Message(body.encode(), delivery_mode=DeliveryMode.PERSISTENT)
        await channel.default_exchange.publish(message, self.queue)
        self.books.confirmed.add(body)

    def pika(self) -> None:
        """Publish one message at a time, and wait for its confirm. Runs in a thread."""
        while not self.stop.is_set():
            try:
                connection = pika.BlockingConnection(pika.URLParameters(self.url))
                channel = connection.channel()
                channel.confirm_delivery()
                self.books.connections[self.name] += 1
                while not self.stop.is_set():
                    body = self.next()
                    channel.basic_publish("", self.queue, body.encode(), PERSISTENT, mandatory=True)
                    self.books.confirmed.add(body)
                connection.close()
            except AMQPError, OSError:
                self.stop.wait(AGAIN)


class Consuming:
    """Consumes and acknowledges until told to stop."""

    def __init__(self, name: str, url: str, queue: str, books: Books) -> None:
        self.name, self.url, self.queue, self.books = name, url, queue, books
        self.stop = threading.Event()

    async def aio_pika(self) -> None:
        """Ack each message singly. It counts as settled once the queue answers a later request."""
        while not self.stop.is_set():
            try:
                async with await aio_pika.connect(
                    self.url, connection_class=Connection
                ) as connection:
                    channel = await connection.channel()
                    await channel.set_qos(WINDOW)
                    before = frozenset(self.books.settled)
                    queue = await channel.declare_queue(self.queue, passive=True)
                    acknowledged: list[str] = []

                    await queue.consume(partial(self._take, acknowledged, before))
                    self.books.connections[self.name] += 1
                    ending = False
                    while not ending:
                        ending = self.stop.is_set()
                        known = list(acknowledged)
                        await channel.declare_queue(self.queue, passive=True)
                        self.books.settled.update(known)
                        del acknowledged[: len(known)]
                        await asyncio.sleep(AGAIN)
            except Exception:  # noqa: BLE001  (aiormq raises that one, too, when a connection ends)
                await asyncio.sleep(AGAIN)

    async def _take(
        self, acknowledged: list[str], before: frozenset[str], message: AbstractIncomingMessage
    ) -> None:
        body = message.body.decode()
        self.books.saw(body, redelivered=bool(message.redelivered), before=before)
        await message.ack()
        acknowledged.append(body)

    def pika(self) -> None:
        """Acknowledge several messages with one ack. Runs in a thread."""
        while not self.stop.is_set():
            try:
                connection = pika.BlockingConnection(pika.URLParameters(self.url))
                channel = connection.channel()
                channel.basic_qos(prefetch_count=WINDOW)
                before = frozenset(self.books.settled)
                self.books.connections[self.name] += 1
                taken: list[str] = []
                for method, properties, body in channel.consume(
                    self.queue, inactivity_timeout=AGAIN
                ):
                    if method is not None:
                        taken.append(body.decode())
                        self.books.saw(taken[-1], redelivered=method.redelivered, before=before)
                        last = method.delivery_tag
                    ending = self.stop.is_set()
                    if taken and (ending or properties is None or len(taken) >= WINDOW // 2):
                        channel.basic_ack(last, multiple=True)
                        channel.queue_declare(self.queue, passive=True)
                        self.books.settled.update(taken)
                        taken.clear()
                    if ending:
                        break
                connection.close()
            except AMQPError, OSError:
                self.stop.wait(AGAIN)


class Newcomers:
    """Short-lived clients that connect one after another and must never be refused."""

    def __init__(self, url: str, queue: str, books: Books) -> None:
        self.url, self.queue, self.books = url, queue, books
        self.stop = threading.Event()
        self.served = 0
        self.refused: list[str] = []

    async def aio_pika(self) -> None:
        """Connect, publish one message, and disconnect."""
        number = 0
        while not self.stop.is_set():
            number += 1
            body = f"newcomer {number}"
            try:
                async with await aio_pika.connect(
                    self.url, connection_class=Connection
                ) as connection:
                    channel = await connection.channel()
                    message = Message(body.encode(), delivery_mode=DeliveryMode.PERSISTENT)
                    await channel.default_exchange.publish(message, self.queue)
            except Exception as error:  # noqa: BLE001
                self.refused.append(repr(error))
            else:
                self.books.confirmed.add(body)
                self.served += 1


@dataclass
class Applications:
    """All the running applications."""

    books: Books
    newcomers: Newcomers
    publishing: list[Publishing]
    consuming: list[Consuming]
    _working: list[asyncio.Future[None]] = field(default_factory=list)
    _reading: list[asyncio.Future[None]] = field(default_factory=list)

    async def progress(self, newcomers: int = 5) -> None:
        """Wait until every application has made some more progress."""
        confirmed, settled = len(self.books.confirmed), len(self.books.settled)
        served = self.newcomers.served
        names = [one.name for one in self.publishing]

        def at(name: str) -> int:
            return sum(body.startswith(f"{name} ") for body in list(self.books.confirmed))

        before = {name: at(name) for name in names}
        while (
            len(self.books.confirmed) < confirmed + 300
            or len(self.books.settled) < settled + 300
            or self.newcomers.served < served + newcomers
            or any(at(name) < before[name] + 20 for name in names)
        ):
            await asyncio.sleep(0.05)

    async def finish(self) -> None:
        """Stop publishing, wait for every confirmed message, and assert that there was no fault."""
        for one in (self.newcomers, *self.publishing):
            one.stop.set()
        await asyncio.gather(*self._working)
        while not self.books.whole:
            await asyncio.sleep(0.05)
        await self.close()
        assert self.books.faults == []

    async def close(self) -> None:
        """Stop all applications."""
        for one in (self.newcomers, *self.publishing, *self.consuming):
            one.stop.set()
        await asyncio.gather(*self._working, *self._reading)


@asynccontextmanager
async def at_work(url: str, queue: str) -> AsyncIterator[Applications]:
    """Run a publisher and a consumer with each of the two libraries, and the `Newcomers`."""
    connection = await aiormq.connect(url)
    channel = await connection.channel()
    await channel.queue_declare(queue, durable=True)
    await connection.close()
    books = Books()
    publishing = [Publishing(name, url, queue, books) for name in ("pika-out", "aio-out")]
    consuming = [Consuming(name, url, queue, books) for name in ("pika-in", "aio-in")]
    running = Applications(books, Newcomers(url, queue, books), publishing, consuming)
    start = asyncio.ensure_future
    running._working += [
        start(asyncio.to_thread(publishing[0].pika)),
        start(publishing[1].aio_pika()),
        start(running.newcomers.aio_pika()),
    ]
    running._reading += [
        start(asyncio.to_thread(consuming[0].pika)),
        start(consuming[1].aio_pika()),
    ]
    try:
        async with asyncio.timeout(TIMEOUT):
            await running.progress()
            yield running
            await running.finish()
    finally:
        await running.close()
