"""Reads the queues of a cluster whose servers have stopped, for an engine that takes them over.

No queue is deleted here. RabbitMQ may hold messages as unacknowledged: for a consumer on a node
that has crashed, or for a server that is cut off. AMQP 0.9.1 doesn't show them: a declare and a
purge count only ready messages, and quorum queues don't implement deleting "if empty". So the
emptied queues stay as *leftovers*, until an operator removes them or the queues move there again.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Final

from aiormq import Channel
from aiormq.abc import DeliveredMessage
from aiormq.exceptions import ChannelNotFoundEntity
from pamqp.commands import Basic

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology, SharedTopology
from ciphermq.cluster.engine import delays
from ciphermq.cluster.engine.connections import (
    FAILURES,
    ClusterConnection,
    ClusterOptions,
    close_channel,
    end_tasks,
)
from ciphermq.cluster.engine.declarations import (
    DUE,
    EXPIRED,
    Declarations,
    ForeignMessages,
    explain,
)
from ciphermq.cluster.engine.publisher import ConfirmedPublisher
from ciphermq.cluster.engine.topology import available
from ciphermq.errors import NotFound, QueueFull, Unavailable
from ciphermq.protocol.topology import ExchangeSpec

_PREFETCH: Final = 256
_PAUSE: Final = 0.1
_SILENCE: Final = 5.0
"""Seconds without a message after which another server may have taken the mark."""
_AT_ONCE: Final = 16
_MARK: Final = "ciphermq-mark"
"""The header of a message that is only a mark."""

OWN_QUEUES: Final = (EXPIRED, DUE, *(spec.name for spec in delays.QUEUES))
"""The servers' own queues, in which batches of any other queue may be."""


class ClusterQueues:
    """What the servers of a cluster have declared, and the messages in its queues."""

    def __init__(self, options: ClusterOptions, topology: PostgresTopology) -> None:
        """`topology` is that of a catalog, which is started before."""
        self._connection = ClusterConnection(options, "move")
        self._declarations = Declarations(self._connection)
        # One of its own: the publisher leaves a node that confirms late, and reading goes on.
        self._marking = ClusterConnection(options, "marks of a move")
        self._publisher = ConfirmedPublisher(self._marking, options.timeout)
        self._shared = topology
        self.payloads = topology.payloads
        self._foreign = ForeignMessages(self._declarations, self._publisher)

    async def start(self) -> SharedTopology:
        """Connect; return what is declared. Raises `ClusterError` or `CatalogError`."""
        await self._connection.open()
        await self._shared.start()
        return await self.declared()

    async def declared(self) -> SharedTopology:
        """Return what is declared now. Raises `CatalogError`."""
        return await self._shared.read()

    async def stop(self) -> None:
        """Close the connection; RabbitMQ keeps what was not acknowledged."""
        await asyncio.gather(self._marking.close(), self._connection.close())

    async def servers(self) -> int:
        """Return how many servers of the cluster run: each consumes one certain queue."""
        try:
            return (await self._declarations.exact_counts(EXPIRED)).consumers
        except NotFound:
            return 0

    async def batches(self, queues: Iterable[str]) -> dict[str, int]:
        """Return how many batches wait in each queue that is there: a guess, which may be 0
        wrongly."""
        found: dict[str, int] = {}
        turns = asyncio.Semaphore(_AT_ONCE)

        async def count(name: str) -> None:
            async with turns:
                with suppress(NotFound):
                    found[name] = (await self._declarations.counts(name))[0]

        for outcome in await asyncio.gather(*map(count, queues), return_exceptions=True):
            if outcome is not None:
                raise outcome
        return found

    # --- messages -----------------------------------------------------------------------------

    @asynccontextmanager
    async def reading(self, queue: str) -> AsyncIterator[QueueReading]:
        """Read all that is in a queue now.

        Raises `NotFound` if RabbitMQ doesn't have it, and `Unavailable`.
        """
        channel = await self._connection.channel()
        found = QueueReading(queue, channel, self._publisher)
        try:
            await found.begin()
            yield found
        except ChannelNotFoundEntity as error:
            raise explain(f"queue {queue!r}", error) from error
        except FAILURES as error:
            raise Unavailable(f"queue {queue!r} can't be read: {error}") from error
        finally:
            await found.end()
            await close_channel(channel)

    async def set_aside(self, message: DeliveredMessage) -> None:
        """Store a message that is no batch in the queue for such."""
        await self._foreign.keep(message)

    # --- the end ------------------------------------------------------------------------------

    async def remove_exchange(self, spec: ExchangeSpec) -> None:
        """Delete an exchange and its bindings, in RabbitMQ and for all servers."""
        with suppress(NotFound):
            await self._declarations.delete_exchange(spec.name)
        await available(self._shared.remove(spec))

    async def keep_servers_out(self) -> None:
        """Let no other server start with these queues any more."""
        await available(self._shared.set_moved_back(moved=True))

    async def leave(self, queues: list[str]) -> None:
        """Note that these queues are emptied, and are leftovers from now on."""
        await available(self._shared.leave(queues))

    async def leftovers(self) -> set[str]:
        """Return the queues that an earlier move has left. Raises `CatalogError`."""
        return await self._shared.leftovers()

    async def forget_removed(self) -> None:
        """Forget the leftovers that an operator has removed in RabbitMQ, and their payloads.

        Raises `Unavailable` or `CatalogError`.
        """
        names = await self.leftovers()
        removed = list(names - (await self.batches(names)).keys())
        # An expired or delayed batch is outside of its queue, and needs what is known of that.
        if removed and not await self._has_own_batches():
            await self._shared.forget(removed)
            await self.payloads.clean(now_ms(), 0)

    async def _has_own_batches(self) -> bool:
        """Whether the servers' own queues hold a batch, or may."""
        for name in OWN_QUEUES:
            with suppress(NotFound):
                waiting, consumers = await self._declarations.exact_counts(name)
                # The consumers of the other two are running servers, which send batches on at once.
                if waiting or (consumers and name not in (EXPIRED, DUE)):
                    return True
        return False


