"""Serves the chunks of large payloads, and deletes them when no queue needs them any more."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.cluster.catalog.payloads import PayloadState, PostgresPayloads
from ciphermq.cluster.engine.catalog_errors import available
from ciphermq.cluster.engine.deliveries.delivered import DeliveredBatches, Origin
from ciphermq.cluster.engine.messages import BatchState
from ciphermq.errors import NoSpace, Refused, Unavailable
from ciphermq.protocol import payload as naming
from ciphermq.server.broker import Broker
from ciphermq.server.broker import payloads as rules
from ciphermq.server.broker.queues import QueueEntry, StoredBatch
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.interface import Sealed

_COUNT_INTERVAL: Final = 5.0
"""Seconds between two counts of the stored payloads."""
_CLEAN_INTERVAL: Final = 60.0
"""Seconds between two clean-ups, unless an event at this server triggers one earlier."""

_log = get_logger("engine")


class PayloadDelivery:
    """Serves the chunks of large payloads from PostgreSQL, and cleans up unneeded chunks."""

    def __init__(
        self,
        store: PostgresPayloads,
        broker: Broker,
        delivered: DeliveredBatches,
        clock: BrokerClock,
        until_done: Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]],
        track: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        """Connect to the engine's other parts.

        `until_done` retries a function while PostgreSQL is unavailable. `track` starts a task that
        the engine waits for when it stops.
        """
        self._store = store
        self._broker = broker
        self._delivered = delivered
        self._clock = clock
        self._until_done = until_done
        self._track = track
        self._wake = asyncio.Event()
        self._totals = 0, 0
        self._abandoned = 0
        delivered.on_manifest = self._settled

    # --- receiving ----------------------------------------------------------------------------

    async def read(self, owner: object, tag: int, number: int) -> Sealed:
        """Return a chunk of the large payload that the unacked delivery `tag` describes."""
        batch = self._broker.reading(owner, tag, self._clock.steady()).batch
        name = _name(batch)
        sealed = await available(self._store.read(name, number))
        if sealed is not None:
            return sealed
        found = await available(self._store.find(name))
        if found is None or found.state == PayloadState.DELETED:
            raise rules.no_payload()
        if found.state == PayloadState.ENDED:
            # The payload's chunks are gone, because its message was already acknowledged. RabbitMQ
            # has redelivered the message after a server or a connection was lost, so acknowledge it
            # again.
            with suppress(Refused):
                self._broker.ack(owner, tag, None, self._clock.steady())
            raise Unavailable("the message was acknowledged before, and does not come again")
        raise rules.no_such_chunk(found.chunks, number)

    def is_duplicate(self, entry: QueueEntry) -> bool:
        """Return whether `entry` is a large payload's manifest that is already in its queue.

        That happens when a sender got no answer and published the manifest again. One copy is
        enough, so the duplicate is acknowledged here.
        """
        batch, origin = entry.batch, self._delivered.origin(entry.batch)
        if not naming.may_be_manifest(batch.id) or origin is None:
            return False
        if not any(
            each.batch.id == batch.id and each.batch.sender == batch.sender and each is not entry
            for each in entry.queue.entries()
        ):
            return False
        self._delivered.disown(batch.seq)
        origin.reader.ack(origin.tag)
        return True

    def _settled(self, batch: StoredBatch, origin: Origin) -> None:
        """Ack a large payload's manifest to RabbitMQ, after this server has finished with it.

        The manifest is the small message that goes through the queues in place of the payload.
        PostgreSQL tracks which queues hold it, so first record there that it has left this queue.

        Manifests are recognised by their ids, and a few ordinary messages have such an id too. For
        those, the request to PostgreSQL changes nothing.
        """
        channel = origin.reader.channel

        async def settle() -> None:
            # `_leave` retries the database write, and raises `Unavailable` only if the server is
            # stopping. In that case don't ack, so that RabbitMQ redelivers the message.
            with suppress(Unavailable):
                await self._leave(_name(batch), (origin.queue, origin.state.placed_ms))
                if origin.reader.channel is channel:
                    origin.reader.ack(origin.tag)

        self._track(settle())

    async def moved(self, entry: QueueEntry, queue: str, state: BatchState) -> None:
        """If `entry` may be a large payload's manifest, record that it was republished.

        `queue` is where the copy went, which may be the queue that the manifest came from.
        """
        batch = entry.batch
        if batch.count > 1 or not naming.may_be_manifest(batch.id):
            return
        origin, place = self._delivered.origin(batch), (queue, state.placed_ms)
        if origin is None:
            return
        before = (origin.queue, origin.state.placed_ms)
        if place == before:
            # The manifest was republished to the same queue, so PostgreSQL's list of the queues
            # that hold it is still right. Ack the original delivery directly. The usual path,
            # `_settled`, would record that the manifest has left the queue.
            self._delivered.disown(batch.seq)
            origin.reader.ack(origin.tag)
        else:
            # For now, record only that the manifest is in the new queue. It may also be on its way
            # to further queues. Its removal from the old queue is recorded later, when all of those
            # copies have been published.
            await self._note(lambda: self._store.place(_name(batch), [place]))

    async def redriven(self, state: BatchState, before: str, queue: str, at_ms: int) -> None:
        """Record that a large payload's message was redriven from the queue `before` to `queue`.

        Does nothing if the dead letter's id shows that it has no large payload.
        """
        batch = int(state.id, 16)
        if state.messages == 1 and naming.may_be_manifest(batch):
            name = naming.queue_of(state.sender, naming.payload_of_manifest(batch))
            await self._leave(name, (before, state.placed_ms), (queue, at_ms))

    async def purged(self, states: list[BatchState], queue: str) -> None:
        """Record in PostgreSQL that a purge is removing manifests of large payloads from `queue`.

        `states` describes the purged batches. Those that are not manifests are ignored.
        """
        for state in states:
            batch = int(state.id, 16)
            if state.messages == 1 and naming.may_be_manifest(batch):
                name = naming.queue_of(state.sender, naming.payload_of_manifest(batch))
                await self._leave(name, (queue, state.placed_ms))

    async def _leave(
        self, name: str, place: tuple[str, int], moved_to: tuple[str, int] | None = None
    ) -> None:
        queue, placed_ms = place
        await self._note(
            lambda: self._store.settle(
                name, queue, placed_ms, self._clock.time_of_day(), moved_to=moved_to
            )
        )
        self._wake.set()

    async def _note(self, work: Callable[[], Awaitable[None]]) -> None:
        """Retry the database write `work` until it succeeds, even while the disk is full."""

        async def attempt() -> None:
            try:
                await available(work())
            except NoSpace as error:
                raise Unavailable(str(error)) from error

        await self._until_done(attempt)

    async def has_manifest(self, queue: str) -> bool:
        """Return whether a queue contains the manifest of any large payload."""
        return await available(self._store.has_manifest(queue))

    # --- cleaning up --------------------------------------------------------------------------

    def clean_soon(self) -> None:
        """Trigger a clean-up of unneeded chunks, for example after a queue was deleted."""
        self._wake.set()

    async def watch(self) -> None:
        """Regularly delete unneeded chunks and count the stored payloads, until cancelled."""
        loop = asyncio.get_running_loop()
        clean_at = loop.time()
        outage = OutageLog(_log, "large payloads can be cleaned up again")
        while True:
            try:
                if self._wake.is_set() or loop.time() >= clean_at:
                    self._wake.clear()
                    clean_at = loop.time() + _CLEAN_INTERVAL
                    await self._clean()
                self._totals = await available(self._store.totals())
                outage.end()
            except Refused as error:
                outage.warning("large payloads can't be cleaned up now", reason=str(error))
            with suppress(TimeoutError):
                async with asyncio.timeout(_COUNT_INTERVAL):
                    await self._wake.wait()

    async def _clean(self) -> None:
        clock, idle_ms = self._clock, self._broker.state.bounds.payload_idle_ms
        before = 0 if clock.expiry_paused else clock.retention() - idle_ms
        for each in await available(self._store.abandon(before)):
            client, _ = naming.parse_queue(each.name) or ("", 0)
            self._abandoned += 1
            self._delivered.abandoned(
                rules.UnfinishedPayload(client, each.name, each.chunks, each.size)
            )
        await available(self._store.clean(clock.time_of_day(), before))

    def counts(self) -> dict[str, int]:
        """Return the payload counts for the status. They may be a few seconds old."""
        count, size = self._totals
        return {
            "payloads": count,
            "payload_bytes": size,
            "payloads_abandoned": self._abandoned,
        }


def _name(batch: StoredBatch) -> str:
    return naming.queue_of(batch.sender, naming.payload_of_manifest(batch.id))
