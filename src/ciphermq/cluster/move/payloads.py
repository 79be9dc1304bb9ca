"""Moves the chunks of large payloads between a journal and PostgreSQL.

A payload is copied chunk by chunk before any of its manifests (the messages that describe it)
moves. It is removed from the old engine only after its last manifest has moved. So a crash at any
moment loses nothing, and the next start continues after the last chunk that was copied.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.catalog.payloads import PayloadState, PostgresPayloads
from ciphermq.cluster.engine.catalog_errors import available
from ciphermq.errors import PayloadDamaged, PreconditionFailed
from ciphermq.protocol import payload as naming
from ciphermq.protocol.envelope import read_header
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.packing import pack
from ciphermq.server.broker.queues import QueueEntry
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.engine.embedded.intake import MovedBatch
from ciphermq.server.engine.embedded.outgoing import OutgoingQueues

_ANY_SIZE: Final = 2**62

_log = get_logger("move")


class PayloadsToCluster:
    """Moves the large payloads of a journal to PostgreSQL.

    All methods raise `Unavailable` when the database fails, and can be called again then.
    """

    def __init__(
        self,
        source: OutgoingQueues,
        target: PostgresPayloads,
        clock: Callable[[], int],
        on_chunk: Callable[[], None],
    ) -> None:
        """Prepare the move. `on_chunk` is called for each chunk that has moved."""
        self._source = source
        self._target = target
        self._clock = clock
        self._on_chunk = on_chunk
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def begin(self) -> None:
        """In PostgreSQL, mark each large payload that the journal has as `MOVING`.

        If a sender is still uploading such a payload, the mark makes it wait. If the payload is
        complete, the mark keeps its chunks from being deleted.
        """
        here = self._source.payloads()
        for each in await available(self._target.live()):
            if each.state == PayloadState.MOVING and each.name not in here:
                await self._complete(each.name)
        for name in here:
            if self._source.has_manifest(name):
                # An earlier move from the cluster to the journal may have been reversed halfway.
                # The payload may then still be in PostgreSQL, with manifests both in RabbitMQ and
                # in the journal. Acking the last manifest in RabbitMQ would delete the chunks,
                # although the journal's manifests still need them. So protect the chunks until
                # those manifests have moved too.
                await available(self._target.hold(name, self._clock()))
            await available(self._target.declare(name, self._clock(), PayloadState.MOVING))

    async def move_unfinished(self) -> None:
        """Move the payloads that their senders are still uploading, the smallest first."""
        for name in sorted(self._source.unfinished_payloads(), key=self._source.chunks):
            await self._copy(name)
            await available(self._target.reopen(name, self._clock()))
            self._source.remove_payload(name)

    async def before(self, entry: QueueEntry, placed_ms: int) -> None:
        """If a batch that is about to move is a large payload's manifest, copy its chunks first."""
        if (name := self._source.payload_queue(entry)) is not None:
            await self._copy(name)
            await available(self._target.place_moved(name, entry.queue.spec.name, placed_ms))

    async def after(self, name: str) -> None:
        """Remove a large payload from the journal if all messages that refer to it have moved."""
        if not self._source.has_manifest(name):
            await self._complete(name)
            self._source.remove_payload(name)
            self._locks.pop(name, None)

    async def _complete(self, name: str) -> None:
        await available(self._target.manifest_confirmed(name, self._clock(), PayloadState.MOVING))

    async def _copy(self, name: str) -> None:
        async with self._locks[name]:
            found = await available(self._target.find(name))
            if found is None or found.state != PayloadState.MOVING:
                return
            for number in range(found.chunks + 1, self._source.chunks(name) + 1):
                try:
                    sealed = await self._source.load_chunk(name, number)
                except PayloadDamaged as error:
                    _log.error("a chunk of a payload can't move", queue=name, reason=str(error))
                    return
                stored = self._target.store(
                    name,
                    number,
                    sealed,
                    self._clock(),
                    max_bytes=_ANY_SIZE,
                    state=PayloadState.MOVING,
                )
                if not await available(stored):  # the sender has deleted the payload
                    return
                self._on_chunk()