# RabbitMQ says that a queue is empty while it elects the queue's leader. So the end is a message of
# our own: what arrives before it is all that was in the queue.


class QueueReading:
    """The messages of one queue, in order, up to a mark that is put behind them."""

    def __init__(self, queue: str, channel: Channel, publisher: ConfirmedPublisher) -> None:
        self._queue = queue
        self._channel = channel
        self._publisher = publisher
        self._mark = secrets.token_hex(16)
        self._arrived: deque[DeliveredMessage] = deque()
        self._more = asyncio.Event()
        self._marking: asyncio.Task[None] | None = None
        self._ended = False
        self.old_marks = 0
        """Marks of earlier readings, which were interrupted."""

    async def begin(self) -> None:
        """Have RabbitMQ deliver."""
        await self._channel.basic_qos(prefetch_count=_PREFETCH)
        await self._channel.basic_consume(self._queue, self._deliver)
        self._marking = asyncio.get_running_loop().create_task(self._put_mark())
        self._marking.add_done_callback(lambda _: self._more.set())
        self._channel.closing.add_done_callback(lambda _: self._more.set())

    async def _put_mark(self) -> None:
        properties = Basic.Properties(message_id=f"mark.{self._mark}", headers={_MARK: self._mark})
        while True:
            try:
                await self._publisher.publish(b"", properties, exchange="", key=self._queue)
            except QueueFull:  # until some of it is read
                await asyncio.sleep(_PAUSE)
            else:
                return

    async def _deliver(self, message: DeliveredMessage) -> None:
        self._arrived.append(message)
        self._more.set()

    async def next(self) -> tuple[list[DeliveredMessage], int]:
        """Return the next messages, and the tag that acknowledges them; none at the end.

        Acknowledge them before the next call.
        """
        found: list[DeliveredMessage] = []
        tag = 0
        while not found and not self._ended:
            self._check()
            while self._arrived and not self._ended:
                message = self._arrived.popleft()
                tag = message.delivery_tag or 0
                mark = (message.header.properties.headers or {}).get(_MARK)
                if mark is None:
                    found.append(message)
                elif mark != self._mark:
                    self.old_marks += 1
                self._ended = mark == self._mark
            if not found and not self._ended:
                self._more.clear()
                await self._wait()
        if not found and tag:
            await self.ack(tag)
        return found, tag

    async def _wait(self) -> None:
        """Wait for a message, but not for a mark that somebody else has taken."""
        try:
            async with asyncio.timeout(_SILENCE):
                await self._more.wait()
        except TimeoutError:
            if self._marking is None or self._marking.done():
                raise Unavailable(
                    f"queue {self._queue!r} can't be read to its end: does another server use it?"
                ) from None

    def _check(self) -> None:
        """Raise an error if the mark can't come."""
        if self._channel.is_closed:
            raise Unavailable(f"queue {self._queue!r} can't be read: the connection is lost")
        if self._marking is not None and self._marking.done():
            self._marking.result()

    async def ack(self, tag: int) -> None:
        """Acknowledge all messages up to this one."""
        await self._channel.basic_ack(tag, multiple=True, wait=False)

    async def end(self) -> None:
        """Forget the mark if it is not in the queue yet."""
        if self._marking is not None:
            await end_tasks(self._marking)
