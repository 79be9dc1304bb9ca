"""Applications that publish and consume numbered messages, with confirms and acknowledgements,
and reconnect whenever they are disconnected."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import aiormq

_WINDOW = 200
_AGAIN = 0.05

Properties = aiormq.spec.Basic.Properties


class _Client:
    def __init__(self, url: str, queue: str) -> None:
        self.url = url
        self.queue = queue
        self.connections = 0
        """How many times it has connected."""

    @asynccontextmanager
    async def _channel(self, *, confirms: bool) -> AsyncIterator[aiormq.abc.AbstractChannel]:
        connection = await aiormq.connect(self.url)
        try:
            channel = await connection.channel(publisher_confirms=confirms)
            self.connections += 1
            yield channel
        finally:
            with contextlib.suppress(Exception):
                await connection.close()

    async def run(self) -> None:
        """Work until everything is done, however often the connection ends."""
        while not self.done:
            with contextlib.suppress(aiormq.exceptions.AMQPError, OSError, _Ended):
                await self._work()
            await asyncio.sleep(_AGAIN)

    @property
    def done(self) -> bool:
        raise AssertionError

    async def _work(self) -> None:
        raise AssertionError


class _Ended(Exception):
    """The connection has ended."""


class Publisher(_Client):
    """Publishes the numbers from 0 up to `limit` in order, and republishes unconfirmed ones.
    `limit` may be raised until it reaches `count`."""

    def __init__(self, url: str, queue: str, count: int, *, exchange: str = "") -> None:
        super().__init__(url, queue)
        self.count = count
        self.confirmed = 0
        self._exchange = exchange
        self._limit = 0
        self._raised = asyncio.Event()

    @property
    def done(self) -> bool:
        """Whether all is confirmed."""
        return self.confirmed >= self.count

    def allow(self, limit: int) -> None:
        """Allow publishing up to this number."""
        self._limit = limit
        self._raised.set()

    async def _work(self) -> None:
        async with self._channel(confirms=True) as channel:
            while not self.done:
                while self.confirmed >= self._limit:
                    self._raised.clear()
                    # A lost connection is noticed only when it is used.
                    await self._raised.wait()
                numbers = range(self.confirmed, min(self.confirmed + _WINDOW, self._limit))
                results = await asyncio.gather(
                    *(self._publish(channel, number) for number in numbers), return_exceptions=True
                )
                for result in results:
                    if isinstance(result, BaseException):
                        raise _Ended from result
                    self.confirmed += 1

    async def _publish(self, channel: aiormq.abc.AbstractChannel, number: int) -> None:
        await channel.basic_publish(
            b"%d" % number,
            exchange=self._exchange,
            routing_key=self.queue,
            properties=Properties(delivery_mode=2),
        )


async def idle_consumers(url: str, queues: Iterable[str]) -> aiormq.abc.AbstractConnection:
    """A connection that consumes from these queues, and acknowledges nothing."""
    connection = await aiormq.connect(url)
    channel = await connection.channel()
    await channel.basic_qos(prefetch_count=10)
    for name in queues:
        await channel.basic_consume(name, lambda _: asyncio.sleep(0))
    return connection


class Consumer(_Client):
    """Consumes until it has seen `count` different numbers, and acknowledges each."""

    def __init__(self, url: str, queue: str, count: int) -> None:
        super().__init__(url, queue)
        self.count = count
        self.seen: list[int] = []
        self._different: set[int] = set()

    @property
    def done(self) -> bool:
        """Whether all numbers have been received."""
        return len(self._different) >= self.count

    @property
    def in_order(self) -> list[int]:
        """The numbers that were seen, without duplicates."""
        return list(dict.fromkeys(self.seen))

    async def _work(self) -> None:
        async with self._channel(confirms=False) as channel:
            ended = asyncio.Event()

            async def take(message: aiormq.abc.DeliveredMessage) -> None:
                number = int(message.body)
                self.seen.append(number)
                self._different.add(number)
                with contextlib.suppress(aiormq.exceptions.AMQPError, RuntimeError, OSError):
                    await channel.basic_ack(message.delivery.delivery_tag)
                if self.done:
                    ended.set()

            channel.closing.add_done_callback(lambda _: ended.set())
            await channel.basic_qos(prefetch_count=100)
            await channel.basic_consume(self.queue, take)
            await ended.wait()
