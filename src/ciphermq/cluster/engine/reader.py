"""Reads one queue for one client: an AMQP channel, its consumer, and their deliveries.

Each client has a channel of its own, because RabbitMQ closes a channel when one of its deliveries
waits too long (30 minutes, by default). Then only that client's messages are delivered again, see
`deliveries.timeouts`.

The channel's deliveries go into a `Queue` of the broker, through which the client's consumers share
them. RabbitMQ gives no more than the consumers could take, so that other clients and other servers
get their part. A reader without consumers requeues its batches only after `_LINGER`, since the
client may be about to reconnect, or to fetch again.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from aiormq import Channel
from aiormq.abc import DeliveredMessage
from aiormq.exceptions import ChannelClosed, ChannelNotFoundEntity

from ciphermq._common.limits import MIB, V1_WINDOW
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine.acked import AckedBatches
from ciphermq.cluster.engine.connections import FAILURES, ClusterConnection, close_channel
from ciphermq.cluster.engine.messages import BatchState
from ciphermq.cluster.engine.order import ArrivalOrder
from ciphermq.errors import NotFound, Refused, Unavailable
from ciphermq.server.broker.queues import Queue, QueueEntry

_MAX_PREFETCH: Final = 256
_MAX_PREFETCH_BYTES: Final = 32 * MIB
"""A client's prefetch is limited in batches, and approximately in bytes."""
_MIN_PREFETCH: Final = 4
_MAX_UNREADABLE: Final = 4096
"""How many unreadable messages a reader holds in memory to get at the batches behind them."""
_LINGER: Final = 1.0
_RETRY_DELAY: Final = 0.5
_CLOSE_TIMEOUT: Final = 5.0
_REQUEUE_GROUP: Final = 16
"""How many messages are requeued at once. RabbitMQ loses the order of more than 32."""
_MAX_TAKEN_BACK: Final = 2 * _MAX_PREFETCH
"""How many requeued messages a reader takes back. More are those of several consumers."""
_IDLE_TIMEOUT: Final = 20.0
"""Seconds without a delivery after which a reader checks that its node delivers."""
_MAX_IDLE_TIMEOUT: Final = 640.0
"""Each check that finds nothing doubles the idle timeout, up to this."""
_DELIVERY_TIMEOUT: Final = 2.0
"""Seconds that a node has to deliver waiting batches before the reader fails over."""
_CHANNEL_POLL_INTERVAL: Final = 0.05
_CHANNEL_POLLS: Final = 20
"""How many times to check that RabbitMQ has requeued the messages of the last channel."""
_RECOVERY_PERIOD: Final = 60.0
"""Seconds after a channel is lost in which RabbitMQ may still count its consumers."""
_REQUEUE_POLL_INTERVAL: Final = 0.005
_REQUEUE_POLLS: Final = 20
"""How many times to check that requeued messages are back. Another consumer may take them."""
_UNKNOWN: Final = "", ""
_TIMED_OUT: Final = re.compile(
    r"PRECONDITION_FAILED - delivery acknowledgement on channel \d+ timed"
)
_NO_TIMEOUT: Final = {"x-consumer-timeout": 2**31 - 1}
"""24 days. After its timeout, RabbitMQ 4.3 cancels a consumer as if the queue was deleted, but it
lets a consumer choose the time. Older versions ignore this, and close the channel."""

_log = get_logger("engine")


class _KeptConsumers(dict[str, Any]):
    """A channel's consumers, which aiormq can't remove.

    RabbitMQ may still deliver after it has confirmed the end of a consumer. aiormq would drop these
    messages without acknowledging them.
    """

    def pop(self, key: str, default: Any = None) -> Any:
        return self.get(key, default)


