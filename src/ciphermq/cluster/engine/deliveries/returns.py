"""Republishes the messages that the broker has moved, and requeues those that no client holds.

When the broker moves messages to another queue, they wait there until RabbitMQ has confirmed a
message with them. Only then is the original acknowledged.

Such a message contains the whole sealed batch. So dead letters wait for the rest of their batch to
be settled, and then go as one message. That risks nothing: until then RabbitMQ holds the original.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from aiormq.abc import DeliveredMessage

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.declarations import DUE, EXPIRED
from ciphermq.cluster.engine.deliveries.delivered import DeliveredBatches
from ciphermq.cluster.engine.deliveries.intake import DeliveryIntake
from ciphermq.cluster.engine.messages import BatchState
from ciphermq.cluster.engine.publisher import ConfirmedPublisher
from ciphermq.cluster.engine.reader import QueueReader, ready_entries
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.cluster.engine.topology import ClusterTopology
from ciphermq.cluster.payloads.delivery import PayloadDelivery
from ciphermq.errors import NotFound, QueueFull, Refused, Unavailable, Unroutable
from ciphermq.server.broker import Broker
from ciphermq.server.broker.merging import merge_siblings
from ciphermq.server.broker.queues import Queue, QueueEntry
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.interface import Sealed

_LINGER: Final = 0.5
"""Seconds for which the first dead letters of a batch wait for further ones. The time doubles with
each copy of the batch, so that a slow consumer causes few copies, too."""
_MAX_LINGER: Final = 64.0

_log = get_logger("engine")


@dataclass
class _PartlyDead:
    """A batch of which some messages are dead letters, while others are not settled."""

    source: QueueEntry
    linger: float = _LINGER
    waiting: list[QueueEntry] = field(default_factory=list)
    """Dead letters that are not published yet."""
    timer: asyncio.TimerHandle | None = None


class Returns:
    """Publishes messages as they are now, instead of those that RabbitMQ has delivered."""

    def __init__(
        self,
        broker: Broker,
        store: DeliveredBatches,
        topology: ClusterTopology,
        publisher: ConfirmedPublisher,
        intake: DeliveryIntake,
        payloads: PayloadDelivery,
        clock: BrokerClock,
        tasks: EngineTasks,
    ) -> None:
        self._broker = broker
        self._store = store
        self._topology = topology
        self._publisher = publisher
        self._intake = intake
        self._payloads = payloads
        self._clock = clock
        self._tasks = tasks
        self._copies = 0
        self._sending_back: dict[QueueEntry, asyncio.Task[None]] = {}
        self._server = secrets.token_hex(4)
        """Part of the id of each copy, so that a copy isn't mistaken for its original."""
        self._moved = False
        """Whether the broker has moved messages that are not published yet."""
        self._partly_dead: dict[int, _PartlyDead] = {}
        """The batches that have dead letters and unsettled messages, by seq."""
        store.on_move = self._publish_soon

    # --- what the broker has moved ------------------------------------------------------------

    def _publish_soon(self) -> None:
        if not self._moved:
            self._moved = True
            asyncio.get_running_loop().call_soon(self.publish_moved)

    def publish_moved(self) -> list[asyncio.Task[None]]:
        """Publish the messages that the broker has moved to other queues; return the tasks."""
        ready = self._take_moved() if self._moved else []
        for seq in [seq for seq, each in self._partly_dead.items() if not each.source.live]:
            ready += _take_waiting(self._partly_dead.pop(seq))
        return self._publish_all(ready) if ready else []

    def _take_moved(self) -> list[QueueEntry]:
        """Return the newly moved messages, except those that wait for the rest of their batch."""
        self._moved = False
        state, ready = self._broker.state, []
        moved = [entry for entry in state.not_durable if entry.live and self._is_moved(entry)]
        self._broker.durable(self._store.last_lsn)
        for entry in moved:
            seq = entry.batch.seq
            if seq not in self._partly_dead:
                source = next(iter(entry.batch.all_entries()))
                if self._is_moved(source):
                    ready.append(entry)
                    continue
                self._partly_dead[seq] = _PartlyDead(source)
            batch = self._partly_dead[seq]
            batch.waiting.append(entry)
            if batch.timer is None:
                loop = asyncio.get_running_loop()
                batch.timer = loop.call_later(batch.linger, self._stop_lingering, batch)
        return ready

    def _is_moved(self, entry: QueueEntry) -> bool:
        """Whether an entry is in a declared queue, and not in that of a reader."""
        return self._broker.state.queues.get(entry.queue.spec.name) is entry.queue

    def _stop_lingering(self, batch: _PartlyDead) -> None:
        batch.linger = min(2 * batch.linger, _MAX_LINGER)
        self._publish_all(_take_waiting(batch))

    def publish_waiting(self, queue: Queue | None = None) -> list[asyncio.Task[None]]:
        """Publish dead letters without waiting for the rest of their batches; return the tasks.

        `queue`: only those that come from this reader's queue, or go to this queue.
        """
        tasks = self.publish_moved()
        for batch in self._partly_dead.values():
            if queue in (None, batch.source.queue, *(each.queue for each in batch.waiting)):
                tasks += self._publish_all(_take_waiting(batch))
        return tasks

    def _publish_all(self, entries: list[QueueEntry]) -> list[asyncio.Task[None]]:
        tasks = []
        for entry in entries:
            if entry.live:  # otherwise an earlier one has its messages, or its channel is lost
                merge_siblings(self._broker.state, entry)
                tasks.append(self._tasks.track(self._move(entry)))
        return tasks

    async def _move(self, entry: QueueEntry) -> None:
        """Publish moved messages to their queue, then let go of the original."""
        queue, until_done = entry.queue, self._tasks.until_done
        try:
            await until_done(lambda: self._send_to(queue, entry))
        except (QueueFull, Unroutable, NotFound):
            # A dead-letter queue takes everything. It is missing only if somebody deleted it in
            # RabbitMQ. The source's dead-letter queue is used, since the target's may belong to
            # another client.
            source = self._broker.state.queues.get(entry.dead.queue if entry.dead else "", queue)
            dead = source if source.is_dead else self._broker.topology.dead_queue(source)
            await until_done(lambda: self._topology.redeclare_dead(dead))
            await until_done(lambda: self._send_to(dead, entry))
        self._intake.remove(entry)

    async def _send_to(self, queue: Queue, entry: QueueEntry) -> None:
        await self._topology.declare_dead(queue)
        try:
            await self._send(entry, queue.spec.name)
        except QueueFull as error:
            if queue.is_dead:  # it has no limit, so the cause is a missing leader
                raise Unavailable(str(error)) from error
            raise

    async def _send(self, entry: QueueEntry, name: str, *, again: bool = False) -> None:
        """Publish an entry as it is now, unless it was dropped meanwhile.

        With `again`, the copy is marked as a redelivery.
        """
        sealed = self._store.fresh(entry.batch.seq)
        if sealed is None or not entry.live:
            return
        state = messages.state_of(entry, self._clock.offset_ms)
        await self._publish(sealed, state, name, again=again)
        await self._payloads.moved(entry, name, state)

    async def _publish(
        self, sealed: Sealed, state: BatchState, name: str, *, again: bool = False
    ) -> None:
        """`again`: a client may have had it."""
        self._copies += 1
        expires = state.expires_ms and state.dead is None
        properties = messages.properties(
            state,
            f"{state.id}.{self._server}.{self._copies}",
            expires_in_ms=self._clock.left_until(state.expires_ms) if expires else None,
            copies=[],
            moved=again,
        )
        await self._publisher.publish(sealed, properties, exchange="", key=name)

    # --- what no client has -------------------------------------------------------------------

    def has_waited(self, reader: QueueReader, since: int) -> bool:
        """Whether the reader has a message from before `since` that no client holds."""
        origins = (self._store.origin(entry.batch) for entry in ready_entries(reader.queue))
        return any(origin is not None and origin.at_ms < since for origin in origins)

    async def requeue_ready(self, reader: QueueReader, *, sealed: bool = False) -> None:
        """Requeue the messages that no client holds; `sealed`: all except 1.x messages."""
        if not sealed:
            # The original is acknowledged only after these, and the reader may be about to close.
            await asyncio.gather(*map(asyncio.shield, self.publish_waiting(reader.queue)))
            if ready_entries(reader.queue):
                await reader.take_requeued()
        unchanged, copies, channel = [], [], reader.channel
        # The client may come back at any moment. So this loop takes all entries without awaiting:
        # otherwise the client could get a later entry first, and then that entry's copy as well.
        for entry in ready_entries(reader.queue):
            if sealed and entry.batch.foreign:
                continue
            origin = self._store.origin(entry.batch)
            if origin is None:
                continue
            if messages.is_unchanged(entry, origin.state, self._clock.time_of_day()):
                if origin.reader is reader:  # else it is retained, and requeued already
                    unchanged.append(origin.tag)
                self._store.disown(entry.batch.seq)
                self._intake.remove(entry)
                continue
            copies.append(self.send_back(entry, reader.name))
        await asyncio.gather(*copies)
        await reader.requeue(unchanged, channel)

    def send_back(self, entry: QueueEntry, name: str) -> Awaitable[None]:
        """Publish a batch as it is now to the queue where it came from, instead of the original."""
        if (sending := self._sending_back.get(entry)) is not None:
            return asyncio.shield(sending)  # one in back-off still looks as if nobody had it
        bits = entry.ready
        entry.held |= bits  # at once: nobody may get it while it is published
        was_delivered = bool(entry.history and entry.history.deliveries)

        async def send() -> None:
            try:
                await self._send(entry, name, again=was_delivered)
            except Refused as error:
                _log.warning("a batch can't be returned yet", reason=str(error))
                if entry.live and bits:
                    self._broker.state.put_back(entry, bits, self._clock.steady())
            else:
                # If its back-off has ended, a client may hold it by now, and then gets it twice.
                if entry.live:
                    self._intake.remove(entry)

        task = self._sending_back[entry] = self._tasks.track(send())
        task.add_done_callback(lambda _: self._sending_back.pop(entry))
        return task

    # --- what RabbitMQ forgets ----------------------------------------------------------------

    def publish_forgotten(self, reader: QueueReader, forgotten: list[DeliveredMessage]) -> None:
        """Publish copies of the messages that cancelled consumers held when their channel was lost.

        If their node has crashed, RabbitMQ keeps these messages as unacknowledged until the queue
        has another leader, which may be never. A crash looks the same as a lost connection, and
        after a lost connection the copies are duplicates.
        """
        if reader.key not in (EXPIRED, DUE):  # their consumers end only with the server
            self._tasks.track(self._publish_forgotten(reader.name, forgotten))

    async def _publish_forgotten(self, name: str, forgotten: list[DeliveredMessage]) -> None:
        try:
            queue = self._broker.state.queue(name)
            for message in forgotten:
                if (state := messages.read(message.header.properties)) is not None:
                    await self._tasks.until_done(partial(self._copy, message.body, state, queue))
        except Refused as error:  # the queue is deleted, or the server stops
            _log.warning(
                "what a lost node may keep can't be published again", queue=name, reason=str(error)
            )
        else:
            _log.warning(
                "what a lost node may keep was published again", queue=name, batches=len(forgotten)
            )

    async def _copy(self, sealed: Sealed, state: BatchState, queue: Queue) -> None:
        name = queue.spec.name
        if self._broker.state.queues.get(name) is not queue:  # a new one may have another owner
            raise NotFound(f"queue {name!r} was deleted")
        try:
            await self._publish(sealed, state, name, again=True)
        except QueueFull as error:  # until somebody receives
            raise Unavailable(str(error)) from error


def _take_waiting(batch: _PartlyDead) -> list[QueueEntry]:
    if batch.timer is not None:
        batch.timer.cancel()
    waiting, batch.waiting, batch.timer = batch.waiting, [], None
    return waiting
