"""Republishes the messages that the broker has moved, and requeues those that no client holds.

When the broker moves messages to another queue, for example as dead letters, the move happens only
in this server's memory. The messages wait there until RabbitMQ has confirmed a copy in the new
queue. Only then is the original acknowledged.

Each copy contains the whole sealed batch. So dead letters wait for the rest of their batch to be
settled, and are then published in one copy. The wait risks nothing, because RabbitMQ still holds
the original.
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
"""Seconds for which a batch's first dead letters wait for further ones. The time doubles with each
copy of the batch, so that even a slow consumer causes few copies."""
_MAX_LINGER: Final = 64.0

_log = get_logger("engine")


@dataclass
class _PartlyDead:
    """A batch in which some messages are dead letters and others are not settled yet."""

    source: QueueEntry
    linger: float = _LINGER
    waiting: list[QueueEntry] = field(default_factory=list)
    """Dead letters that are not published yet."""
    timer: asyncio.TimerHandle | None = None


class Returns:
    """Publishes updated copies of delivered batches, which replace the originals in RabbitMQ."""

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
        """A random part of each copy's message id, so that a copy isn't mistaken for its original.
        """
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
        """Return whether an entry is in a declared queue, where moved messages go, not in a
        reader's."""
        return self._broker.state.queues.get(entry.queue.spec.name) is entry.queue

    def _stop_lingering(self, batch: _PartlyDead) -> None:
        batch.linger = min(2 * batch.linger, _MAX_LINGER)
        self._publish_all(_take_waiting(batch))

    def publish_waiting(self, queue: Queue | None = None) -> list[asyncio.Task[None]]:
        """Publish dead letters without waiting for the rest of their batches; return the tasks.

        If `queue` is given, publish only the dead letters that come from it or go to it.
        """
        tasks = self.publish_moved()
        for batch in self._partly_dead.values():
            if queue in (None, batch.source.queue, *(each.queue for each in batch.waiting)):
                tasks += self._publish_all(_take_waiting(batch))
        return tasks

    def _publish_all(self, entries: list[QueueEntry]) -> list[asyncio.Task[None]]:
        tasks = []
        for entry in entries:
            # An entry is empty if an earlier entry has absorbed its messages, or if its channel was
            # lost.
            if entry.live:
                merge_siblings(self._broker.state, entry)
                tasks.append(self._tasks.track(self._move(entry)))
        return tasks

    async def _move(self, entry: QueueEntry) -> None:
        """Publish moved messages to their new queue, and then release the original."""
        queue, until_done = entry.queue, self._tasks.until_done
        try:
            await until_done(lambda: self._send_to(queue, entry))
        except (QueueFull, Unroutable, NotFound):
            # The target has refused the messages, so fall back to a dead-letter queue, which
            # accepts everything. It is declared again in case somebody has deleted it in RabbitMQ.
            # The source's dead-letter queue is used, because the target's may belong to another
            # client.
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
            if queue.is_dead:  # a dead-letter queue has no limit, so it must lack a leader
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
        """Publish a copy of a batch to the queue `name`. `again` marks it as possibly delivered
        before."""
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
        """Return whether the reader has a batch that arrived before `since` and that no client
        holds."""
        origins = (self._store.origin(entry.batch) for entry in ready_entries(reader.queue))
        return any(origin is not None and origin.at_ms < since for origin in origins)

    async def requeue_ready(self, reader: QueueReader, *, sealed: bool = False) -> None:
        """Requeue the reader's messages that no client holds. With `sealed`, keep the
        1.x messages."""
        if not sealed:
            # Publish the waiting dead letters first. Their originals can only be acknowledged
            # afterwards, and the reader may be about to close.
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
                # Otherwise the batch is retained, and RabbitMQ has requeued it.
                if origin.reader is reader:
                    unchanged.append(origin.tag)
                self._store.disown(entry.batch.seq)
                self._intake.remove(entry)
                continue
            copies.append(self.send_back(entry, reader.name))
        await asyncio.gather(*copies)
        await reader.requeue(unchanged, channel)

    def send_back(self, entry: QueueEntry, name: str) -> Awaitable[None]:
        """Replace a batch in its RabbitMQ queue `name` with a copy that has its current state."""
        if (sending := self._sending_back.get(entry)) is not None:
            # A batch in back-off still looks unclaimed, so it can be passed here again while it is
            # being sent.
            return asyncio.shield(sending)
        bits = entry.ready
        entry.held |= bits  # mark them now, so that no client gets them during the publish
        was_delivered = bool(entry.history and entry.history.deliveries)

        async def send() -> None:
            try:
                await self._send(entry, name, again=was_delivered)
            except Refused as error:
                _log.warning("a batch can't be returned yet", reason=str(error))
                if entry.live and bits:
                    self._broker.state.put_back(entry, bits, self._clock.steady())
            else:
                # If the batch's back-off ended during the publish, a client may hold it by now.
                # That client then gets it twice.
                if entry.live:
                    self._intake.remove(entry)

        task = self._sending_back[entry] = self._tasks.track(send())
        task.add_done_callback(lambda _: self._sending_back.pop(entry))
        return task

    # --- what RabbitMQ forgets ----------------------------------------------------------------

    def publish_forgotten(self, reader: QueueReader, forgotten: list[DeliveredMessage]) -> None:
        """Publish copies of the messages that cancelled consumers held when their channel was lost.

        If the consumers' node has crashed, RabbitMQ keeps these messages as unacknowledged until
        the queue gets another leader, which may never happen. We can't tell a crash from a lost
        connection, and after a mere lost connection the copies are duplicates.
        """
        # These queues' consumers are cancelled only at shutdown.
        if reader.key not in (EXPIRED, DUE):
            self._tasks.track(self._publish_forgotten(reader.name, forgotten))

    async def _publish_forgotten(self, name: str, forgotten: list[DeliveredMessage]) -> None:
        try:
            queue = self._broker.state.queue(name)
            for message in forgotten:
                if (state := messages.read(message.header.properties)) is not None:
                    await self._tasks.until_done(partial(self._copy, message.body, state, queue))
        except Refused as error:  # the queue was deleted, or the server is stopping
            _log.warning(
                "what a lost node may keep can't be published again", queue=name, reason=str(error)
            )
        else:
            _log.warning(
                "what a lost node may keep was published again", queue=name, batches=len(forgotten)
            )

    async def _copy(self, sealed: Sealed, state: BatchState, queue: Queue) -> None:
        name = queue.spec.name
        # A new queue of that name may have another owner.
        if self._broker.state.queues.get(name) is not queue:
            raise NotFound(f"queue {name!r} was deleted")
        try:
            await self._publish(sealed, state, name, again=True)
        except QueueFull as error:  # retry until a receiver makes space
            raise Unavailable(str(error)) from error


def _take_waiting(batch: _PartlyDead) -> list[QueueEntry]:
    if batch.timer is not None:
        batch.timer.cancel()
    waiting, batch.waiting, batch.timer = batch.waiting, [], None
    return waiting
