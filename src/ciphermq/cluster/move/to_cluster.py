"""Moves a journal's queues to a RabbitMQ cluster, while the cluster's engine serves clients."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.limits import MIB
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.engine.catalog_errors import available
from ciphermq.cluster.engine.nodes.connections import end_tasks
from ciphermq.cluster.move.catalogs import copy_keys, copy_metadata
from ciphermq.cluster.move.payloads import PayloadsToCluster
from ciphermq.cluster.move.progress import LeftMessages, MoveProgress, fail_after
from ciphermq.errors import (
    NotFound,
    PayloadDamaged,
    PreconditionFailed,
    Refused,
    ResourceLimit,
    Unroutable,
)
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.queues import QueueEntry
from ciphermq.server.catalog import PostgresCatalog, SqliteCatalog
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.engine.embedded.outgoing import OutgoingQueues
from ciphermq.server.engine.interface import Sealed
from ciphermq.server.journal import removal
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep

_WINDOW: Final = 256
_WINDOW_BYTES: Final = 8 * MIB
"""A queue has at most `_WINDOW` batches and this many bytes in flight at a time."""
_CONCURRENT_QUEUES: Final = 4
_RETRY_DELAY: Final = 0.25
_STOP_TIMEOUT: Final = 10.0

_log = get_logger("move")


class MoveToCluster:
    """Moves the queues from the embedded engine `source` to the cluster's engine `target`.

    `target` serves the clients meanwhile. `source` serves none, and this object starts and stops
    it.
    """

    def __init__(
        self,
        file: MoveFile,
        note: MoveNote,
        journal: Path,
        source: EmbeddedEngine,
        target: RabbitEngine,
        *,
        catalogs: tuple[SqliteCatalog, PostgresCatalog] | None,
    ) -> None:
        """Prepare the move. `journal` is the directory of `source`.

        `catalogs` is the pair of the old and the new catalog, or None if the catalog doesn't
        change.
        """
        self._begun = note.step is MoveStep.MOVING
        self._progress = MoveProgress(file, note, self._left)
        self._journal = journal
        self._source = source
        self._target = target
        self._catalogs = catalogs
        self._copying: asyncio.Task[None] | None = None
        self._outgoing: OutgoingQueues
        self._payloads: PayloadsToCluster
        self.on_begun: Callable[[], Awaitable[None]] | None = None
        self.on_emptied: Callable[[], None] = lambda: None
        self._stopping = False
        self._moving: asyncio.Task[None] | None = None

    # --- for the server -----------------------------------------------------------------------

    async def copy_catalog(self) -> None:
        """Copy the key records to the new catalog, and start copying metadata in the background.

        The new catalog must already be started.
        """
        if self._catalogs is None:
            return
        former, new = self._catalogs
        await former.start()
        copied = await copy_keys(former, new)
        _log.info("key records copied", records=copied)
        self._copying = asyncio.get_running_loop().create_task(copy_metadata(former, new))

    async def _end_copying(self) -> None:
        if self._catalogs is not None:
            if self._copying is not None:
                self._copying.cancel()
                await asyncio.gather(self._copying, return_exceptions=True)
            await self._catalogs[0].stop()

    async def start(self, on_failure: Callable[[Exception], None]) -> None:
        """Declare the queues at the new engine, and begin to move their messages.

        The new engine must be running. `on_failure` is called if the move fails and can only
        continue at the server's next start.
        """
        source, target = self._source, self._target
        target.arrivals.moving = True
        source.on_failure(on_failure)
        await source.start()
        outgoing = self._outgoing = source.outgoing
        target.deduplicate_with(*outgoing.published())
        await self._declare()
        self._payloads = PayloadsToCluster(
            outgoing, target.shared_payloads, now_ms, self._progress.chunk_moved
        )
        await self._payloads.begin()
        for name in outgoing.ready():
            target.arrivals.expect(name, outgoing.messages(name))
        await self._progress.begin()
        if self.on_begun is not None:
            await self.on_begun()
        _log.info("messages move to RabbitMQ", messages=self._left().to_move)
        self._moving = fail_after(self._move(), on_failure)

    async def _declare(self) -> None:
        """Declare the journal's queues, exchanges and bindings at the new engine."""
        outgoing, incoming = self._outgoing, self._target.incoming
        if self._begun:
            # We are resuming the move, so everything was declared in an earlier run, and clients
            # may have deleted some of it since. Declare only the queues that still have messages to
            # move.
            left = [each for each in outgoing.queues() if outgoing.messages(each.name)]
            try:
                await incoming.declare(left)
            except PreconditionFailed as error:
                # Since the move began, somebody has deleted one of these queues in the cluster and
                # declared a different queue with the same name. The new queue gets the messages.
                _log.warning("a queue has changed since the move began", reason=str(error))
        else:
            await incoming.declare(outgoing.queues(), outgoing.exchanges(), outgoing.bindings())

    def _left(self) -> LeftMessages:
        outgoing = self._outgoing
        messages = sum(outgoing.messages(spec.name) for spec in outgoing.queues())
        kept = outgoing.kept
        return LeftMessages(messages - kept.total(), kept)

    async def finish_queues(self) -> None:
        """Wait until the partly moved queues have moved completely, and begin no others."""
        await self._progress.finish()

    async def stop(self) -> None:
        """Wait for the batches in flight, and stop. The next start continues the move."""
        self._stopping = True
        await self._end_copying()
        if self._moving is not None:
            await asyncio.wait({self._moving}, timeout=_STOP_TIMEOUT)
            await end_tasks(self._moving)
        await self._progress.stop()
        await self._source.stop()

    # --- moving -------------------------------------------------------------------------------

    async def _move(self) -> None:
        outgoing = self._outgoing
        unfinished = asyncio.create_task(self._until_done(self._payloads.move_unfinished))
        try:
            while not (self._stopping or self._progress.finishing):
                if ready := outgoing.ready():
                    await self._move_queues(deque(ready))
                elif outgoing.delayed():
                    # Delayed messages move last, because no sender has to wait for them.
                    if not outgoing.release_delayed():
                        await asyncio.sleep(_RETRY_DELAY)  # the rest waits for a back-off
                else:
                    await unfinished
                    if not self._stopping:
                        await self._finish()
                    return
        finally:
            await end_tasks(unfinished)

    async def _move_queues(self, names: deque[str]) -> None:
        async def move_some() -> None:
            while names and not (self._stopping or self._progress.finishing):
                name = names.popleft()
                with self._progress.moving(name):
                    await self._move_queue(name)

        async with asyncio.TaskGroup() as tasks:
            for _ in range(_CONCURRENT_QUEUES):
                tasks.create_task(move_some())

    async def _move_queue(self, name: str) -> None:
        spec, incoming = self._outgoing.spec(name), self._target.incoming
        if name in self._progress.roomy:  # an earlier run found that the queue has enough space
            incoming.trust(name)
        elif await incoming.cannot_fill_up(spec) and self._fits_with_duplicates(spec):
            self._progress.roomy.add(name)
        while entries := self._outgoing.take(
            name, await incoming.capacity(spec, _WINDOW), _WINDOW_BYTES
        ):
            await self._move_entries(entries)
            if self._stopping:
                return
        self._progress.roomy.discard(name)
        self._target.arrivals.done(name)

    def _fits_with_duplicates(self, spec: QueueSpec) -> bool:
        """Return whether a queue's limits leave space for duplicates on top of its messages.

        A crash during the move can cause some batches to be published twice.
        """
        outgoing, name = self._outgoing, spec.name
        return (
            outgoing.bytes(name) + 2 * _WINDOW_BYTES <= spec.max_bytes
            and outgoing.messages(name) + 2 * _WINDOW <= spec.max_messages
        )

    async def _move_entries(self, entries: list[QueueEntry]) -> None:
        """Publish batches in order, and remove each from the journal when RabbitMQ confirms it."""
        loading = [self._outgoing.load(entry) for entry in entries]
        loaded = await asyncio.gather(*loading, return_exceptions=True)
        left: list[tuple[QueueEntry, Sealed]] = []
        for entry, sealed in zip(entries, loaded, strict=True):
            if isinstance(sealed, PayloadDamaged):
                self._leave_in_journal(entry, sealed)
            elif isinstance(sealed, BaseException):
                raise sealed
            else:
                left.append((entry, sealed))
        for entry, _ in left:
            placed_ms = entry.history.placed_ms if entry.history else 0
            await self._until_done(partial(self._payloads.before, entry, placed_ms))
        behind = {self._outgoing.payload_queue(entry) for entry, _ in left}
        while left and not self._stopping:
            putting = [self._target.incoming.put(*each) for each in left]
            outcomes = await asyncio.gather(*putting, return_exceptions=True)
            failed = []
            for each, outcome in zip(left, outcomes, strict=True):
                if outcome is None:
                    self._moved(each[0])
                elif isinstance(outcome, ResourceLimit):
                    self._leave_in_journal(each[0], outcome)
                elif isinstance(outcome, Refused):
                    failed.append((each, outcome))
                else:
                    raise outcome
            left = [each for each, _ in failed]
            if failed:
                await self._wait_after(failed[0][1], left[0][0])
        for name in filter(None, behind):
            await self._until_done(partial(self._payloads.after, name))
        self._progress.problem = ""

    async def _until_done(self, work: Callable[[], Awaitable[None]]) -> None:
        """Retry `work` after each refusal, until it succeeds or the server stops."""
        while not self._stopping:
            try:
                await work()
            except Refused as problem:
                await self._pause(problem)
            else:
                return

    def _moved(self, entry: QueueEntry) -> None:
        messages = entry.live.bit_count()
        self._outgoing.moved(entry)
        self._target.arrivals.arrived(entry.queue.spec.name, messages)
        self._progress.moved += messages

    def _leave_in_journal(self, entry: QueueEntry, reason: Exception) -> None:
        """Leave a batch that can never move in the journal, and log it."""
        _log.error(
            "a batch can't move, and stays in the journal",
            queue=entry.queue.spec.name,
            batch_id=entry.batch.batch_id,
            sender=entry.batch.sender,
            reason=str(reason),
        )
        self._outgoing.keep(entry)

    async def _pause(self, problem: Refused) -> None:
        if str(problem) != self._progress.problem:
            _log.warning("messages can't move for now", reason=str(problem))
        self._progress.problem = str(problem)
        await asyncio.sleep(_RETRY_DELAY)

    async def _wait_after(self, problem: Refused, entry: QueueEntry) -> None:
        """Pause before a refused batch is retried, and redeclare its queue if that is missing."""
        await self._pause(problem)
        if isinstance(problem, NotFound | Unroutable):
            # Somebody has deleted the queue in RabbitMQ. The journal still has these messages, so
            # declare the queue again.
            try:
                await self._target.incoming.declare([entry.queue.spec])
            except Refused as error:
                self._progress.problem = str(error)

    # --- finishing the move -------------------------------------------------------------------

    async def _finish(self) -> None:
        kept = self._outgoing.kept
        if self._copying is not None:
            await self._copying
        await self._source.stop()
        if kept:
            # The cluster has the journal's store id, but lacks some of its messages. Report that as
            # a loss, so that Outboxes send those messages again.
            await self._until_done(lambda: available(self._target.shared_losses.add()))
            if self._stopping:
                return  # the loss may not be on record, so the next start must finish the move
        else:
            await in_thread(removal.remove, self._journal)
        self.on_emptied()
        self._target.arrivals.moving = False
        await self._progress.done()
        _log.info("all messages are in RabbitMQ", moved=self._progress.moved, kept=kept.total())
