"""The engine that keeps its queues in a RabbitMQ cluster, which several servers share.

The path of a batch::

    publish ──► ConfirmedPublisher ──► RabbitMQ ──► QueueReader ──► Broker ──► Dispatch ──► client
                                          ▲                           │
                                          └── dead letters, the rest ─┘    ack: when all is settled

`publish` goes straight to RabbitMQ. What RabbitMQ delivers goes through the same `Broker` as in the
embedded engine, which decides about credit, tries, time-outs and dead letters. It has a `Queue` for
each queue that exists, by which it knows settings and routes, and one for each `QueueReader`, with
what RabbitMQ has delivered.

What it delivers, and what goes back, is in `deliveries`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec
from aiormq.abc import DeliveredMessage

from ciphermq._common.limits import MAX_PEEK
from ciphermq._common.telemetry import Histogram, get_logger
from ciphermq.cluster.catalog.topology import FORGET_MOVED_BACK, PostgresTopology
from ciphermq.cluster.engine.backlog import Backlog
from ciphermq.cluster.engine.browser import QueueBrowser
from ciphermq.cluster.engine.connections import (
    FAILURES,
    ClusterConnection,
    ClusterOptions,
    ConnectionPool,
)
from ciphermq.cluster.engine.declarations import DUE, EXPIRED, Declarations, ForeignMessages
from ciphermq.cluster.engine.delays import DelayedBatches
from ciphermq.cluster.engine.deletion import ConditionalDeletion
from ciphermq.cluster.engine.deliveries.delivered import DeliveredBatches
from ciphermq.cluster.engine.deliveries.intake import DeliveryIntake
from ciphermq.cluster.engine.deliveries.returns import Returns
from ciphermq.cluster.engine.fence import DeletionFence
from ciphermq.cluster.engine.notices import (
    CHANGES,
    EVERYTHING,
    GROUP,
    RESEND,
    ServerNotices,
)
from ciphermq.cluster.engine.publisher import ConfirmedPublisher
from ciphermq.cluster.engine.publishes import ClientPublishes
from ciphermq.cluster.engine.reader import QueueReader, QueueReaders, ready_entries
from ciphermq.cluster.engine.repair import TopologyRepair
from ciphermq.cluster.engine.silence import SilentNodes
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.cluster.engine.topology import READER, ClusterTopology
from ciphermq.cluster.engine.updated_limits import UpdatedLimits
from ciphermq.cluster.move.incoming import IncomingQueues
from ciphermq.cluster.payloads.announced import AnnouncedPayloads
from ciphermq.cluster.payloads.sending import PayloadPublishes
from ciphermq.cluster.v1.resending import V1Resends
from ciphermq.cluster.v1.sharing import share_sealed
from ciphermq.errors import (
    ClusterError,
    NotFound,
    Refused,
    Unavailable,
)
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.envelope import Header
from ciphermq.protocol.payload import parse_queue
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueInfo, QueueSpec
from ciphermq.server.broker import Broker, BrokerLimits
from ciphermq.server.broker.dead_letters import DeadLetterGuard, RedriveCheck
from ciphermq.server.broker.message_kinds import MessageKind
from ciphermq.server.broker.queues import Queue, QueueEntry
from ciphermq.server.broker.records import DedupRecord
from ciphermq.server.engine.arrivals import Arrivals
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.dispatch import Dispatch, Event
from ciphermq.server.engine.interface import (
    Delivery,
    Disk,
    EngineSink,
    Guarantees,
    Peeked,
    Published,
    PublishRequest,
    QueueState,
    Sealed,
)
from ciphermq.server.engine.queue_state import peeked, states_of, sum_of

_GUARANTEES: Final = Guarantees(
    partial_ack=False,
    dedup=False,
    atomic_fanout=False,
    peek=True,
    order=True,
    payloads=True,
    delay=True,
    keeps_place=False,
    counts=False,
)
_OWN: Final = (EXPIRED, DUE)
"""The queues that servers themselves consume."""
_OWN_PREFETCH: Final = 32
_STOP_TIMEOUT: Final = 10.0
_REPAIR_PAUSE: Final = 5.0
"""Seconds between two attempts to declare a queue of the servers that RabbitMQ refuses."""
_STALE: Final = 600.0
"""Seconds after which messages go back to RabbitMQ that no client has, and come again."""

_log = get_logger("engine")


class RabbitEngine:
    """Implements `ciphermq.server.engine.interface.Engine` with RabbitMQ and PostgreSQL."""

    def __init__(
        self,
        options: ClusterOptions,
        topology: PostgresTopology,
        *,
        limits: BrokerLimits | None = None,
        may_return: bool = True,
        clock: BrokerClock | None = None,
    ) -> None:
        """`topology`: what the servers of this cluster have declared.

        `may_return`: whether this server may use the cluster again after a move back.
        """
        self._may_return = may_return
        self.clock = clock or BrokerClock()
        self._clock = self.clock.steady
        self._options = options
        self._shared = topology
        self.shared_payloads = topology.payloads
        self._store = DeliveredBatches(self.clock.time_of_day)
        bounds = limits or BrokerLimits()
        self._most_queues = bounds.max_queues
        # The broker has queues of readers, too, which don't count.
        self._broker = Broker(self._store, msgspec.structs.replace(bounds, max_queues=2**62))
        self._readers = QueueReaders()
        self._tasks = EngineTasks()
        self._on_group_change: list[Callable[[str], None]] = []
        self.arrivals = Arrivals()
        """What is to come from another engine."""
        self.backlog = Backlog(self.clock.time_of_day)
        """What waits in RabbitMQ, for monitoring."""

    # --- starting and stopping ----------------------------------------------------------------

    @property
    def guarantees(self) -> Guarantees:
        """What holds with RabbitMQ."""
        return _GUARANTEES

    async def start(self) -> None:
        """Connect to the cluster and read the topology.

        Raises `ClusterError` or `CatalogError`.
        """
        loop = self._loop = asyncio.get_running_loop()
        self._reading = ClusterConnection(self._options, "queues")
        self._pool = ConnectionPool(self._options, "deliveries")
        self._writing = ClusterConnection(self._options, "publishes")
        self._publisher = ConfirmedPublisher(self._writing, self._options.timeout)
        self._declarations = Declarations(self._reading)
        foreign = ForeignMessages(self._declarations, self._publisher)
        self._notices = ServerNotices(self._reading, self._publisher, self._on_notice)
        self._fence = DeletionFence(self._notices)
        self._topology = ClusterTopology(
            self._broker,
            self._shared,
            self._declarations,
            self._notices,
            max_queues=self._most_queues,
            on_delete=self._on_delete,
            on_update=lambda: self._dispatch.wake(),  # noqa: PLW0108  (it is made below)
        )
        self._repair = self._topology.repair = TopologyRepair(
            self._broker,
            self._topology,
            self._shared,
            self._declarations,
            self._tasks,
            on_loss=self.backlog.emptied,
        )
        self._declarations.on_count = self.backlog.counted
        self._declarations.on_missing = self._repair.note_missing
        self.incoming = IncomingQueues(
            self._topology,
            self._declarations,
            self._publisher,
            self._broker.state.dedup,
            self.clock,
        )
        self._dispatch = Dispatch(self._broker, self._store, self._store, loop, self.clock)
        self._resends = V1Resends(self._broker, self._notices, self._clock, self._dispatch.wake)
        self._silent = SilentNodes(self._readers, self._pool)
        self._delayed = DelayedBatches(self._publisher, self._repair, self.clock)
        self._publishes = ClientPublishes(
            self._broker,
            self._topology,
            self._repair,
            self._fence,
            self._publisher,
            self._delayed,
            UpdatedLimits(self._declarations),
            self.arrivals,
            self.clock,
            self._on_published,
        )
        self._payloads = AnnouncedPayloads(
            self._shared.payloads,
            self._broker,
            self._store,
            self.clock,
            self._tasks.until_done,
            self._tasks.track,
        )
        self._intake = DeliveryIntake(
            self._broker,
            self._store,
            self._topology,
            foreign,
            self._delayed,
            self._clock,
            self._tasks,
            is_repeat=self._payloads.is_repeat,
            wake=self._dispatch.wake,
        )
        self._returns = Returns(
            self._broker,
            self._store,
            self._topology,
            self._publisher,
            self._intake,
            self._payloads,
            self.clock,
            self._tasks,
        )
        self._deletion = ConditionalDeletion(
            self._topology,
            self._shared.locks,
            self._declarations,
            self._repair,
            self._fence,
            self._readers,
            self._returns,
            self._publisher,
            self.clock,
            self._tasks,
        )
        self._publishing = PayloadPublishes(
            self._shared,
            self._broker,
            self._topology,
            self._publishes,
            self._publisher,
            self.clock,
            on_delete=self._payloads.clean_soon,
        )
        self._browser = QueueBrowser(
            self._reading,
            self._publisher,
            self._broker.state.queues,
            self.clock.time_of_day,
            on_back=self._payloads.brought_back,
        )
        self._broker.state.deliveries.begin(self._clock())
        try:
            await self._reading.open()
            await self._shared.start()
            await self._check_moved_back()
            await self._notices.start()
            await self._topology.learn()
            await self._declare_own()
        except BaseException:
            await self._notices.stop()
            await self._writing.close()
            await self._reading.close()
            raise
        self._tasks.running = True
        self._declarations.start_counting(
            lambda: [*self.queue_names(), *self._repair.own], self._consumers_here
        )
        self._tasks.start(self._repair.watch())
        self._tasks.start(self.backlog.share(self.queue_names, self._notices.send))
        self._tasks.start(self._keep_fresh())
        self._tasks.start(self._silent.watch())
        self._intake.timeouts.start(self._readers, self._writing, CHANGES)
        self._tasks.start(self._payloads.watch())
        return_sealed = partial(self._returns.return_ready, sealed=True)
        self._tasks.start(share_sealed(self._readers, self._contested, return_sealed))
        for name in _OWN:
            self._make_reader(Queue(0, QueueSpec(name)), name, _OWN_PREFETCH).adjust()

    async def _declare_own(self) -> None:
        try:
            for name in _OWN:
                await self._repair.declare_own(QueueSpec(name))
        except Refused as error:
            raise ClusterError(str(error)) from error

    async def _check_moved_back(self) -> None:
        """Keep out a server that was left over from a move back, and that a reboot has started."""
        if not await self._shared.has_moved_back():
            return
        if not self._may_return:
            raise ClusterError(
                "another server has moved the queues from RabbitMQ to its journal, so its clients "
                "would not get what is sent here. Leave this server stopped, or move the queues to "
                "RabbitMQ again at that one. If that server is gone for good, run "
                f"`{FORGET_MOVED_BACK}` in PostgreSQL"
            )
        await self._shared.set_moved_back(moved=False)

    async def stop(self) -> None:
        """Confirm what was accepted, and return to RabbitMQ what is not settled."""
        if not self._tasks.running:
            return
        self._tasks.running = False
        self._dispatch.stop()
        self._returns.publish_waiting()
        await asyncio.gather(self._publishes.stop(), self._tasks.finish())
        try:
            async with asyncio.timeout(_STOP_TIMEOUT):
                await asyncio.gather(*map(self._return_all, self._readers))
                await self._tasks.finish()  # of a channel that was lost meanwhile
                await self._intake.timeouts.stop()
        except TimeoutError:
            _log.warning("RabbitMQ does not answer: it delivers again what was not settled")
        await self._declarations.stop()
        await self._notices.stop()
        await self._tasks.cancel()
        # This closes all channels, which takes less than closing each.
        await self._writing.close()
        await self._pool.close()
        await self._reading.close()

    async def _return_all(self, reader: QueueReader) -> None:
        """Return everything that a reader has to RabbitMQ, for good."""
        for held in list(reader.queue.held.values()):
            self._broker.return_undelivered(held, self._clock())
        with suppress(Refused, *FAILURES):  # a lost channel has returned everything
            await reader.stop()
        if reader.key not in _OWN:
            await self._returns.return_ready(reader)
        await reader.flush()
        reader.abandon()

    def recognise(self, key: bytes, published: Iterable[DedupRecord]) -> None:
        """Recognise repeats of what was published at another engine, with its fingerprints' key.

        Call this before anything is published here.
        """
        self._publishes.recognise(key)
        self.incoming.remember(published)

    def _require_running(self) -> None:
        if not self._tasks.running:
            raise Unavailable("the broker is stopping")

    # --- topology -----------------------------------------------------------------------------

    async def _find(self, name: str) -> Queue:
        """Return a queue that any server has declared, or raise `NotFound`."""
        self._require_running()
        return await self._topology.find(name)

    def _on_notice(self, notice: str) -> None:
        """Learn what another server has changed."""
        if not self._tasks.running:
            return
        self.backlog.on_notice(notice)
        self._fence.on_notice(notice)
        if (learn := self._topology.follows(notice)) is not None:
            self._tasks.start(self._tasks.until_done(learn))
        if notice == EVERYTHING:
            self._repair.check_soon()
        self._intake.timeouts.hear(notice)
        if notice.startswith(RESEND):
            self._resends.asked(notice)
        if notice == EVERYTHING or notice.startswith(GROUP):
            for callback in self._on_group_change:
                callback(notice.removeprefix(GROUP))

    async def declare_queue(self, spec: QueueSpec) -> QueueInfo:
        """Create a queue for all servers, or check that the existing one is the same."""
        self._require_running()
        if parse_queue(spec.name) is not None:
            return await self._publishing.declare(spec)
        return self._info(await self._topology.declare_queue(spec))

    async def update_queue(self, name: str, changes: Mapping[str, Any]) -> None:
        """Change properties of a queue for all servers, see `updated_limits`."""
        await self._find(name)
        self.arrivals.require(name)
        await self._topology.update_queue(name, changes)

    async def declare_exchange(self, spec: ExchangeSpec) -> None:
        """Create an exchange for all servers, or check that the existing one is the same."""
        self._require_running()
        await self._topology.declare_exchange(spec)

    async def delete_queue(
        self, name: str, *, if_empty: bool = False, if_unused: bool = False
    ) -> int:
        """Delete a queue for all servers; return how many messages were lost with it."""
        if parse_queue(name) is not None:
            return await self._publishing.delete(name)
        queue = await self._with_dead_letters(name)
        self.arrivals.require(name)
        if if_empty or if_unused:
            await self._repair.queue(name)
            lost = await self._deletion.delete(queue, if_empty=if_empty, if_unused=if_unused)
        else:
            here = sum(reader.queue.messages for reader in self._readers.of(name))
            lost = here + await self._topology.delete_queue(queue)
        self._payloads.clean_soon()
        return lost

    def _on_delete(self, name: str) -> None:
        """End the consumers of a queue that is deleted, and forget what was read from it."""
        self._end_readers(name, f"queue {name!r} was deleted")
        self.backlog.emptied(name)
        for entry in self._broker.state.queues[name].entries():
            # It is on its way there, and comes again from the queue where it was.
            self._store.disown(entry.batch.seq)

    def _end_readers(self, name: str, reason: str) -> None:
        for reader in self._readers.of(name):
            for consumer in reader.queue.consumers:
                self._dispatch.notify_ended(consumer, reason, NotFound.code)
                self._broker.state.deliveries.remove_consumer(consumer)
            self._intake.drop(reader)
            self._remove_reader(reader)

    async def delete_exchange(self, name: str, *, if_unused: bool = False) -> None:
        """Delete an exchange and its bindings, for all servers."""
        self._require_running()
        await self._topology.delete_exchange(name, if_unused=if_unused)

    async def bind(self, binding: Binding) -> None:
        """Add a binding for all servers; do nothing if it exists."""
        self._require_running()
        await self._topology.bind(binding)

    async def unbind(self, binding: Binding) -> None:
        """Remove a binding for all servers; raise `NotFound` if there is none."""
        self._require_running()
        await self._topology.unbind(binding)

    # --- figures ------------------------------------------------------------------------------

    def _info(self, queue: Queue) -> QueueInfo:
        """Return a queue's figures: exact for this server, a moment old for RabbitMQ."""
        name = queue.spec.name
        here = [reader.queue.info for reader in self._readers.of(name)]
        waiting, consumers = self._declarations.recent_counts(name)
        arriving, since_ms = self.arrivals.left(name), self.backlog.since_ms(name)
        return sum_of(queue.spec, here, waiting, arriving, consumers, since_ms)

    def _consumers_here(self, name: str) -> int:
        """Return how many of RabbitMQ's consumers of a queue are this server's."""
        return sum(reader.consumers for reader in self._readers.of(name))

    def queue(self, name: str) -> QueueInfo | None:
        """Return the queue's state; what waits in RabbitMQ counts as one message a batch."""
        queue = self._broker.state.queues.get(name)
        return None if queue is None or name.startswith(READER) else self._info(queue)

    def queue_names(self) -> list[str]:
        """Return the names of all queues."""
        return [queue.spec.name for queue in self._topology.queues()]

    def queue_state(self, name: str) -> QueueState | None:
        """Return this server's consumers of a queue, and why its messages are waiting here."""
        if name not in self._broker.state.queues:
            return None
        info = self.queue(name)
        waits = info is not None and info.messages_ready > 0 and not info.consumers
        parts = [each.queue for each in self._readers.of(name)]
        return states_of(parts, self._broker.state.times, unconsumed=waits)

    def queues(self) -> list[QueueInfo]:
        """Return all queues, sorted by name."""
        return [
            self._info(each) for each in sorted(self._topology.queues(), key=lambda q: q.spec.name)
        ]

    async def payloads(self, prefix: str) -> list[QueueInfo]:
        """Return the queues with pieces of payloads whose names begin so."""
        # No name has such characters, and PostgreSQL fails on a NUL.
        return await self._publishing.begun(prefix) if prefix.isprintable() else []

    def exchange(self, name: str) -> ExchangeSpec | None:
        """Return the declared exchange of that name, or None."""
        return self._broker.topology.exchange(name)

    def exchanges(self) -> list[ExchangeSpec]:
        """Return all declared exchanges, sorted by name."""
        return self._broker.topology.exchanges()

    def bindings(self) -> list[Binding]:
        """Return all bindings."""
        return self._broker.topology.bindings()

    # --- publishing ---------------------------------------------------------------------------

    def publish(self, publish: PublishRequest) -> Awaitable[Published]:
        """Publish a batch to RabbitMQ; the result comes with its confirm.

        A repeat is recognised if this server has had the first one confirmed, or is about to.
        """
        return self._publishing.publish(publish)

    def _on_published(self, header: Header) -> None:
        self._dispatch.wake()  # it sets the timer by which a repeat is forgotten
        self._store.emit("published", header.batch_id, header.count)

    # --- what RabbitMQ delivers ---------------------------------------------------------------

    async def _reader(self, name: str, client: str) -> QueueReader:
        """Return the client's reader of a queue, ready to read."""
        key = f"{READER}{client}{READER}{name}"
        repaired = False
        while True:
            queue = await self._find(name)
            reader = self._readers.get(key)
            if reader is None:
                reader = self._make_reader(Queue(self._store.append(0, b""), queue.spec), key)
                self._broker.state.queues[key] = reader.queue
                reader.leave_soon()
            try:
                await reader.open()
            except NotFound as error:
                if repaired:  # the reader's node doesn't know the new queue yet
                    raise Unavailable(f"queue {name!r} can't be read yet; try again") from error
                repaired = await self._repair.queue(name)
            except Unavailable:
                if not reader.closed:  # otherwise it has just left, and a new one can be made
                    raise
            else:
                return reader

    def _make_reader(self, queue: Queue, key: str, prefetch: int = 0) -> QueueReader:
        reader = QueueReader(
            queue,
            key,
            self._pool.take(),
            on_message=self._take,
            on_lost=self._intake.lose_channel,
            on_forgotten=self._returns.publish_forgotten,
            on_gone=self._on_gone,
            give_back=self._give_back,
            is_shared=self._contested,
            prefetch=prefetch,
        )
        self._readers.add(reader)
        return reader

    def _take(self, reader: QueueReader, message: DeliveredMessage) -> None:
        self.backlog.taken(reader.name, message)
        self._intake.take(reader, message)

    def _remove_reader(self, reader: QueueReader) -> None:
        if reader.closed:
            return
        reader.closed = True
        self._pool.give_back(reader.connection)
        self._readers.remove(reader)
        self._broker.state.queues.pop(reader.key, None)
        self._broker.state.busy.pop(reader.queue, None)
        self._tasks.start(reader.close())

    def _on_gone(self, name: str) -> None:
        self._tasks.start(self._read_again(name))

    async def _read_again(self, name: str) -> None:
        """Let the readers of a queue that RabbitMQ lacks go on with a new one, or end them."""
        while True:
            try:
                await self._tasks.until_done(partial(self._repair.queue, name))
                break
            except Refused as error:
                if name not in _OWN or not self._tasks.running:
                    self._end_readers(name, f"queue {name!r} is gone from RabbitMQ: {error}")
                    return
                await asyncio.sleep(_REPAIR_PAUSE)
        for reader in self._readers.of(name):  # none if a client has deleted the queue
            reader.adjust()

    async def _give_back(self, reader: QueueReader) -> bool:
        """Return a reader's messages that no client has; close it when none is left."""
        await self._return_ready(reader)
        # A settled batch's ack may still wait for PostgreSQL, or for its dead letter's confirm.
        settling = reader.oldest() is not None and not reader.parked
        if reader.queue.messages or len(reader.queue.consumers) or settling:
            return False
        self._remove_reader(reader)
        return True

    async def _return_ready(self, reader: QueueReader) -> None:
        """Return what no client has, before anything more is delivered: so it keeps its order."""
        try:
            await reader.stop()
            await self._returns.return_ready(reader)
        finally:
            reader.go_on()

    async def _keep_fresh(self) -> None:
        """Return what no client has had for long: RabbitMQ closes channels that wait for it."""
        while True:
            await asyncio.sleep(_STALE / 10)
            for reader in self._readers:
                since = self._clock() - int(_STALE * 1000)
                if reader.key not in _OWN and self._returns.has_waited(reader, since):
                    with suppress(Refused, *FAILURES):  # a lost channel has returned everything
                        await self._return_ready(reader)

    # --- delivering ---------------------------------------------------------------------------

    async def consume(
        self,
        queue: str,
        *,
        client: str,
        name: str,
        credit: int,
        sink: EngineSink,
        instance: str = "",
        shares: bool = False,
        kind: MessageKind | None = None,
    ) -> int:
        """Start a consumer, which replaces an older one of the same client and name."""
        reader = await self._reader(queue, client)
        number = self._dispatch.consume(
            reader.key,
            client=client,
            name=name,
            credit=credit,
            sink=sink,
            instance=instance,
            shares=shares,
            kind=kind,
        )
        reader.adjust()
        return number

    def add_credit(self, consumer: int, messages: int) -> None:
        """Give the consumer credit for more messages."""
        self._broker.add_credit(consumer, messages)
        found = self._broker.state.deliveries.consumers.get(consumer)
        reader = None if found is None else self._readers.reading_into(found.queue)
        if reader is not None:
            reader.adjust()
        self._dispatch.wake()

    def resume(self, sink: EngineSink) -> None:
        """Go on delivering: the buffer of the sink's connection has drained."""
        self._dispatch.resume(sink.owner)

    async def cancel(self, consumer: int, *, release: bool = False) -> None:
        """Stop delivering to a consumer."""
        self._dispatch.cancel(consumer, release=release)
        self._leave_unused()

    def release(self, owner: object, *, lost: bool = False) -> None:
        """End a connection's consumers and deliveries; `lost`: the connection broke."""
        self._broker.release(owner, self._clock(), lost=lost and self._tasks.running)
        self._dispatch.wake()
        self._leave_unused()

    def _leave_unused(self) -> None:
        for reader in self._readers:
            if reader.key not in _OWN and not len(reader.queue.consumers):
                reader.leave_soon()

    async def fetch(
        self,
        queue: str,
        *,
        client: str,
        owner: object,
        messages: int,
        kind: MessageKind | None = None,
    ) -> list[Delivery]:
        """Deliver the oldest batches until they hold `messages` or none is left."""
        await self._with_dead_letters(queue)
        reader = await self._reader(queue, client)
        found: list[Delivery] = []
        while messages > 0:
            got = await self._dispatch.fetch(reader.key, owner=owner, messages=messages, kind=kind)
            messages -= sum(each.live.bit_count() for each in got)
            found += got
            try:
                if messages > 0 and not await reader.get():
                    break
            except NotFound:
                reader = await self._reader(queue, client)
            except Unavailable:
                if not reader.closed:
                    raise
                reader = await self._reader(queue, client)
        return found

    async def check_route(self, header: Header, size: int) -> None:
        """Raise `Unroutable`, say, if a batch with this header has nowhere to go."""
        await self._topology.targets(header)
        self._broker.check_route(header, size)

    async def read(self, owner: object, tag: int, piece: int) -> Sealed:
        """Return a piece of the payload that an unacked message announces."""
        return await self._payloads.read(owner, tag, piece)

    async def requeue(self, batch_id: bytes, *, client: str) -> bool:
        """Deliver an unacked 1.x message again, or ask the servers that may have it."""
        return self._resends.request(client, batch_id)

    # --- settling -----------------------------------------------------------------------------

    def ack(self, owner: object, tag: int, bits: Bitmap | None) -> Awaitable[None]:
        """Acknowledge messages. A crash before the whole batch is settled may repeat them."""
        outcome = self._settle(lambda: self._broker.ack(owner, tag, bits, self._clock()))
        return self._store.v1_acks.read_after(outcome) if self._store.v1_acks else outcome

    def nack(
        self,
        owner: object,
        tag: int,
        bits: Bitmap | None,
        *,
        requeue: bool,
        reason: str = "rejected",
        detail: str = "",
        delay_ms: int | None = None,
        tried: bool = True,
    ) -> Awaitable[None]:
        """Redeliver messages later or, without `requeue`, dead-letter them with the reason."""
        entry = self._entry(owner, tag)
        outcome = self._settle(
            lambda: self._broker.nack(
                owner,
                tag,
                bits,
                requeue=requeue,
                reason=reason,
                detail=detail,
                delay_ms=delay_ms,
                tried=tried,
                now=self._clock(),
            )
        )
        reader = None if entry is None else self._readers.reading_into(entry.queue)
        if entry is None or reader is None or not requeue:
            return outcome
        if tried and entry.live and not entry.queue.unacked_in(entry) and self._contested(reader):
            # Perhaps another client can do what this one can't.
            return self._returns.send_back(entry, reader.name)
        reader.adjust()
        return outcome

    def _entry(self, owner: object, tag: int) -> QueueEntry | None:
        """Return the entry of an unsettled delivery."""
        try:
            held = self._broker.state.deliveries.find(owner, tag)
        except Refused:
            return None
        return None if held is None else held.entry

    def _contested(self, reader: QueueReader) -> bool:
        """Whether other clients consume the queue, too."""
        others = self._declarations.recent_counts(reader.name)[1]
        here = self._readers.of(reader.name)
        return others > 0 or any(len(each.queue.consumers) for each in here if each is not reader)

    def _settle(self, decide: Callable[[], None]) -> asyncio.Future[Any]:
        """Let the broker decide; return a future that is done when RabbitMQ has what it moved."""
        try:
            decide()
        except Refused as refusal:
            future: asyncio.Future[Any] = self._loop.create_future()
            future.set_exception(refusal)
            return future
        self._dispatch.wake()
        moving = self._returns.publish_moved()
        return asyncio.gather(*moving) if moving else _done(self._loop)

    # --- operators ----------------------------------------------------------------------------

    async def _with_dead_letters(self, name: str) -> Queue:
        """Return a queue, once RabbitMQ has the dead letters for it that wait at this server."""
        queue = await self._find(name)
        await asyncio.gather(*map(asyncio.shield, self._returns.publish_waiting(queue)))
        return queue

    async def _repaired(self, name: str) -> Queue:
        """Return a queue as `_with_dead_letters` does, once it is certain that RabbitMQ has it."""
        await self._with_dead_letters(name)
        await self._repair.queue(name)
        return self._broker.state.queue(name)

    async def purge(self, queue: str) -> int:
        """Remove all messages that are not unacked; those in RabbitMQ count as one a batch."""
        await self._repaired(queue)
        self.arrivals.require(queue)
        here = sum(self._broker.purge(reader.key) for reader in self._readers.of(queue))
        if await self._payloads.announces(queue):
            waiting, _ = await self._declarations.exact_counts(queue)
            there = await self._browser.purge(queue, waiting, self._payloads.purged)
        else:
            there = await self._declarations.purge(queue)
        self.backlog.emptied(queue)
        return here + there

    def peek_in_memory(self, queue: str, *, batches: int) -> list[Peeked]:
        """Return nothing: the batches are in RabbitMQ."""
        return []

    async def peek(self, queue: str, *, batches: int) -> list[Peeked]:
        """Return the oldest batches: first those at this server, then those in RabbitMQ."""
        found = await self._repaired(queue)
        here = [
            peeked(entry, self._store.fresh(entry.batch.seq))
            for reader in self._readers.of(queue)
            for entry in reader.queue.oldest(batches)
        ]
        left = min(batches, MAX_PEEK) - len(here)
        return here[:batches] + (await self._browser.peek(found, left) if left > 0 else [])

    async def redrive(
        self, queue: str, *, messages: int | None = None, check: RedriveCheck | None = None
    ) -> int:
        """Move dead letters back to their original queues; return how many messages."""
        found = await self._repaired(queue)
        self.arrivals.require(queue)
        await self._topology.learn()
        returned = 0
        for reader in self._readers.of(queue):
            returned += len(ready_entries(reader.queue))
            await self._returns.return_ready(reader)
        waiting, _ = await self._declarations.exact_counts(queue)
        return await self._browser.redrive(
            found, messages, waiting=waiting, at_least=returned, check=check
        )

    # --- monitoring ---------------------------------------------------------------------------

    @property
    def pending_bytes(self) -> int:
        """Bytes that RabbitMQ has not confirmed yet."""
        return self._publisher.pending_bytes

    def on_low_water(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, soon after `pending_bytes` has halved."""
        self._publisher.on_low_water(callback)

    def on_failure(self, callback: Callable[[Exception], None]) -> None:
        """Do nothing: a lost cluster is waited for."""

    def on_event(self, callback: Event, *, published: bool = True) -> None:
        """Call `callback` for each event of a batch, see `Engine.on_event`."""
        del published  # it costs little beside what RabbitMQ does for a batch
        self._store.events.append(callback)

    def tell_servers(self, group: str) -> None:
        """Tell the other servers that a group has changed."""
        self._notices.send(GROUP + group)

    def on_group_change(self, callback: Callable[[str], None]) -> None:
        """Call `callback` with the name of a group that has changed; empty: any."""
        self._on_group_change.append(callback)

    def guard_dead_letters(self, guard: DeadLetterGuard) -> None:
        """Let dead letters go only into the queues that `guard` allows."""
        self._broker.dead_letters.guard = guard

    def dead_by_reason(self) -> dict[str, int]:
        """Return how many messages this server dead-lettered since its start, by reason."""
        return dict(self._broker.dead_letters.by_reason)

    @property
    def sync_times(self) -> Histogram | None:
        """None: RabbitMQ syncs."""
        return None

    def unavailable(self) -> str | None:
        """Return why RabbitMQ takes no messages now; None if it does."""
        if self._reading.failure is not None:
            return self._reading.failure
        return "RabbitMQ has an alarm and accepts no messages" if self._writing.blocked() else None

    def disk(self) -> Disk | None:
        """Return None: the disks are RabbitMQ's."""
        return None

    def stats(self) -> dict[str, int | float | str]:
        """Return totals since the start, and present counts."""
        counters = self._publishes.counters
        return {
            "kind": "rabbitmq",
            "published_batches": counters["published_batches"],
            "confirmed_batches": counters["confirmed_batches"],
            "duplicate_batches": counters["duplicate_batches"],
            "published_messages": counters["published_messages"],
            "delivered_messages": self._dispatch.delivered,
            "redelivered_messages": self._dispatch.redelivered,
            "acked_messages": self._store.acked,
            "dead_messages": self._store.dead,
            "payloads_in_memory_bytes": self._store.size,
            "unconfirmed": len(self._publishes),
            "queues_recreated": self._repair.queues_recreated,
            "repairs_refused": self._repair.refused,
            "notices_refused": int(self._notices.refused),
            "silent_replicas": self._silent.found,
            **self._broker.counts(),
            **self._payloads.counts(),
            "queues": len(self._topology.queues()),
        }


def _done(loop: asyncio.AbstractEventLoop) -> asyncio.Future[Any]:
    future: asyncio.Future[Any] = loop.create_future()
    future.set_result(None)
    return future
