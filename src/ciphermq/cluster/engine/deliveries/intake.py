"""Takes what RabbitMQ delivers, and puts it into the broker's queues."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from aiormq.abc import DeliveredMessage

from ciphermq._common.limits import NACK_BACKOFF_MAX
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.declarations import DUE, EXPIRED
from ciphermq.cluster.engine.deliveries.delivered import DeliveredBatches, Origin
from ciphermq.cluster.engine.deliveries.timeouts import ConsumerTimeouts
from ciphermq.cluster.engine.messages import BatchState
from ciphermq.cluster.engine.nodes.connections import FAILURES
from ciphermq.cluster.engine.publishing.delays import DelayedBatches
from ciphermq.cluster.engine.publishing.order import ArrivalOrder
from ciphermq.cluster.engine.reading.reader import QueueReader
from ciphermq.cluster.engine.reading.set_aside import SetAsideQueue
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.cluster.engine.topology import ClusterTopology
from ciphermq.errors import NotFound, NotInstalled, Refused
from ciphermq.protocol import bitmap
from ciphermq.server.broker import Broker
from ciphermq.server.broker.message_kinds import foreign_kind, is_foreign
from ciphermq.server.broker.queues import UNTIL_DUE, Queue, QueueEntry

_REORDER_TIMEOUT: Final = 2.0
"""Seconds for which a batch that has arrived out of order is held back, to wait for its sender's
previous batch. See `order`.
"""
_POLL_INTERVAL: Final = 0.25
"""Seconds between two checks whether RabbitMQ still counts a lost channel's consumer."""

_Delivered = tuple[DeliveredMessage, BatchState]

_log = get_logger("engine")


