"""Peeks at, purges and redrives the batches that wait in RabbitMQ.

RabbitMQ shows a message only by delivering it. A message that is requeued afterwards keeps its
place, and counts as redelivered from then on.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Final

import msgspec
from aiormq import Channel
from aiormq.abc import DeliveredMessage

from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.connections import FAILURES, ClusterConnection, close_channel
from ciphermq.cluster.engine.messages import BatchState
from ciphermq.cluster.engine.publisher import ConfirmedPublisher
from ciphermq.errors import (
    AccessRefused,
    BadRequest,
    NotFound,
    QueueFull,
    Refused,
    ResourceLimit,
    Unavailable,
    Unroutable,
)
from ciphermq.protocol import bitmap
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.ids import DEAD_PREFIX
from ciphermq.server.broker.dead_letters import RedriveCheck, dead_letter_bit, no_dead_letter
from ciphermq.server.broker.queues import Queue, QueueEntry, StoredBatch
from ciphermq.server.engine.interface import Peeked
from ciphermq.server.engine.queue_state import peeked

_POLL_INTERVAL: Final = 0.05
_POLLS: Final = 20
_PURGE_PREFETCH: Final = 32
"""How many batches a purge fetches and removes at a time. The number is small because a batch can
be a megabyte in size.
"""
_IDLE_TIMEOUT: Final = 1.0
"""If no batch arrives for this many seconds, a purge assumes that the queue is empty."""
_SEARCH_TIMEOUT: Final = 20.0
"""The most seconds that a search through a queue for one batch may take. The search keeps every
batch that it has looked at unacked, and it should end before the client's request times out.
"""


class QueueBrowser:
    """Inspects, purges and redrives the batches in RabbitMQ's queues, for operators' commands."""

    def __init__(
        self,
        connection: ClusterConnection,
        publisher: ConfirmedPublisher,
        queues: Mapping[str, Queue],
        clock: Callable[[], int],
        on_redrive: Callable[[BatchState, str, str, int], Awaitable[None]],
    ) -> None:
        """Prepare the browser. `queues` maps the name of every existing queue to the queue.

        `on_redrive` is awaited after a dead letter has been published to its original queue, and
        before it is removed from the dead-letter queue. Its arguments are the dead letter's state,
        the dead-letter queue, the original queue, and the time.
        """
        self._connection = connection
        self._publisher = publisher
        self._queues = queues
        self._clock = clock
        self._on_redrive = on_redrive
        self._moved = 0
        self.channels = 0
        """How many channels the browser has open. While one is open, RabbitMQ's message counts may
        be too low, because they leave out the batches that the channel has fetched.
        """

    @asynccontextmanager
    async def _channel(self) -> AsyncIterator[Channel]:
        """Yield a new channel and close it afterwards, which requeues its unacked messages."""
        channel = await self._connection.channel()
        self.channels += 1
        try:
            yield channel
        except FAILURES as error:
            raise Unavailable(f"RabbitMQ can't be asked: {error}") from error
        finally:
            self.channels -= 1
            await close_channel(channel)

    async def peek(self, queue: Queue, batches: int, offset: int = 0) -> list[Peeked]:
        """Return the oldest batches that wait in RabbitMQ, after the first `offset`."""
        return [peeked(*each) for each in await self.first(queue, batches, offset)]

    async def first(
        self, queue: Queue, batches: int, offset: int = 0
    ) -> list[tuple[QueueEntry, bytes]]:
        """Return the oldest batches that wait in RabbitMQ, each as an entry and its bytes."""
        found, ready = [], 0
        deadline = time.monotonic() + _SEARCH_TIMEOUT
        async with self._channel() as channel:
            for at in range(offset + batches):
                if at < offset and time.monotonic() > deadline:
                    raise ResourceLimit(
                        f"a cluster reads through a queue for only {_SEARCH_TIMEOUT:g} s, and has "
                        f"reached batch {at} of {queue.spec.name!r}: list fewer batches, or "
                        "redrive older ones first"
                    )
                message = await channel.basic_get(queue.spec.name)
                if message.delivery_tag is None:
                    break
                ready = ready or 1 + (message.message_count or 0)
                state = messages.read(message.header.properties)
                if state is not None and at >= offset:
                    found.append((_entry(message, state, queue), message.body))
        if ready:
            await self._wait_for_requeue(queue.spec.name, ready)
        return found

    async def _wait_for_requeue(self, name: str, ready: int) -> None:
        """Wait until the queue `name` has `ready` batches again, after we have closed a channel.

        RabbitMQ needs a moment to requeue a closed channel's batches. Without this wait, a purge
        right afterwards would miss them.

        The wait is short, because a consumer may take the batches at once, and the count is then
        never reached.
        """
        async with self._channel() as channel:
            for _ in range(_POLLS):
                if ((await channel.queue_declare(name, passive=True)).message_count or 0) >= ready:
                    return
                await asyncio.sleep(_POLL_INTERVAL)

    async def purge(
        self,
        name: str,
        waiting: int,
        on_removal: Callable[[list[BatchState], str], Awaitable[None]],
    ) -> int:
        """Remove a queue's batches from RabbitMQ, and return how many were removed.

        `waiting` is the number of batches that the queue is expected to have. They are fetched and
        acked in groups. `on_removal` is awaited for each group before it is acked.
        """
        arrived: asyncio.Queue[DeliveredMessage] = asyncio.Queue()
        removed = 0
        async with self._channel() as channel:
            await channel.basic_qos(prefetch_count=_PURGE_PREFETCH)
            await channel.basic_consume(name, arrived.put)
            while removed < waiting:
                try:
                    async with asyncio.timeout(_IDLE_TIMEOUT):
                        some = [await arrived.get()]
                except TimeoutError:  # other consumers have taken the rest
                    break
                while not arrived.empty():
                    some.append(arrived.get_nowait())
                states = [messages.read(each.header.properties) for each in some]
                await on_removal([state for state in states if state is not None], name)
                await channel.basic_ack(some[-1].delivery_tag or 0, multiple=True, wait=False)
                removed += len(some)
        return removed

    async def redrive(
        self,
        queue: Queue,
        most: int | None,
        *,
        waiting: int,
        at_least: int,
        check: RedriveCheck | None = None,
    ) -> int:
        """Move up to `most` dead letters back to their queues; return how many moved.

        `waiting` is RabbitMQ's count of the queue's batches. The redrive stops after that many, so
        that a message that becomes a dead letter again is not moved twice. That count may miss
        batches that RabbitMQ is still requeuing. So `at_least` gives the number of batches that are
        certain to be in the queue, and the redrive waits briefly for them.
        """
        moved = seen = kept = polls = 0
        problem: Refused | None = None
        async with self._channel() as channel:
            while seen < max(waiting, at_least) and (most is None or moved < most):
                message = await channel.basic_get(queue.spec.name)
                if message.delivery_tag is None:
                    polls += 1
                    if seen >= at_least or polls > _POLLS:
                        break
                    await asyncio.sleep(_POLL_INTERVAL)
                    continue
                seen += 1
                try:
                    moved += await self._redrive_one(queue, message, most and most - moved, check)
                except (AccessRefused, NotFound, QueueFull, Unroutable) as error:
                    problem = error
                    kept += 1
                else:
                    await channel.basic_ack(message.delivery_tag)
        if kept:
            await self._wait_for_requeue(queue.spec.name, kept)
        if problem is not None and not moved:
            raise problem
        if not moved and not queue.is_dead:
            raise BadRequest(
                f"queue {queue.spec.name!r} holds no dead letters; "
                f"its own are in {DEAD_PREFIX + queue.spec.name!r}"
            )
        return moved

    async def _redrive_one(
        self, queue: Queue, message: DeliveredMessage, most: int | None, check: RedriveCheck | None
    ) -> int:
        """Publish a batch's dead letters to their original queue, and return how many.

        If the batch has more than `most` dead letters, the rest are republished to `queue`.
        """
        state = messages.read(message.header.properties)
        if state is None or state.dead is None:
            raise NotFound(f"queue {queue.spec.name!r} holds a message that is no dead letter")
        live = bitmap.decode(state.live, state.messages)
        bits = live if most is None else bitmap.lowest(live, most)
        await self._publish_to_origin(queue, message.body, state, bits, check)
        await self._republish_rest(queue, message.body, state, bits)
        return bits.bit_count()

    async def _publish_to_origin(
        self,
        queue: Queue,
        sealed: bytes,
        state: BatchState,
        bits: Bitmap,
        check: RedriveCheck | None,
    ) -> None:
        """Publish the dead letters `bits` of a batch to their original queue."""
        target = state.dead.queue if state.dead else ""
        if target not in self._queues:
            raise NotFound(
                f"there is no queue {target!r} to bring dead letters back to; "
                "declare it again, then redrive"
            )
        if check is not None:
            check(self._queues[target].spec)
        fresh = msgspec.structs.replace(
            state,
            live=bitmap.encode(bits, state.messages),
            placed_ms=self._clock(),
            tries={},
            losses={},
            dead=None,
        )
        await self._publish(sealed, fresh, target)
        await self._on_redrive(state, queue.spec.name, target, fresh.placed_ms)

    async def _republish_rest(
        self, queue: Queue, sealed: bytes, state: BatchState, bits: Bitmap
    ) -> None:
        """Republish a batch to `queue` without the messages `bits`, if any others are left."""
        if rest := bitmap.decode(state.live, state.messages) & ~bits:
            left = bitmap.encode(rest, state.messages)
            await self._publish(sealed, msgspec.structs.replace(state, live=left), queue.spec.name)

    async def read_dead(self, queue: Queue, broker_id: int) -> tuple[Peeked, bytes]:
        """Return the batch that contains the dead letter `broker_id`."""
        async with self._dead_letter(queue, broker_id, remove=False) as (message, state, _):
            return peeked(_entry(message, state, queue), message.body), message.body

    async def redrive_dead(self, queue: Queue, broker_id: int, check: RedriveCheck | None) -> None:
        """Move one dead letter back to its original queue."""
        async with self._dead_letter(queue, broker_id, remove=True) as (message, state, bit):
            await self._publish_to_origin(queue, message.body, state, bit, check)

    async def drop_dead(
        self,
        queue: Queue,
        broker_id: int,
        on_removal: Callable[[list[BatchState], str], Awaitable[None]],
    ) -> None:
        """Delete one dead letter, after awaiting `on_removal`."""
        async with self._dead_letter(queue, broker_id, remove=True) as (_, state, _):
            await on_removal([state], queue.spec.name)

    @asynccontextmanager
    async def _dead_letter(
        self, queue: Queue, broker_id: int, *, remove: bool
    ) -> AsyncIterator[tuple[DeliveredMessage, BatchState, Bitmap]]:
        """Find a dead letter, and keep its batch fetched but unacked during the block.

        With `remove`, the dead letter is removed after the block.
        """
        name, ready = queue.spec.name, 0
        deadline = time.monotonic() + _SEARCH_TIMEOUT
        try:
            async with self._channel() as channel:
                while (message := await channel.basic_get(name)).delivery_tag is not None:
                    ready = ready or 1 + (message.message_count or 0)
                    state = messages.read(message.header.properties)
                    if state and (bit := dead_letter_bit(_entry(message, state, queue), broker_id)):
                        yield message, state, bit
                        if remove:
                            await self._republish_rest(queue, message.body, state, bit)
                            await channel.basic_ack(message.delivery_tag)
                            ready -= bit == bitmap.decode(state.live, state.messages)
                        return
                    # Stop once we have seen as many batches as the queue had at the start. Any
                    # further batches arrived after the search began.
                    if message.delivery_tag >= ready:
                        break
                    if time.monotonic() > deadline:
                        raise ResourceLimit(
                            f"that broker id is not in the first {message.delivery_tag} of the "
                            f"{ready} batches in {name!r}, and a cluster searches for only "
                            f"{_SEARCH_TIMEOUT:g} s: check the id, or redrive older ones first"
                        )
                raise no_dead_letter(name, broker_id)
        finally:
            if ready:
                await self._wait_for_requeue(name, ready)

    async def _publish(self, sealed: bytes, state: BatchState, key: str) -> None:
        self._moved += 1
        properties = messages.properties(
            state, f"{state.id}.redrive.{self._moved}", expires_in_ms=None, copies=[]
        )
        await self._publisher.publish(sealed, properties, exchange="", key=key)


def _entry(message: DeliveredMessage, state: BatchState, queue: Queue) -> QueueEntry:
    batch = StoredBatch(0, *messages.stored_fields(state, len(message.body)))
    history = messages.history_of(state, redelivered=messages.was_delivered(message))
    live = bitmap.decode(state.live, state.messages)
    return QueueEntry(batch, queue, 0, live, 0, history)
