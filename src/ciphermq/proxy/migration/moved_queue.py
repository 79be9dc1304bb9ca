"""What the drain of a queue is told, which helpers it may call, and what it reports."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, Literal

import pamqp.commands as spec

from ciphermq import limits
from ciphermq.errors import CipherMQError, MoveError
from ciphermq.proxy.migration import amqp_client
from ciphermq.proxy.migration import limits as migration_limits
from ciphermq.proxy.migration.amqp_client import AmqpClient, MovedMessage

ASIDE: Final = "ciphermq.move."
_SETTLE: Final = 0.02


def beside(prefix: str, name: str) -> str:
    """The name of what the move makes for this queue or virtual host."""
    whole = prefix + name
    if len(whole.encode()) <= limits.MAX_NAME:
        return whole
    return prefix + hashlib.sha256(name.encode()).hexdigest()


def exchange_for(queue: str) -> str:
    """The exchange that routes only to this queue while its messages are moved."""
    return beside(ASIDE, queue)


def is_ours(name: str) -> bool:
    """Whether the move has made this exchange or virtual host."""
    return name.startswith(ASIDE)


@dataclass(frozen=True, slots=True)
class MovedQueue:
    """What the drain has to know about a queue."""

    name: str
    exclusive: bool = True
    """Whether to consume exclusively. Some queue types don't support that."""
    guards: int = 0
    """How many other consumers of the move the queue has."""
    counts_returns: bool = False
    """The queue drops messages that are redelivered too often: a quorum queue."""
    strict: bool = False
    """The queue drops every message that is requeued."""
    cover: Literal["", "on", "off"] = ""
    """`on`: messages are wrapped to be set aside. `off`: wrapped messages are put back."""
    room: int | None = None
    """The target's queue refuses more messages than these."""
    room_bytes: int | None = None
    """The target's queue refuses more bytes than these."""
    quorum_there: bool = False
    """The target's queue is a quorum queue."""
    leaves: bool = False
    """Messages that the target's queue refuses are left at the source."""
    left: bool = False
    """These messages were left by an earlier try: those refused again stay where they are."""


@dataclass(slots=True)
class Drained:
    """The result of draining a queue, updated meanwhile."""

    moved: int = 0
    moved_bytes: int = 0
    before: int = 0
    """Messages that the target's queue had before."""
    expiring: bool = False
    """Some of the messages have their own time to live."""


@dataclass(frozen=True, slots=True)
class DrainHelp:
    """Helpers that a drain calls only when messages can't go their normal way."""

    aside: Callable[[str], Awaitable[AmqpClient]]
    """Connect to where this queue's messages are set aside, at the source."""
    holder: Callable[[], Awaitable[AmqpClient]]
    """Open one more connection to the target."""
    cut: Callable[[AmqpClient], Awaitable[None]]
    """Have the target close a connection, so that it never reads what is still in its buffer."""
    release: Callable[[str, AmqpClient], Awaitable[None]]
    """End the move's other consumer of a queue, and leave the queue to this connection."""
    leave: Callable[[str], Awaitable[AmqpClient]] | None = None
    """Connect to where this queue's refused messages are left, at the source."""


async def whole(work: Coroutine[Any, Any, None]) -> None:
    """Run `work` to its end, even when the caller is cancelled."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await task
        raise


async def be_alone(source: AmqpClient, queue: MovedQueue, patience: float) -> None:
    """Wait until the broker has noticed that former consumers' connections have ended."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(patience):
            while True:
                _, consumers = await source.messages(queue.name)
                if consumers <= queue.guards:
                    return
                await asyncio.sleep(_SETTLE)
    raise MoveError(f"queue {queue.name!r} has a consumer that does not end")


async def make_exchange(target: AmqpClient, queue: str) -> None:
    """Make the exchange that routes only to this queue."""
    name = exchange_for(queue)
    declare = amqp_client.AmqpDeclareExchange(exchange=name, exchange_type="fanout", durable=True)
    await target.call(declare, spec.Exchange.DeclareOk)
    bind = amqp_client.AmqpBindQueue(queue=queue, exchange=name, routing_key="")
    await target.call(bind, spec.Queue.BindOk)


