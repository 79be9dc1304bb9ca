"""A TCP proxy between clients and a broker that drops data and connections.

::

    async with LossyProxy(broker.port) as proxy:
        client = await connect(proxy.url, ...)
        proxy.cut()                     every connection breaks now
        proxy.answers = False           what the broker sends is lost from now on
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import closing, suppress
from types import TracebackType
from typing import Self


class LossyProxy:
    """Forwards bytes until a test tells it not to."""

    def __init__(self, port: int) -> None:
        """`port` is the broker's port on loopback."""
        self.broker_port = port
        self.answers = True
        """If false, everything that the broker sends is discarded."""
        self.open = True
        """If false, new connections are refused."""
        self.interruptions: list[bytes | None] = []
        """What the next connections get in place of a handshake, last first; None is silence."""
        self.connections = 0
        self._server: asyncio.Server
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def port(self) -> int:
        """Where it listens, on the loopback."""
        return int(self._server.sockets[0].getsockname()[1])

    @property
    def url(self) -> str:
        """The URL for clients."""
        return f"cmq://127.0.0.1:{self.port}"

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._take, "127.0.0.1", 0)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._server.close()
        self.cut()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def cut(self) -> None:
        """Break every connection, even in the middle of a frame."""
        for writer in list(self._writers):
            writer.transport.abort()

    async def chop(
        self,
        seed: int,
        progress: Callable[[], object],
        *,
        shortest: float = 0.02,
        longest: float = 0.2,
    ) -> None:
        """Cut repeatedly until cancelled, sometimes after discarding the broker's last replies.

        A loaded machine may need longer than `longest` to connect. So the pauses double while
        clients connect and the value of `progress` stays the same.
        """
        chance, stretch = random.Random(seed), 1
        while True:
            before, connections = progress(), self.connections
            await asyncio.sleep(stretch * chance.uniform(shortest, longest))
            if progress() != before:
                stretch = max(1, stretch // 2)
            elif self.connections > connections:
                stretch *= 2
            try:
                if chance.random() < 0.5:
                    self.answers = False
                    await asyncio.sleep(chance.uniform(0, 0.05))
            finally:  # even when cancelled, or the broker's replies would be lost for ever
                self.cut()
                self.answers = True

    async def _take(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self.open:
            writer.transport.abort()
            return
        self.connections += 1
        if self.interruptions:
            await _interrupt(reader, writer, self.interruptions.pop())
            return
        try:
            broker = await asyncio.open_connection("127.0.0.1", self.broker_port)
        except OSError:
            writer.transport.abort()
            return
        self._writers |= {writer, broker[1]}
        for work in (
            self._pass(reader, broker[1], from_broker=False),
            self._pass(broker[0], writer, from_broker=True),
        ):
            task = asyncio.create_task(work)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _pass(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, from_broker: bool
    ) -> None:
        try:
            while data := await reader.read(65536):
                if self.answers or not from_broker:
                    writer.write(data)
                    await writer.drain()
        except OSError:
            pass
        finally:
            writer.transport.abort()
            self._writers.discard(writer)


async def _interrupt(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, answer: bytes | None
) -> None:
    with closing(writer), suppress(OSError):
        if answer is not None:
            writer.write(answer)
            writer.write_eof()
        await reader.read()