class PayloadsToJournal:
    """Moves the large payloads of a cluster from PostgreSQL to a journal.

    All methods raise `Unavailable` when the database fails, and can be called again then.
    """

    def __init__(
        self,
        source: PostgresPayloads,
        target: EmbeddedEngine,
        clock: Callable[[], int],
        on_chunk: Callable[[], None],
    ) -> None:
        """Prepare the move. `on_chunk` is called for each chunk that has moved."""
        self._source = source
        self._target = target
        self._clock = clock
        self._on_chunk = on_chunk
        self._unfinished: list[str] = []
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def begin(self) -> None:
        """Declare in the journal the payloads that their senders are still uploading.

        Those senders then wait until the chunks that they have already sent have moved.
        """
        for each in await available(self._source.live()):
            if each.state == PayloadState.OPEN:
                await self._declare(each.name)
                self._target.arrivals.expect(each.name, each.chunks)
                self._unfinished.append(each.name)

    async def move_unfinished(self) -> None:
        """Move the payloads that their senders are still uploading."""
        while self._unfinished:
            name = self._unfinished[0]
            await self._copy(name)
            await available(self._source.delete(name))
            self._target.arrivals.done(name)
            del self._unfinished[0]

    @asynccontextmanager
    async def moving(
        self, queue: str, batches: Sequence[MovedBatch]
    ) -> AsyncIterator[Sequence[MovedBatch]]:
        """Move the large payloads that belong to `batches`, while the caller stores the batches.

        This is a context manager. Some of the batches may be manifests of large payloads, whose
        chunks are copied to the journal before the caller's block runs. After the block, PostgreSQL
        is told that the manifests have left `queue`.

        Yields the batches that the block should store. Manifests that were already acknowledged are
        left out.
        """
        places: list[tuple[str, int]] = []
        left = []
        try:
            for batch in batches:
                batch_id, sender, _, count, *_ = batch.fields
                if count == 1 and naming.may_be_manifest(batch_id):
                    name = naming.queue_of(sender, naming.payload_of_manifest(batch_id))
                    found = await available(self._source.find(name))
                    if found is not None and found.state == PayloadState.ENDED:
                        continue
                    if found is not None and found.state != PayloadState.DELETED:
                        await self._declare(name)
                        self._target.incoming.hold_payload(name)
                        places.append((name, batch.history.placed_ms if batch.history else 0))
                        await self._copy(name)
                left.append(batch)
            yield left
            for name, placed_ms in places:
                await available(self._source.settle(name, queue, placed_ms, self._clock()))
        finally:
            for name, _ in places:
                self._target.incoming.release_payload(name)

    async def end(self) -> None:
        """Delete from PostgreSQL the chunks of each payload that no RabbitMQ queue still holds."""
        for each in await available(self._source.live()):
            # If an earlier move to the cluster was reversed halfway, a payload may still be marked
            # as `MOVING`. Clear that mark, because it would keep the payload's chunks from being
            # deleted.
            if each.state == PayloadState.MOVING:
                await available(
                    self._source.manifest_confirmed(each.name, self._clock(), PayloadState.MOVING)
                )
        # For the payloads that no queue holds any more, delete the chunks but keep each payload's
        # own row. If a copy of such a payload's manifest arrives late, that row shows that the copy
        # is a duplicate.
        await available(self._source.clean(self._clock(), 0))

    async def _declare(self, name: str) -> None:
        client, _ = naming.parse_queue(name) or ("", 0)
        try:
            await self._target.incoming.declare([QueueSpec(name, owner=client)])
        except PreconditionFailed as error:  # an administrator has declared a queue of that name
            _log.warning(
                "a large payload's queue already exists with another owner or other settings",
                reason=str(error),
            )

    async def _copy(self, name: str) -> None:
        async with self._locks[name]:
            found = await available(self._source.find(name))
            if found is None or not self._target.incoming.has(name):
                return
            for number in range(self._target.outgoing.chunks(name) + 1, found.chunks + 1):
                sealed = await available(self._source.read(name, number))
                if sealed is None or not self._target.incoming.has(name):
                    return
                header = read_header(sealed)
                fields = (
                    int.from_bytes(header.batch_id, "big"),
                    header.sender,
                    header.routing_key,
                    header.count,
                    header.expires_ms,
                    pack(self._clock(), len(sealed)),
                )
                await self._target.incoming.put(name, [MovedBatch(fields, 1, None, sealed)])
                self._on_chunk()