# A queue with a length limit can hold more than the limit: messages that its consumers had are put
# back when their connections end. So the move fills the new queue up to its limit, and then takes a
# message from the queue's head for each that it adds at the end. When all messages are there, the
# move closes the connection that holds those, and the broker puts each back in its place. The move
# uses Basic.Get and no consumer: an auto-delete queue is deleted with its last consumer.


_ROOM_SETTLE: Final = 0.005
_MOST: Final = 65_535
_WINDOW: Final = 20


class QueueRoom:
    """Counts how much a queue of the target still accepts, and makes room in it."""

    def __init__(self, link: AmqpClient, queue: MovedQueue, before: int) -> None:
        self._link = link
        self._queue = queue.name
        self._most = math.inf if queue.room is None else queue.room
        self._most_bytes = math.inf if queue.room_bytes is None else queue.room_bytes
        self._free = self._most - before
        # How many bytes the queue has already is unknown: they are counted as they are taken out.
        self._free_bytes = 0 if before and queue.room_bytes is not None else self._most_bytes
        self.window = migration_limits.MOVE_PREFETCH
        """How many messages may be unconfirmed at once."""
        self._wanted = 0
        self._is_wanted = asyncio.Event()
        link.on_message = self._hold

    async def consume(self) -> None:
        """Consume everything. A quorum queue restores the order only of one consumer's messages."""
        self._free = self._free_bytes = math.inf
        self.window = _WINDOW
        most = spec.Basic.Qos(prefetch_count=_MOST)
        await self._link.call(most, spec.Basic.QosOk)
        await self._link.call(amqp_client.AmqpConsume(queue=self._queue), spec.Basic.ConsumeOk)

    def take(self, size: int) -> bool:
        """Reserve room for a message of `size` bytes. If there is none, ask `make` for it."""
        if self._free < 1 or self._free_bytes < size:
            self._wanted = size
            self._is_wanted.set()
            return False
        self._free -= 1
        self._free_bytes -= size
        return True

    async def make(self, settled: Callable[[], bool], go_on: Callable[[], None]) -> None:
        """Take messages out whenever `take` asks for room, and call `go_on` after each.
        `settled`: whether all published messages are in the queue by now."""
        get = amqp_client.AmqpGet(queue=self._queue)
        with contextlib.suppress(CipherMQError):
            while True:
                await self._is_wanted.wait()
                self._is_wanted.clear()
                before = settled()
                answer: object = await self._link.call(get, spec.Basic.GetOk, spec.Basic.GetEmpty)
                if isinstance(answer, spec.Basic.GetEmpty):
                    if before:  # the queue itself refuses a message that is still too large
                        self._free, self._free_bytes = (
                            self._most,
                            max(self._most_bytes, self._wanted),
                        )
                    else:
                        await asyncio.sleep(_ROOM_SETTLE)
                go_on()
        # This queue doesn't allow Basic.Get: it has to refuse what is too much.
        self._free = self._free_bytes = math.inf
        go_on()

    def _hold(self, message: MovedMessage) -> None:
        self._free += 1
        self._free_bytes += message.size


@contextlib.asynccontextmanager
async def make_room(
    link: AmqpClient,
    queue: MovedQueue,
    before: int,
    settled: Callable[[], bool],
    go_on: Callable[[], None],
) -> AsyncIterator[QueueRoom]:
    """Keep room in a queue that has `before` messages, over `link`, until all messages are
    there."""
    room = QueueRoom(link, queue, before)
    if queue.quorum_there:
        await room.consume()
    making = asyncio.create_task(room.make(settled, go_on))
    try:
        yield room
    finally:
        making.cancel()
        await asyncio.gather(making, return_exceptions=True)
        await link.close()