class DeliveryIntake:
    """Handles the messages that RabbitMQ delivers to this server."""

    def __init__(
        self,
        broker: Broker,
        store: DeliveredBatches,
        topology: ClusterTopology,
        set_aside: SetAsideQueue,
        delayed: DelayedBatches,
        clock: Callable[[], int],
        tasks: EngineTasks,
        *,
        is_duplicate: Callable[[QueueEntry], bool],
        wake: Callable[[], None],
    ) -> None:
        """Connect the intake to the engine's other parts.

        `is_duplicate` says whether a large payload's manifest is already in the queue. `wake`
        starts a round of deliveries to clients.
        """
        self._broker = broker
        self._store = store
        self._topology = topology
        self._set_aside_queue = set_aside
        self._delayed = delayed
        self._clock = clock
        self._tasks = tasks
        self._is_duplicate = is_duplicate
        self.wake = wake
        self.timeouts = ConsumerTimeouts(store, tasks, self._hand_over_admitted)

    def take(self, reader: QueueReader, message: DeliveredMessage) -> None:
        """Handle a message that RabbitMQ has delivered to `reader`."""
        if reader.key == EXPIRED:
            self._on_expired(reader, message)
        elif reader.key == DUE:
            self._on_due(reader, message)
        else:
            self._on_batch(reader, message)

    # --- clients' queues ----------------------------------------------------------------------

    def _on_batch(self, reader: QueueReader, message: DeliveredMessage) -> None:
        """Put a batch from RabbitMQ into the reader's queue, unless it has arrived out of order."""
        state = messages.read(message.header.properties)
        if state is None:
            self._tasks.start(self._set_aside(reader, message))
            return
        reader.identify(message, state.id, state.sender)
        if (order := reader.order) is None:
            self._hand_over(reader, [(message, state)])
            return
        after, now = messages.sent_after(message), asyncio.get_running_loop().time()
        ready = order.add(
            (message, state),
            state.id,
            sender=state.sender,
            after=after,
            now=now,
            published_ms=state.published_ms,
        )
        if ready:
            self._hand_over(reader, ready)
            return
        if not order.watched:
            self._hold_until(now + _REORDER_TIMEOUT, reader, order)
        # The batch is held back until its sender's previous batch arrives, and meanwhile uses up
        # prefetch. Raise the prefetch, or RabbitMQ may never deliver that previous batch.
        reader.adjust()

    def _hold_until(self, end: float, reader: QueueReader, order: ArrivalOrder[_Delivered]) -> None:
        order.watched = True
        asyncio.get_running_loop().call_at(end, self._check_held, reader, order)

    def _check_held(self, reader: QueueReader, order: ArrivalOrder[_Delivered]) -> None:
        """Release the batches that are held back for their predecessors, if they have timed out.

        A predecessor may have gone to another consumer, and then never arrives here.
        """
        order.watched = False
        if not order or reader.order is not order or reader.closed:
            return
        if (end := order.since + _REORDER_TIMEOUT) > asyncio.get_running_loop().time():
            self._hold_until(end, reader, order)
        elif reader.is_recovering():
            order.watched = True
            self._tasks.start(self._wait_for_former_consumer(reader, order, order.since))
        else:
            self._stop_reordering(reader, order)

    async def _wait_for_former_consumer(
        self, reader: QueueReader, order: ArrivalOrder[_Delivered], since: float
    ) -> None:
        """Keep waiting for a missing batch while RabbitMQ believes that our old consumer is alive.

        The old consumer belonged to a channel that we have lost. RabbitMQ may have assigned the
        missing batch to it, and requeues the batch only when it notices that the consumer is gone.
        That can take many seconds if a node hangs while it shuts down.
        """
        timeout = _POLL_INTERVAL

        def waits() -> bool:
            return bool(order) and order.since == since and reader.order is order

        # Ignore errors. An error means that the channel is lost, and RabbitMQ then redelivers the
        # batches that we were holding back.
        with suppress(Refused, *FAILURES):
            while waits() and await reader.has_former_consumer():
                timeout = _REORDER_TIMEOUT
                await asyncio.sleep(_POLL_INTERVAL)
            if waits():
                # The missing batch should be back in the queue now. Fetch it explicitly, because
                # RabbitMQ delivers nothing more if our prefetch is used up.
                await reader.get()
                await asyncio.sleep(timeout)
        if waits() and not reader.closed:
            self._stop_reordering(reader, order)
        else:
            self._check_held(reader, order)

    def _stop_reordering(self, reader: QueueReader, order: ArrivalOrder[_Delivered]) -> None:
        reader.order = None
        self._hand_over(reader, order.flush())

    def _hand_over(self, reader: QueueReader, delivered: list[_Delivered]) -> None:
        for message, state in delivered:
            if self.timeouts.admit(reader, message, state, reader.name):
                self._enqueue(reader, message, state)

    def _hand_over_admitted(
        self, reader: QueueReader, message: DeliveredMessage, state: BatchState
    ) -> None:
        if reader.key == EXPIRED:
            self._on_expired(reader, message, admitted=True)
        else:
            self._enqueue(reader, message, state)

    def _enqueue(self, reader: QueueReader, message: DeliveredMessage, state: BatchState) -> None:
        if not _can_serve(reader, state):
            return
        entry = self._place(reader, message, state, reader.queue)
        if entry.batch.count == 1 and self._is_duplicate(entry):
            self.remove(entry)
        self._broker.durable(self._store.last_lsn)
        self.wake()

    def _place(
        self, reader: QueueReader, message: DeliveredMessage, state: BatchState, queue: Queue
    ) -> QueueEntry:
        tag, message_id = message.delivery_tag or 0, message.header.properties.message_id
        seq = self._store.add(
            message.body, Origin(reader, tag, state, queue.spec.name, self._clock(), message_id)
        )
        batch = self._broker.state.add_batch(seq, *messages.stored_fields(state, len(message.body)))
        history = messages.history_of(state, redelivered=messages.was_delivered(message))
        live = bitmap.decode(state.live, state.messages)
        entry = self._broker.state.place(batch, queue, seq, live, history)
        if state.backs_off and not state.tries:  # the batch was released with a delay
            left_ms = state.due_ms - self._broker.state.times.of_day(self._clock())
            if left_ms > NACK_BACKOFF_MAX * 1000:
                queue.long_pauses.add((entry, UNTIL_DUE))
        return entry

    async def _set_aside(self, reader: QueueReader, message: DeliveredMessage) -> None:
        """Move a message that is not a CipherMQ batch to a separate queue."""
        _log.error(
            "a message from another program is moved to the queue ciphermq.foreign",
            queue=reader.name,
        )
        await self._tasks.until_done(lambda: self._set_aside_queue.keep(message))
        reader.ack_message(message)

    def lose_channel(self, reader: QueueReader) -> set[str]:
        """Handle the loss of a reader's channel, whose batches RabbitMQ will redeliver.

        If a consumer timeout has closed the channel, the clients keep working on its batches.
        Otherwise the batches are forgotten. Return the ids of the forgotten batches that no client
        held.
        """
        if reader.timed_out and reader.key not in (EXPIRED, DUE):
            self.timeouts.keep(reader)
        return self._drop(reader, self._store.disown_all(reader))

    def drop(self, reader: QueueReader) -> set[str]:
        """Forget all batches of a reader that is closing.

        Return the ids of the batches in which no client had an unacked message.
        """
        return self._drop(reader, self._store.disown_all(reader) + self.timeouts.let_go(reader))

    def _drop(self, reader: QueueReader, seqs: list[int]) -> set[str]:
        unread = self.timeouts.forget_arrivals(reader)
        for seq in seqs:
            for entry in self._broker.state.batches[seq].all_entries():
                if not entry.queue.unacked_in(entry):
                    unread.add(entry.batch.batch_id.hex())
                self.remove(entry)
        return unread

    def remove(self, entry: QueueEntry) -> None:
        """Remove an entry from the broker's queue, even if a client holds its messages."""
        state = self._broker.state
        if entry.queue.unacked_in(entry):
            for held in [each for each in entry.queue.held.values() if each.entry is entry]:
                state.deliveries.take_back(held, held.bits)
        state.remove_ready(entry, entry.live)

    # --- the servers' internal queues ---------------------------------------------------------

    def _on_expired(
        self, reader: QueueReader, message: DeliveredMessage, *, admitted: bool = False
    ) -> None:
        """Dead-letter an expired message that RabbitMQ has moved to the queue `EXPIRED`."""
        found = message.header.properties
        state, name = messages.read(found), messages.expired_in(found)
        source = self._broker.state.queues.get(name)
        if state is None or source is None:
            self._tasks.start(self._expired_elsewhere(reader, message, name))
            return
        if not (admitted or self.timeouts.admit(reader, message, state, name)):
            return
        if not _can_serve(reader, state):
            return
        entry = self._place(reader, message, state, source)
        self._broker.dead_letters.dead_letter(entry, entry.live, "expired", "", self._clock())

    async def _expired_elsewhere(
        self, reader: QueueReader, message: DeliveredMessage, name: str
    ) -> None:
        """Handle an expired message that is not a batch, or whose queue is unknown here."""
        if messages.read(message.header.properties) is None:
            await self._set_aside(reader, message)
            return

        async def find() -> bool:
            try:
                await self._topology.find(name)
            except NotFound:
                return False
            return True

        if not await self._tasks.until_done(find):  # the message's queue was deleted, so drop it
            reader.ack_message(message)
        elif reader.has(message):
            self._on_expired(reader, message)

    def _on_due(self, reader: QueueReader, message: DeliveredMessage) -> None:
        """Forward a batch that has left a delay queue, to the next one or to its destination."""
        found = message.header.properties
        state, names = messages.read(found), messages.bound_for(found)
        if state is None or not names:
            self._tasks.start(self._set_aside(reader, message))
        else:
            self._tasks.track(self._send_on(reader, message, state, names))

    async def _send_on(
        self, reader: QueueReader, message: DeliveredMessage, state: BatchState, names: list[str]
    ) -> None:
        message_id = message.header.properties.message_id or state.id
        await self._tasks.until_done(
            lambda: self._delayed.send_on(message_id, message.body, state, names)
        )
        reader.ack_message(message)


def _can_serve(reader: QueueReader, state: BatchState) -> bool:
    """Return False for a 1.x message if the extension for 1.x is not installed, else True.

    Such a message stays unacknowledged, and RabbitMQ requeues it when the reader closes.
    """
    if state.messages > 1 or not is_foreign(bytes.fromhex(state.id)):
        return True
    try:
        foreign_kind()
    except NotInstalled as error:
        if not reader.unreadable:
            _log.error(
                "a message can't be delivered, and stays in RabbitMQ",
                queue=reader.name,
                reason=str(error),
            )
        reader.unreadable += 1
        reader.adjust()
        return False
    return True
