"""Moves a RabbitMQ cluster's queues to a journal, while the embedded engine serves clients."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from aiormq.abc import DeliveredMessage

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.catalog.topology import SharedTopology
from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.declarations import DUE, EXPIRED
from ciphermq.cluster.engine.nodes.connections import end_tasks
from ciphermq.cluster.move.outgoing import OWN_QUEUES, ClusterQueues
from ciphermq.cluster.move.payloads import PayloadsToJournal
from ciphermq.cluster.move.progress import LeftMessages, MoveProgress, fail_after
from ciphermq.errors import NoSpace, NotFound, PreconditionFailed, Refused
from ciphermq.protocol import bitmap
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.message_kinds import foreign_kind, is_foreign
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.engine.embedded.intake import MovedBatch
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep

_CONCURRENT_QUEUES: Final = 8
_POLL_INTERVAL: Final = 0.25
_STOP_TIMEOUT: Final = 10.0
_SETTLE_TIME: Final = 1.0
"""RabbitMQ forwards expired and delayed messages to the servers' internal queues one by one. If
none has arrived there for this many seconds, the move assumes that no more will come.
"""
_SETTLE_TIME_IF_MISSING: Final = 60.0
"""The seconds to wait in place of `_SETTLE_TIME` if messages seem to be missing: fewer have been
moved than were counted when the move began. The wait is long because RabbitMQ may be slow, and the
operator would have to run another move for a message that arrived after it.
"""
_DISCONNECT_TIMEOUT: Final = 5.0
"""Seconds to wait for RabbitMQ to notice that this server has disconnected. Until then, the
server's own former consumer looks like another server.
"""

_EMPTIED_LAST: Final = (EXPIRED, DUE)
"""The queues to which RabbitMQ moves expired and delayed messages. They are emptied last, because
other queues can still fill them."""

_log = get_logger("move")


class MoveToJournal:
    """Moves the queues from the cluster `source` to the embedded engine `target`."""

    def __init__(
        self, file: MoveFile, note: MoveNote, source: ClusterQueues, target: EmbeddedEngine
    ) -> None:
        self._begun = note.step is MoveStep.MOVING
        self._progress = MoveProgress(file, note, self._left)
        self._source = source
        self._target = target
        self._payloads = PayloadsToJournal(
            source.payloads, target, now_ms, self._progress.chunk_moved
        )
        self._shared = SharedTopology([], [], [])
        self._leftovers: set[str] = set()
        """The queues that an earlier move to the journal has emptied and left in RabbitMQ."""
        self._batches: dict[str, int] = {}
        """How many batches each queue still has in RabbitMQ, as far as is known."""
        self.on_begun: Callable[[], Awaitable[None]] | None = None
        self.on_emptied: Callable[[], None] = lambda: None
        self._stopping = False
        self._moving: asyncio.Task[None] | None = None

    # --- for the server -----------------------------------------------------------------------

    async def copy_catalog(self) -> None:
        """Do nothing: the catalog stays in PostgreSQL."""

    async def start(self, on_failure: Callable[[Exception], None]) -> None:
        """Declare the queues at the new engine, and begin to move their messages.

        The new engine must be running. `on_failure` is called if the move fails and can only
        continue at the server's next start. Raises `PreconditionFailed` if other servers use the
        cluster. But if the move began in an earlier run, it waits for those servers to stop
        instead.
        """
        self._shared = await self._source.start()
        self._leftovers = await self._source.leftovers()
        if not self._begun:
            await self._require_alone()
        await self._count()
        await self._declare()
        await self._payloads.begin()
        self._target.arrivals.moving = True
        for name, batches in self._batches.items():
            self._target.arrivals.expect(name, batches)
        await self._progress.begin()
        if self.on_begun is not None:
            await self.on_begun()
        _log.info("messages move to the journal", batches=sum(self._batches.values()))
        self._moving = fail_after(self._move(), on_failure)

    async def _require_alone(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _DISCONNECT_TIMEOUT
        while await self._source.servers():
            if loop.time() > deadline:
                if not (servers := await self._source.live_servers()):
                    return
                raise PreconditionFailed(
                    f"{servers} other servers use the cluster: stop them first, or they would "
                    "take messages that are to move"
                )
            await asyncio.sleep(_POLL_INTERVAL)

    async def _count(self) -> None:
        names = [*_EMPTIED_LAST, *(spec.name for spec in self._shared.queues)]
        self._batches = dict.fromkeys(names, 0) | await self._source.batches({*names, *OWN_QUEUES})

    async def _declare(self) -> None:
        """Declare the cluster's queues, exchanges and bindings at the new engine."""
        queues, exchanges, bindings = self._shared
        # Some queues were already declared in the journal, either before this move was interrupted
        # or by an earlier move. Clients may have deleted them since. So recreate such a queue only
        # if it has messages or bindings to move.
        known = {each.name for each in queues} if self._begun else self._leftovers
        bound = set() if self._begun else {each.queue for each in bindings}
        for each in queues:
            if each.name in known and (self._batches[each.name] or each.name in bound):
                await self._declare_unless_replaced(each)
        if not self._begun:
            new = [each for each in queues if each.name not in known]
            await self._target.incoming.declare(new, exchanges, bindings)

    async def _declare_unless_replaced(self, spec: QueueSpec) -> None:
        """Declare one of the cluster's queues in the journal, unless its name is taken there.

        A client may have declared a different queue with that name since the move began. That queue
        then gets the messages.
        """
        try:
            await self._target.incoming.declare([spec])
        except PreconditionFailed as error:
            _log.warning("a queue has changed since the move began", reason=str(error))

    def _left(self) -> LeftMessages:
        return LeftMessages(sum(self._batches.values()), {})

    async def finish_queues(self) -> None:
        """Wait until the partly moved queues have moved completely, and begin no others."""
        await self._progress.finish()

    async def stop(self) -> None:
        """Wait for the batches in flight, and stop. The next start continues the move."""
        self._stopping = True
        if self._moving is not None:
            await asyncio.wait({self._moving}, timeout=_STOP_TIMEOUT)
            await end_tasks(self._moving)
        await self._progress.stop()
        await self._source.stop()

    # --- moving -------------------------------------------------------------------------------

    async def _move(self) -> None:
        await self._until_done(self._source.keep_servers_out)
        await self._until_done(self._require_alone)
        # Senders must wait until their queue has moved, so move the shortest queues first.
        names = sorted(self._batches, key=lambda name: self._batches[name])
        unfinished = asyncio.create_task(self._until_done(self._payloads.move_unfinished))
        try:
            await self._for_each(names, self._move_queue)
            if self._progress.finishing:
                return
            await unfinished
        finally:
            await end_tasks(unfinished)
        await self._until_done(self._read_expired)
        names = [name for name in names if name not in _EMPTIED_LAST]
        await self._for_each(names, self._empty_again)
        await self._for_each(list(_EMPTIED_LAST), self._empty_again)
        await self._finish()

    async def _finish(self) -> None:
        """Delete the cluster's exchanges and unneeded chunks, and mark its queues as emptied."""
        if self._progress.finishing:
            return
        for spec in self._shared.exchanges:
            await self._until_done(partial(self._source.remove_exchange, spec))
        await self._until_done(self._payloads.end)
        queues = [spec.name for spec in self._shared.queues]
        await self._until_done(partial(self._source.leave, queues))
        if not self._stopping:
            self._target.arrivals.moving = False
            self.on_emptied()
            await self._progress.done()
            _log.info("all messages are in the journal", moved=self._progress.moved)

    async def _for_each(self, names: list[str], work: Callable[[str], Awaitable[None]]) -> None:
        """Await `work` for each queue, with up to `_CONCURRENT_QUEUES` queues at a time."""
        left = iter(names)

        async def do_some() -> None:
            for name in left:
                if self._progress.finishing:
                    return
                with self._progress.moving(name):
                    await self._until_done(partial(work, name))

        async with asyncio.TaskGroup() as tasks:
            for _ in range(_CONCURRENT_QUEUES):
                tasks.create_task(do_some())

    async def _until_done(self, work: Callable[[], Awaitable[None]]) -> None:
        """Retry `work` after each refusal, until it succeeds or the server stops."""
        while not self._stopping:
            try:
                await work()
            except Refused as problem:
                if str(problem) != self._progress.problem:
                    _log.warning("messages can't move for now", reason=str(problem))
                self._progress.problem = str(problem)
                await asyncio.sleep(_POLL_INTERVAL)
            else:
                self._progress.problem = ""
                return

    async def _move_queue(self, name: str) -> None:
        await self._empty(name)
        if not self._stopping:
            self._target.arrivals.done(name)

    async def _read_expired(self) -> None:
        """Move the messages of the queues `EXPIRED` and `DUE`, until none has arrived for a while.

        RabbitMQ removes expired messages from their queue all at once, but forwards them to
        `EXPIRED` one by one. Without this wait, the messages that it has not forwarded yet would be
        left behind. The wait also gives RabbitMQ time to requeue the messages of a lost connection.
        """
        loop = asyncio.get_running_loop()
        since = loop.time()
        while not self._stopping:
            missing = sum(self._batches.values())
            if loop.time() - since > (_SETTLE_TIME_IF_MISSING if missing else _SETTLE_TIME):
                if missing:
                    _log.warning("RabbitMQ has dropped expired messages", batches=missing)
                return
            await asyncio.sleep(_POLL_INTERVAL)
            await self._require_alone()
            if sum([await self._empty(name) for name in _EMPTIED_LAST]):
                since = loop.time()

    async def _empty_again(self, name: str) -> None:
        """Move a queue's messages again and again, until a pass finds none."""
        # Check again that no other server is running. One that was started meanwhile could hold
        # unacked messages, which would then be left behind.
        await self._require_alone()
        while await self._empty(name):
            pass
        if not self._stopping:
            self._batches[name] = 0

    async def _empty(self, name: str) -> int:
        """Move all messages of a RabbitMQ queue to the journal, and return their number."""
        count = 0
        try:
            async with self._source.reading(name) as reading:
                while not self._stopping:
                    if self._target.disk().full:
                        raise NoSpace("the disk of the journal is full")
                    found, tag = await reading.next()
                    if not found:
                        break
                    await self._store(name, found)
                    await reading.ack(tag)
                    count += len(found)
                    self._subtract_moved(name, found)
                    self._target.arrivals.arrived(name, len(found))
                self._batches[name] = max(0, self._batches[name] - reading.old_marks)
        except NotFound:  # somebody has deleted the queue in RabbitMQ
            self._batches[name] = 0
        return count

    def _subtract_moved(self, name: str, found: list[DeliveredMessage]) -> None:
        """Update the counts of what is left in RabbitMQ, after `found` was moved from `name`.

        RabbitMQ moves expired messages to an internal queue, and may have done so after we counted
        the queues. Such a message was counted in its original queue, so it is subtracted there.
        """
        for message in found:
            counted = name
            if name in _EMPTIED_LAST and not self._batches[name]:
                counted = messages.expired_in(message.header.properties)
            self._batches[counted] = max(0, self._batches.get(counted, 0) - 1)

    async def _store(self, name: str, found: list[DeliveredMessage]) -> None:
        """Store messages from RabbitMQ durably in the journal's queues."""
        batches: dict[str, list[MovedBatch]] = {}
        for message in found:
            state = messages.read(message.header.properties)
            if state is None:
                await self._source.set_aside(message)
                continue
            if is_foreign(bytes.fromhex(state.id)):
                # This is a 1.x message, and `foreign_kind` raises an error if the 1.x extension is
                # missing. Let that happen before any of these messages is stored. Otherwise every
                # start of the server would store the messages before this one again, and then fail
                # here.
                foreign_kind()
            batch = MovedBatch(
                messages.stored_fields(state, len(message.body)),
                bitmap.decode(state.live, state.messages),
                messages.history_of(state, redelivered=messages.was_delivered(message)),
                message.body,
            )
            found_in = messages.expired_in(message.header.properties) if name == EXPIRED else name
            for queue in messages.bound_for(message.header.properties) or [found_in]:
                batches.setdefault(queue, []).append(batch)
        for queue, some in batches.items():
            if not self._target.incoming.has(queue):
                await self._declare_again(queue)
            if self._target.incoming.has(queue):
                async with self._payloads.moving(queue, some) as new:
                    await self._target.incoming.put(queue, new)
                self._progress.moved += sum(each.live.bit_count() for each in some)

    async def _declare_again(self, queue: str) -> None:
        """Declare again a queue that a client has deleted, because RabbitMQ has messages for it."""
        known = [spec for spec in self._shared.queues if spec.name == queue]
        await self._target.incoming.declare(known)