class QueueReader:
    """One queue's deliveries to one client."""

    def __init__(
        self,
        queue: Queue,
        key: str,
        connection: ClusterConnection,
        *,
        on_message: Callable[[QueueReader, DeliveredMessage], None],
        on_lost: Callable[[QueueReader], set[str]],
        on_forgotten: Callable[[QueueReader, list[DeliveredMessage]], None],
        on_gone: Callable[[str], None],
        on_idle: Callable[[QueueReader], Awaitable[bool]],
        is_shared: Callable[[QueueReader], bool],
        prefetch: int = 0,
    ) -> None:
        """`key`: the queue's key in the broker's state.

        `on_lost`: the channel is lost, and RabbitMQ delivers everything again; returns the ids of
        the batches that no client had.
        `on_forgotten`: the channel is lost, and RabbitMQ may not deliver these messages again.
        `on_gone`: RabbitMQ has no queue of that name any more.
        `on_idle`: requeues the undelivered messages; returns whether nothing is left.
        `is_shared`: whether other clients consume the queue, too.
        `prefetch`: how many batches are wanted even without consumers.
        """
        self.queue = queue
        self.key = key
        self.name = queue.spec.name
        self.connection = connection
        self._on_message = on_message
        self._on_lost = on_lost
        self._on_forgotten = on_forgotten
        self._on_gone = on_gone
        self._on_idle = on_idle
        self._is_shared = is_shared
        self._was_alone = False
        """Whether no other client consumed the queue when a channel was lost."""
        self._recovering_until = 0.0
        self._channel: Channel | None = None
        self._busy = asyncio.Lock()
        self._consumers: list[str] = []
        self._has_consumed = self._was_lost = False
        """Whether the last channel had a consumer, and whether RabbitMQ closed it."""
        self._others = 0
        """Consumers that RabbitMQ is known to count beside this reader's."""
        self._prefetch = 0
        """How many batches all of them may have."""
        self._stopped = False
        self._least = prefetch
        self._unacked: dict[int, tuple[str, str]] = {}
        """The id and the sender of each delivery's batch."""
        self._unsettled: dict[int, DeliveredMessage] = {}
        """The consumers' deliveries, until they are settled or RabbitMQ has read their requeue."""
        self._acked = AckedBatches(2 * _MAX_PREFETCH)
        self._before: dict[str, str] = {}
        """The last batches that reached clients through a lost channel, and who sent each."""
        self._acks: set[int] = set()
        self._taken = self._taken_before = self._latest = 0
        """How many deliveries have come, how many of them before this channel, and the highest
        number of one on it."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._adjusting = self._leaving = False
        self._largest = 1
        """The size of the largest batch so far, rounded up to a power of two."""
        self._used = self._heard = 0.0
        self._idle_timeout = _IDLE_TIMEOUT
        self._overdue = False
        """Whether the queue has ready messages that the node should have delivered."""
        self._distrusts = False
        """Whether the node has held some of them back, so that nothing more is taken from it."""
        self.closed = False
        self.order: ArrivalOrder[tuple[DeliveredMessage, BatchState]] | None = None
        """Holds back what comes too early; None while that can't happen."""
        self.timed_out = False
        """Whether RabbitMQ's `consumer_timeout` is why the last channel was lost."""
        self.parked = 0
        """Deliveries of batches that another reader retains after such a timeout."""
        self.unreadable = 0
        """Deliveries that stay unacknowledged because their extension is not installed."""
        self.checking: asyncio.Event | None = None
        """The end of the check whether new deliveries must be parked; None if none runs."""
        self.requeuing = asyncio.Lock()
        """Held while its batches are requeued: two requeues at once would mix their order."""
        self.started_ms: dict[int, int] = {}
        """When the client's consumers began, by their numbers; see `takeover`."""

    @property
    def consumers(self) -> int:
        """How many consumers this reader has in RabbitMQ."""
        return len(self._consumers)

    def _start(self, work: Awaitable[Any]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- the channel --------------------------------------------------------------------------

    async def open(self) -> Channel:
        """Return the channel, opened if necessary.

        Raises `NotFound` if RabbitMQ has no such queue, `Unavailable` if it can't be reached.
        """
        self._used = asyncio.get_running_loop().time()
        async with self._busy:
            return await self._open()

    async def _open(self) -> Channel:
        if self.closed:
            raise Unavailable(f"queue {self.name!r} is not read any more; try again")
        if self._channel is not None and not self._channel.is_closed:
            return self._channel
        channel = await self.connection.channel()
        try:
            await channel.queue_declare(self.name, passive=True)
            await self._wait_for_return(channel)
        except ChannelNotFoundEntity:
            self._on_gone(self.name)
            raise NotFound(f"queue {self.name!r} is gone from RabbitMQ; declare it again") from None
        except FAILURES as error:
            raise Unavailable(f"queue {self.name!r} can't be read: {error}") from error
        channel.consumers = _KeptConsumers()
        self._channel, self._heard = channel, asyncio.get_running_loop().time()
        self._taken_before, self._latest = self._taken, 0
        channel.on_consumer_cancel_callbacks.add(lambda _: self._cancelled(channel))
        channel.closing.add_done_callback(lambda _: self._lost(channel))
        return channel

    async def _wait_for_return(self, channel: Channel) -> None:
        """Wait until RabbitMQ has requeued the messages of the reader's last channel.

        A consumer that begins earlier would get newer messages first. This does not wait for long:
        RabbitMQ counts other clients' consumers, too, and those of a node that is down.
        """
        polls = 0
        while self._has_consumed and polls < _CHANNEL_POLLS:
            found = await channel.queue_declare(self.name, passive=True)
            if (found.consumer_count or 0) <= self._others:
                self._has_consumed = False
            else:
                polls += 1
                await asyncio.sleep(_CHANNEL_POLL_INTERVAL)
        if self._has_consumed or self._was_lost:
            self._has_consumed = self._was_lost = False
            self.order = ArrivalOrder(self._before)
            if self._was_alone:
                self._recovering_until = asyncio.get_running_loop().time() + _RECOVERY_PERIOD
        self._others = 0

    def _cancelled(self, channel: Channel) -> None:
        """Drop a channel whose consumer RabbitMQ has ended: the queue is deleted."""
        if channel is self._channel:
            self._unsettled.clear()
            self._lost(channel)

    def _lost(self, channel: Channel) -> None:
        """Forget what the channel has delivered; open another one if there are consumers."""
        if channel is not self._channel:
            return
        # Its node may be back after minutes, and RabbitMQ then believes that consumer to be alive.
        self._was_lost = self._has_consumed or self.order is not None
        if (
            self._consumers and not self.is_recovering()
        ):  # otherwise the other one may be a former one
            self._was_alone = not self._is_shared(self)
        before = self._acked.senders() | dict(self._unacked.values())
        unread: set[str] = set()
        if self.order is not None:
            before |= self.order.known
            unread.update(self.order.held())
        # A queue requeues the messages of a lost node's consumers, unless those were cancelled.
        forgotten = [
            message
            for _, message in sorted(self._unsettled.items())
            if message.consumer_tag not in self._consumers
        ]
        self._channel = self.order = None
        self._overdue = self._distrusts = False  # the next channel gets these messages again
        self._consumers, self._prefetch = [], 0
        self._unsettled.clear()
        self._unacked.clear()
        self.unreadable = 0
        self._acks.clear()
        if not self.closed:
            refusal = _refusal(channel)
            self.timed_out = refusal is not None and bool(_TIMED_OUT.match(str(refusal)))
            unread |= self._on_lost(self)
            self._before = {each: before[each] for each in before.keys() - unread}
            if forgotten and refusal is None:
                self._on_forgotten(self, forgotten)
            self._start(close_channel(channel))
            self.adjust()

    async def _failed(self, channel: Channel) -> None:
        """Drop a channel on which a call has failed. aiormq reports why a moment later."""
        await asyncio.wait([channel.closing], timeout=_RETRY_DELAY)
        self._lost(channel)

    def is_recovering(self) -> bool:
        """Whether the reader has just lost a channel, before which it had the queue for itself."""
        return asyncio.get_running_loop().time() < self._recovering_until

    async def has_former_consumer(self) -> bool:
        """Whether RabbitMQ still seems to give batches to a consumer of a lost channel."""
        async with self._busy:
            if self._channel is None or not self.is_recovering():
                return False
            found = await self._channel.queue_declare(self.name, passive=True)
            return (found.consumer_count or 0) > len(self._consumers)

    # --- consuming ----------------------------------------------------------------------------

    def adjust(self) -> None:
        """Let RabbitMQ deliver as much as the present consumers can take."""
        if not self._is_right(self._wanted()) and not self._adjusting and not self.closed:
            self._adjusting = True
            self._start(self._adjust())

    async def _adjust(self) -> None:
        logged = False
        while self._adjusting and not self.closed:
            self._adjusting = False
            try:
                async with self._busy:
                    await self._set_prefetch(self._wanted())
            except NotFound:
                return
            except (Refused, *FAILURES) as error:
                if not logged:  # once: it can take hours
                    _log.warning("a queue can't be read now", queue=self.name, reason=str(error))
                logged = self._adjusting = True
                await asyncio.sleep(_RETRY_DELAY)

    def _wanted(self) -> int:
        """Return how many batches the consumers could have, if each had one message."""
        if self._stopped or self.queue.spec.paused:
            return 0
        consumers, most = self.queue.consumers, _MAX_PREFETCH
        # A client may grant credit before it acknowledges, as one with an Inbox does.
        credit = sum(max(each.most_credit, each.credit + len(each.held)) for each in consumers)
        waiting = len(self.queue.parked) + (0 if self.order is None else len(self.order))
        if consumers.only_foreign:
            # Redeliveries cost these consumers no credit, and they can't take sealed messages.
            credit = sum(consumer.credit + len(consumer.held) for consumer in consumers)
            waiting += self.queue.messages - self.queue.foreign_messages
            credit, most = 1 << credit.bit_length(), 4 * V1_WINDOW
        if credit and waiting:
            # Batches that wait for a retry must not use up the prefetch.
            credit += 1 << (waiting - 1).bit_length()
        fit = max(_MAX_PREFETCH_BYTES // self._largest, _MIN_PREFETCH)
        wanted = min(max(credit, self._least), fit, most)
        return wanted and wanted + self.parked + min(self.unreadable, _MAX_UNREADABLE)

    def _is_right(self, wanted: int) -> bool:
        """Whether RabbitMQ delivers enough, or nothing if nothing is wanted."""
        if not wanted:
            return not self._consumers
        has_capacity = len(self._unacked) < self._prefetch
        return bool(self._consumers) and (has_capacity or wanted <= self._prefetch)

    async def _set_prefetch(self, wanted: int) -> None:
        """Let RabbitMQ deliver so many batches before any is acknowledged, or nothing more.

        A further consumer raises the prefetch. None is cancelled to lower it: RabbitMQ would
        deliver again what is on its way to it, behind newer batches.
        """
        if self._is_right(wanted):
            return
        channel = await self._open()
        if not wanted:
            self._prefetch = 0
            while self._consumers:
                await channel.basic_cancel(self._consumers.pop())
            return
        more = max(wanted - self._prefetch, self._prefetch)  # at least twice as many: few consumers
        # RabbitMQ applies the number to consumers that start after it.
        await channel.basic_qos(prefetch_count=more)
        self._has_consumed = True  # even if this fails: a queue without a leader does it later
        started = await channel.basic_consume(self.name, self._deliver, arguments=dict(_NO_TIMEOUT))
        self._consumers.append(str(started.consumer_tag))
        self._prefetch += more

    async def stop(self) -> None:
        """Cancel RabbitMQ's consumers until `resume`."""
        self._stopped = True
        async with self._busy:
            await self._set_prefetch(0)

    def resume(self) -> None:
        """Let RabbitMQ deliver again, if there are consumers."""
        self._stopped = False
        self.adjust()

    async def _deliver(self, message: DeliveredMessage) -> None:
        try:
            self._take(message)
        except Exception:  # noqa: BLE001  (aiormq reports nothing: its log is off)
            _log.exception("a message from RabbitMQ can't be handled", queue=self.name)

    def _take(self, message: DeliveredMessage) -> None:
        if self.closed:  # RabbitMQ delivers it again
            return
        if message.channel is self._channel and message.delivery_tag is not None:
            # A replica that a full disk has damaged can deliver old batches under the numbers of
            # new ones. Their acks would remove the new ones from the queue.
            self._distrusts |= self._overdue and bool(message.redelivered)
            if self._distrusts:
                return
            self._heard, self._idle_timeout = asyncio.get_running_loop().time(), _IDLE_TIMEOUT
            self._overdue = False
            self._unacked[message.delivery_tag] = _UNKNOWN
            if message.consumer_tag is not None:
                self._unsettled[message.delivery_tag] = message
            self._taken += 1
            self._latest = max(self._latest, message.delivery_tag)
            if len(message.body) > self._largest:
                self._largest = 1 << len(message.body).bit_length()
            if len(self._unacked) >= self._prefetch:
                self.adjust()
            self._on_message(self, message)

    def identify(self, message: DeliveredMessage, batch: str, sender: str) -> None:
        """Note which batch a delivery is."""
        if self.has(message):
            self._unacked[message.delivery_tag or 0] = batch, sender

    async def get(self) -> bool:
        """Ask for one more batch; return whether any has come."""
        before = self._taken
        self._used = asyncio.get_running_loop().time()
        async with self._busy:
            channel = await self._open()
            try:
                message = await channel.basic_get(self.name)
                if message.delivery_tag is not None:
                    self._take(message)
                elif self._consumers:
                    # Deliveries that are on their way come before the next answer.
                    await channel.basic_qos(prefetch_count=self._prefetch)
            except FAILURES as error:
                raise Unavailable(f"queue {self.name!r} can't be read: {error}") from error
        if self.checking is not None:
            await self.checking.wait()
            self._used = asyncio.get_running_loop().time()
        if self.closed:
            raise Unavailable(f"queue {self.name!r} is not read any more; try again")
        return self._taken > before

    async def take_requeued(self) -> None:
        """Take the messages that RabbitMQ has requeued and not delivered again.

        RabbitMQ puts a requeued message behind those, even if it is older. They are the rest of an
        earlier requeue, and what was on its way to a consumer when that was cancelled.
        """
        channel, size = self._channel, 0
        if channel is None:
            return
        try:
            for _ in range(_MAX_TAKEN_BACK):
                async with self._busy:
                    if channel is not self._channel or size > 2 * _MAX_PREFETCH_BYTES:
                        break
                    message = await channel.basic_get(self.name)
                    if message.delivery_tag is not None:
                        self._take(message)
                if not message.redelivered:
                    break
                size += len(message.body)
        except FAILURES:
            await self._failed(channel)
        if self.checking is not None:
            await self.checking.wait()

    # --- for `SilentNodes` --------------------------------------------------------------------

    def is_silent(self) -> bool:
        """Whether nothing has come for so long that the node may not deliver."""
        idle = asyncio.get_running_loop().time() - self._heard
        return bool(self._consumers) and not self._unacked and idle > self._idle_timeout

    async def delivers(self) -> bool:
        """Return whether the node of a silent reader delivers; consume anew if it does.

        If it doesn't, the reader has no channel after this, and `read_by` gives it another node.
        """
        async with self._busy:
            before = self._channel
            if before is None or not self.is_silent():
                return True
            found = await before.queue_declare(self.name, passive=True)
            if before is not self._channel or not self.is_silent():
                return True  # a message has arrived meanwhile, and a client may hold it
            self._others = max(0, (found.consumer_count or 0) - len(self._consumers))
            self._channel, self._consumers, self._prefetch = None, [], 0
            await close_channel(before)
            channel = await self._open()
            waits = await self._waiting(channel) > 0  # the queue's leader says so
            if self._distrusts or (waits and self._overdue):
                self._channel = None
                await close_channel(channel)
                return False
            # They may have come just now.
            self._overdue = waits
            self._idle_timeout = (
                _DELIVERY_TIMEOUT if waits else min(2 * self._idle_timeout, _MAX_IDLE_TIMEOUT)
            )
            await self._set_prefetch(self._wanted())
            return True

    def read_by(self, connection: ClusterConnection) -> None:
        """Go on with another connection; the reader has no channel."""
        self.connection, self._idle_timeout, self._overdue = connection, _IDLE_TIMEOUT, False
        self._distrusts = False
        self.adjust()

    # --- acknowledging ------------------------------------------------------------------------

    # Each channel numbers its deliveries from 1. So code that has awaited anything since a delivery
    # must check its channel, too: the same number may be another message by now.

    @property
    def channel(self) -> Channel | None:
        """The channel to which the tags belong."""
        return self._channel

    def oldest(self) -> tuple[int, int] | None:
        """Return a key of the oldest unacknowledged delivery that is unique across channels."""
        return (self._taken_before, next(iter(self._unacked))) if self._unacked else None

    def has(self, message: DeliveredMessage) -> bool:
        """Whether a message is still to be acknowledged; if its channel is lost, it comes again."""
        return message.channel is self._channel and message.delivery_tag in self._unacked

    def ack_message(self, message: DeliveredMessage) -> None:
        """Acknowledge a message, unless its channel is lost."""
        if message.delivery_tag is not None and self.has(message):
            self.ack(message.delivery_tag)

    def ack(self, tag: int) -> None:
        """Acknowledge a delivery, together with others of this moment."""
        if tag in self._unacked:
            self._unsettled.pop(tag, None)
            self._acked.add(*self._unacked[tag])
            if not self._acks:
                asyncio.get_running_loop().call_soon(lambda: self._start(self._send_acks()))
            self._acks.add(tag)

    async def _send_acks(self) -> None:
        channel, acks, self._acks = self._channel, self._acks, set()
        if channel is None:
            return
        together = 0
        # Not while one is missing: the answer to a `get` can come later than what is behind it.
        if self._taken - self._taken_before == self._latest:
            for tag in sorted(self._unacked):
                if tag not in acks:
                    break
                together = tag
        for tag in acks:
            self._unacked.pop(tag, None)
        try:
            if together:
                await channel.basic_ack(together, multiple=True, wait=False)
            for tag in sorted(acks):
                if tag > together:
                    await channel.basic_ack(tag, wait=False)
        except FAILURES:
            await self._failed(channel)

    async def requeue(self, tags: list[int], channel: Channel | None) -> None:
        """Requeue deliveries of a channel, in this order, unless it is lost."""
        if channel is None:
            return
        left = tags
        try:
            while left:
                some, left = left[:_REQUEUE_GROUP], left[_REQUEUE_GROUP:]
                before = await self._waiting(channel) if left else 0
                if channel is not self._channel:
                    return
                for tag in some:
                    # Not earlier: a tag removed before its requeue would be acked with later ones.
                    if self._unacked.pop(tag, None) is not None:
                        await channel.basic_nack(tag, requeue=True, wait=False)
                polls = 0
                while (
                    left
                    and polls < _REQUEUE_POLLS
                    and await self._waiting(channel) < before + len(some)
                ):
                    polls += 1
                    await asyncio.sleep(_REQUEUE_POLL_INTERVAL)
        except FAILURES:
            await self._failed(channel)
        await self.flush()
        if channel is self._channel:
            for tag in tags:
                self._unsettled.pop(tag, None)

    async def _waiting(self, channel: Channel) -> int:
        """Return how many ready messages the queue contains."""
        return (await channel.queue_declare(self.name, passive=True)).message_count or 0

    async def flush(self) -> None:
        """Wait until RabbitMQ has read all that was acknowledged or returned."""
        await self._send_acks()
        async with self._busy:
            channel = self._channel
            if channel is None:
                return
            try:
                # The answer to anything later means that it has.
                await channel.basic_qos(prefetch_count=self._prefetch)
            except FAILURES:
                await self._failed(channel)

    # --- the end ------------------------------------------------------------------------------

    @property
    def is_used(self) -> bool:
        """Whether a consumer takes its messages. A receiver whose handlers can't work has a
        consumer that was never given credit, and its messages must go to other receivers."""
        return any(each.most_credit for each in self.queue.consumers)

    def leave_soon(self) -> None:
        """Requeue everything and close after a while, unless there are consumers again."""
        if not self._leaving and not self.closed:
            self._leaving = True
            self._start(self._leave())

    async def _leave(self) -> None:
        loop = asyncio.get_running_loop()
        while not self.closed:
            await asyncio.sleep(max(_RETRY_DELAY, self._used + _LINGER - loop.time()))
            holds_nothing = not (self.queue.messages or self._consumers)
            if self.is_used or (len(self.queue.consumers) and holds_nothing):
                break
            if self._used + _LINGER > loop.time() or self.checking is not None:
                continue
            try:
                if await self._on_idle(self):
                    return
            except (Refused, *FAILURES) as error:
                _log.warning("a queue can't be left now", queue=self.name, reason=str(error))
        self._leaving = False

    async def close(self) -> None:
        """Close the channel; RabbitMQ delivers again what is not acknowledged."""
        self.closed = True
        # An interrupted call would leave the channel in an unknown state.
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_TIMEOUT), self._busy:
                await self._send_acks()
        channel, self._channel = self._channel, None
        if channel is not None:
            await close_channel(channel)
        self.abandon()

    def abandon(self) -> None:
        """Do nothing more. The channel ends with its connection."""
        self.closed = True
        for task in self._tasks - {asyncio.current_task()}:
            task.cancel()


def _refusal(channel: Channel) -> ChannelClosed | None:
    """Return why RabbitMQ has closed the channel and not its connection; its node is there then."""
    closing = channel.closing
    error = closing.exception() if closing.done() and not closing.cancelled() else None
    return error if isinstance(error, ChannelClosed) else None


class QueueReaders:
    """All readers, found by key, by the queue's name, and by the broker's queue."""

    def __init__(self) -> None:
        self._by_key: dict[str, QueueReader] = {}
        self._by_name: dict[str, dict[QueueReader, None]] = {}
        self._by_queue: dict[Queue, QueueReader] = {}

    def __iter__(self) -> Iterator[QueueReader]:
        return iter(list(self._by_key.values()))

    def add(self, reader: QueueReader) -> None:
        """Add a reader."""
        self._by_key[reader.key] = reader
        self._by_name.setdefault(reader.name, {})[reader] = None
        self._by_queue[reader.queue] = reader

    def remove(self, reader: QueueReader) -> None:
        """Remove a reader, which may be gone already."""
        if self._by_key.pop(reader.key, None) is None:
            return
        del self._by_queue[reader.queue]
        del self._by_name[reader.name][reader]
        if not self._by_name[reader.name]:
            del self._by_name[reader.name]

    def get(self, key: str) -> QueueReader | None:
        """Return the reader with this key."""
        return self._by_key.get(key)

    def of(self, name: str) -> list[QueueReader]:
        """Return the readers of a queue."""
        return list(self._by_name.get(name, ()))

    def reading_into(self, queue: Queue) -> QueueReader | None:
        """Return the reader that fills this queue of the broker's."""
        return self._by_queue.get(queue)


def ready_entries(queue: Queue) -> list[QueueEntry]:
    """Return the entries that have no message with a consumer, in order."""
    found = [entry for entry in queue.entries() if not queue.unacked_in(entry)]
    return sorted(found, key=lambda entry: entry.pos)
