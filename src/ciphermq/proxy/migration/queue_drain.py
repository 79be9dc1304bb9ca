"""Moves (drains) a queue's messages: consume, publish, and acknowledge after the target's confirm.

At every moment a message is in the old queue, in the new one, or (published, perhaps not confirmed)
in both. So no crash loses a message. Messages that were in both queues when a process was killed
are duplicates afterwards, at most `limits.MOVE_PREFETCH` a queue. If the source broker was killed,
it also redelivers the messages whose acknowledgements it has lost.

**Order.** One channel consumes the old queue and one publishes to the new: both brokers keep the
order within a channel. The drain is the queue's only consumer, so no other consumer requeues
messages.

**Exchange and routing key.** A message must reach exactly this queue, whatever the target's
bindings are, and consumers should see its original routing key. So the drain publishes with the
original key to a temporary fanout exchange (`exchange_for`), to which only the new queue is bound.
Only messages that were published to the default exchange go through the default exchange again.
Consumers see the move's exchange instead of the original one: nothing else changes. RabbitMQ's
shovel plugin is not used, because it would add headers or change the routing key.

**Stopping early.** After an interrupt or a refused message, the drain waits for the confirms of all
the messages that it has published, and acknowledges them. So each message is at one side, and the
next attempt begins with the first message that is still at the source.

**Refused messages.** A large message is sent alone, once all earlier ones are confirmed. If the
target then closes the channel because of the message's size, no other message is unconfirmed. The
large message is left at the source, like those that a full queue refuses.

**Delivery limits.** A quorum queue drops a message that is requeued too often, so the drain avoids
requeuing. While the target accepts nothing (its disk is full, say), the drain doesn't begin to
consume. If the move stops while it holds messages from a quorum queue, it stores them in a
temporary virtual host at the source.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator
from typing import Final

import pamqp.commands as spec

from ciphermq._common.limits import MIB
from ciphermq.errors import CipherMQError, MoveError
from ciphermq.proxy.migration import limits, methods
from ciphermq.proxy.migration.amqp_client import AmqpClient, nothing
from ciphermq.proxy.migration.aside import keep
from ciphermq.proxy.migration.capacity import QueueCapacity, free_capacity
from ciphermq.proxy.migration.message import MovedMessage, empty
from ciphermq.proxy.migration.moved_queue import (
    Drained,
    DrainHelpers,
    MovedQueue,
    exchange_for,
    make_exchange,
    shielded,
    wait_until_unused,
)

_SETTLE: Final = 0.02
_POLL_INTERVAL: Final = 0.2
_STUCK: Final = 1.0
"""Seconds without a publisher confirm after which a stopping move gives up on a blocked target."""
_NO_QUEUE: Final = b"ciphermq.move."
"""A routing key that matches no queue."""
_LARGE: Final = 1 << 20
"""Messages above this many bytes are published one at a time.

A broker may close the channel because a message is too large. If that message was sent alone, no
other message is left unconfirmed.
"""
_TOO_LARGE: Final = 406
_REDELIVERY_PREFETCH: Final = 5
"""The prefetch count for a quorum queue, until a message arrives that is not a redelivery.

It is small because a crash requeues all prefetched messages, and a quorum queue drops a message
that is requeued too often. If the queue drops every requeued message, this count applies
throughout.
"""


MOVE_IN_FLIGHT: Final = 16 * MIB
"""The most bytes of one queue that are consumed but not yet confirmed by the target.

A single message may exceed this limit.
"""


class QueueDrain:
    """Moves queues, one after another, from one broker to another."""

    def __init__(
        self,
        source: AmqpClient,
        target: AmqpClient,
        *,
        impersonator: bool = False,
        max_wait: float = limits.MOVE_QUIET_TIMEOUT,
        help: DrainHelpers | None = None,  # noqa: A002 - what it is
    ) -> None:
        self._source = source
        self._max_wait = max_wait
        self._impersonator = impersonator
        self._helpers = help
        self._open_left = help.leave if help is not None else None
        self._published = 0
        self._waiting: deque[MovedMessage] = deque()
        """Messages that the source has delivered, and that have not been published to the target
        yet.
        """
        self._unconfirmed: deque[tuple[int, MovedMessage]] = deque()
        self._confirmed: set[int] = set()
        self._refused: set[int] = set()
        self._in_flight = 0
        self._alone = False
        """Whether a large message is unconfirmed, so that nothing else may be sent."""
        self._queue = MovedQueue("")
        self._key = self._exchange = b""
        self._capacity: QueueCapacity | None = None
        self._consumer = ""
        self._prefetch = 0
        self._fresh = False
        """Whether a message has arrived that is not a redelivery.

        The queue delivers requeued messages first, so no redeliveries follow such a message.
        """
        self._oversized = False
        """Whether the target has closed the channel because a message was too large."""
        self._progress = Drained()
        self._failure: Exception | None = None
        self._question: asyncio.Future[tuple[int, int]] | None = None
        self._urgent = asyncio.Event()
        """Set when moving the queue fails, or when the target refuses a message."""
        self._moved = asyncio.Event()
        self._settling = False
        source.on_message = self._on_message
        source.on_failure = self._source_failed
        self._set_target(target)

    def _set_target(self, target: AmqpClient) -> None:
        self._target = target
        target.on_failure = self._target_failed
        target.on_confirm = self._on_confirm
        target.on_return = self._on_return
        target.on_read = self._after_confirms

    async def prepare(self) -> None:
        """Set the prefetch count at the source, and enable publisher confirms at the target."""
        await self._set_prefetch(limits.MOVE_PREFETCH)
        await self._target.call(spec.Confirm.Select(), spec.Confirm.SelectOk)

    async def _set_prefetch(self, count: int) -> None:
        if self._prefetch != count:
            self._prefetch = count
            await self._source.call(spec.Basic.Qos(prefetch_count=count), spec.Basic.QosOk)

    async def run(self, queue: MovedQueue, progress: Drained) -> None:
        """Move all messages of `queue` until it is empty; count them in `progress`.

        Raises `MoveError` or `TransportError`. Some messages may then be in both queues, but none
        is lost.
        """
        try:
            await self._run(queue, progress)
        except asyncio.CancelledError:
            await self._stop()
            raise
        except CipherMQError as error:
            # Raise the first error that occurred. If one broker's connection has failed, a later
            # error on the other connection is only a consequence.
            reason = self._failure or error
            await shielded(self._stop())
            raise reason from None
        except Exception:
            await shielded(self._stop())
            raise

    async def _run(self, queue: MovedQueue, progress: Drained) -> None:
        name = queue.name
        self._progress, self._queue, self._fresh = progress, queue, False
        self._key, self._exchange = name.encode(), exchange_for(name).encode()
        progress.before, _ = await self._target.messages(name)
        ready, _ = await self._source.messages(name)
        if ready == 0 and (await self._source.messages(name))[0] == 0 and not queue.guards:
            return
        await wait_until_unused(self._source, name, self._max_wait, own_consumers=queue.guards)
        if queue.wrap != "on":
            await make_exchange(self._target, name)
        await self._until_target_accepts()
        async with self._capacity_for(progress.before + ready):
            if queue.guards and self._helpers is not None:
                await self._helpers.release(name, self._source)
                self._source.on_message = self._on_message
            await self._take_all(queue)
        # The queue is finished: `_take_all` has waited until no message was in flight, and the
        # source has answered the Cancel that followed our last acknowledgement. So delete the
        # temporary exchange through which the messages were published, if one was made above.
        if queue.wrap != "on":
            await self._target.call(
                methods.AmqpDeleteExchange(exchange=exchange_for(name)), spec.Exchange.DeleteOk
            )

    async def _take_all(self, queue: MovedQueue) -> None:
        """Consume until the queue is empty.

        A quorum queue delivers requeued messages first, and drops a message that is requeued too
        often. Killing the move would requeue all prefetched messages once more. So prefetch only a
        few messages until all redeliveries have been moved.
        """
        # `queue.left` means that we are retrying messages that the target has refused before. If it
        # refuses one again, that message stays unacknowledged at the source. Such messages could
        # use up the prefetch count, so a retry uses 0, which means no limit.
        most = 0 if queue.left else limits.MOVE_PREFETCH
        await self._consume(queue, _REDELIVERY_PREFETCH if queue.counts_returns else most)
        if queue.counts_returns and not queue.strict:
            await self._until_empty(queue.name, or_fresh=True)
            await self._cancel()
            await self._consume(queue, most)
        await self._until_empty(queue.name)
        await self._cancel()

    async def _consume(self, queue: MovedQueue, prefetch: int) -> None:
        await self._set_prefetch(prefetch)
        consume = methods.AmqpConsume(queue=queue.name, exclusive=queue.exclusive)
        consumer = await self._source.call(consume, spec.Basic.ConsumeOk)
        self._consumer = consumer.consumer_tag or ""

    async def _cancel(self) -> None:
        cancel = spec.Basic.Cancel(consumer_tag=self._consumer)
        self._consumer = ""
        await self._source.call(cancel, spec.Basic.CancelOk)

    async def _until_target_accepts(self) -> None:
        """Wait until the target accepts messages, by publishing two probes that match no queue. One
        probe is not enough, because a blocked broker still accepts a connection's first message.
        """
        for _ in range(2):
            probe = empty()
            self._published += 1
            self._unconfirmed.append((self._published, probe))
            self._moved.clear()
            self._target.publish(b"", _NO_QUEUE, probe, mandatory=False)
            while self._unconfirmed:
                if self._failure is not None:
                    raise self._failure
                await self._moved.wait()

    @contextlib.asynccontextmanager
    async def _capacity_for(self, count: int) -> AsyncIterator[None]:
        """Keep making room in the target's queue while this context is active, if necessary.

        `count` is the number of messages that the queue will have to hold. Room must be made if
        that exceeds the queue's length limit, or if the queue has a limit in bytes.
        """
        queue = self._queue
        cramped = queue.capacity_bytes is not None or (
            queue.capacity is not None and count > queue.capacity
        )
        if self._helpers is None or not cramped:
            yield
            return
        holder, before = await self._helpers.holder(), self._progress.before
        async with free_capacity(
            holder, queue, before, lambda: not self._unconfirmed, self._publish_waiting
        ) as capacity:
            self._capacity = capacity
            try:
                yield
            finally:
                self._capacity = None

    async def _until_empty(self, name: str, *, or_fresh: bool = False) -> None:
        """Wait until two checks in a row find no message ready or in flight. One check is not
        enough, because some queue types update their counts late. With `or_fresh`, also stop at the
        first message that is not a redelivery.
        """
        empty_checks = 0
        while empty_checks < 2 and self._failure is None and not (or_fresh and self._fresh):
            self._moved.clear()
            ready = await self._ready(name)
            busy = bool(ready or self._unconfirmed or self._waiting)
            empty_checks = 0 if busy else empty_checks + 1
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL if busy else _SETTLE):
                    await self._moved.wait()
        if self._failure is not None:
            raise self._failure

    async def _ready(self, name: str) -> int:
        """Return how many messages are ready at the source.

        While too many bytes await the target's confirm, we stop reading from the source, and so
        can't receive its answer. Messages that the target has refused are never confirmed, and
        could block the answer for ever. So this method also deals with refused messages while it
        waits. If the caller is cancelled, the request stays pending for `_stop` to finish or
        cancel.
        """
        self._question = asyncio.ensure_future(self._source.messages(name))
        while self._failure is None and not self._question.done():
            self._urgent.clear()
            if self._is_refused():
                await shielded(self._leave())
            urgent = asyncio.ensure_future(self._urgent.wait())
            try:
                await asyncio.wait({self._question, urgent}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                urgent.cancel()
        if not self._question.done():
            return 1
        ready, _ = self._question.result()
        return ready

    # --- messages that the target refuses -------------------------------------------------------

    def _is_refused(self) -> bool:
        """Return whether the target has refused a message, and it is time to call `_leave`."""
        decided = self._confirmed | self._refused
        return self._oversized or (
            bool(self._refused) and all(number in decided for number, _ in self._unconfirmed)
        )

    async def _leave(self) -> None:
        """Leave the messages that the target has refused at the source, and move the later ones."""
        if self._helpers is None or self._open_left is None:
            # There is no temporary vhost in which to leave refused messages. In that case the
            # refusal has already stopped the move of this queue, so nothing is left to do.
            return
        name, stays = self._queue.name, self._queue.left
        rest = [each for number, each in self._unconfirmed if number not in self._confirmed]
        if not stays:
            await keep(await self._open_left(name), name, rest)
        for number, message in self._unconfirmed:
            if number in self._confirmed or not stays:
                self._source.acknowledge(message.tag, multiple=False)
            self._in_flight -= len(message.frames)
            self._progress.moved += number in self._confirmed
        self._unconfirmed.clear()
        self._confirmed.clear()
        self._refused.clear()
        if self._oversized:
            self._published = 0
            self._set_target(await self._helpers.holder())
            await self._target.call(spec.Confirm.Select(), spec.Confirm.SelectOk)
        self._alone = self._oversized = False
        self._publish_waiting()
        self._source.resume()

    # --- stopping early -------------------------------------------------------------------------

    async def _stop(self) -> None:
        """Stop moving the queue early, and acknowledge what the target has confirmed.

        Each message is then at exactly one broker, provided that both brokers still answer.
        """
        self._settling = True
        self._source.pause()
        await self._settle()
        in_progress = any(message.tag for _, message in self._unconfirmed)
        if in_progress and self._helpers is not None and self._target.failure is None:
            with contextlib.suppress(CipherMQError):
                await self._helpers.cut(self._target)
        self._after_confirms()
        for number, message in self._unconfirmed:
            if number in self._confirmed and message.tag:
                self._source.acknowledge(message.tag, multiple=False)
        if self._queue.counts_returns and self._consumer and self._helpers is not None:
            with contextlib.suppress(CipherMQError, TimeoutError):
                await self._set_aside(self._helpers)
        if self._question is not None:
            self._question.cancel()

    async def _settle(self) -> None:
        """Wait for the confirms of all published messages. Give up early if the target is
        blocked.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limits.MOVE_CLOSE_TIMEOUT
        moved = loop.time()
        while self._target.failure is None and loop.time() < deadline:
            if all(number in self._refused for number, _ in self._unconfirmed):
                return
            self._moved.clear()
            before = len(self._confirmed) + self._progress.moved
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL):
                    await self._moved.wait()
            if before != len(self._confirmed) + self._progress.moved:
                moved = loop.time()
            elif self._target.blocked is not None and loop.time() > moved + _STUCK:
                return

    async def _set_aside(self, ways: DrainHelpers) -> None:
        """Move delivered messages that the target hasn't confirmed to a temporary vhost.

        Otherwise the source would requeue them. A quorum queue counts that as a failed delivery,
        and drops a message that has too many.
        """
        if self._source.failure is not None:
            return
        rest = [each for number, each in self._unconfirmed if number not in self._confirmed]
        self._waiting.extendleft(reversed([each for each in rest if each.tag]))
        self._unconfirmed.clear()
        self._confirmed.clear()
        self._refused.clear()
        self._in_flight = sum(len(each.frames) for each in self._waiting)
        self._published, self._alone, self._failure = 0, False, None
        self._queue = MovedQueue(self._queue.name, wrap="on")
        self._target.on_failure = self._target.on_confirm = self._target.on_read = nothing
        link = await ways.aside(self._queue.name)
        try:
            async with asyncio.timeout(limits.MOVE_CLOSE_TIMEOUT):
                self._set_target(link)
                self._settling = False
                self._source.resume()
                self._publish_waiting()
                if self._question is not None:
                    await self._question
                cancel = spec.Basic.Cancel(consumer_tag=self._consumer)
                await self._source.call(cancel, spec.Basic.CancelOk)
                while (self._unconfirmed or self._waiting) and self._failure is None:
                    self._moved.clear()
                    await self._moved.wait()
        finally:
            self._settling = True
            await link.close()

    # --- single messages ------------------------------------------------------------------------

    def _on_message(self, message: MovedMessage) -> None:
        if not (self._fresh or message.redelivered):
            self._fresh = True
            self._moved.set()
        if self._queue.wrap == "off":
            message = message.unwrapped()
        self._in_flight += len(message.frames)
        self._waiting.append(message)
        self._publish_waiting()
        if self._in_flight > MOVE_IN_FLIGHT:
            self._source.pause()

    def _publish_waiting(self) -> None:
        """Publish waiting messages as far as the limits allow."""
        while self._waiting and not (
            self._alone or self._settling or self._refused or self._failure is not None
        ):
            message = self._waiting[0]
            large = len(message.frames) > _LARGE
            most = limits.MOVE_PREFETCH if self._capacity is None else self._capacity.window
            if self._unconfirmed and (large or len(self._unconfirmed) >= most):
                return
            if not self._may_use_user_id(message):
                return
            if self._capacity is not None and not self._capacity.take(message.size):
                return
            self._waiting.popleft()
            self._alone = large
            self._publish(message)

    def _may_use_user_id(self, message: MovedMessage) -> bool:
        """Return whether the target lets our user publish a message with this `user_id`.

        If not, stop moving the queue with an error.
        """
        user = None if self._queue.wrap == "on" else message.user_id
        if user is None or self._impersonator or user == self._target.address.user:
            return True
        self._end(
            MoveError(
                f"queue {self._queue.name!r}: a message says that user {user!r} published it, and "
                f"{self._target.address!r} accepts that from {self._target.address.user!r} only "
                "with the tag impersonator: give it that tag, then continue the move"
            )
        )
        return False

    def _publish(self, message: MovedMessage) -> None:
        self._published += 1
        self._unconfirmed.append((self._published, message))
        if self._queue.wrap == "on":
            self._target.publish(b"", self._key, message.wrapped(self._target.frame_max))
            return
        direct = (
            not message.exchange and message.routing_key == self._key and not message.has_copies
        )
        self._progress.expiring |= message.expires
        exchange = b"" if direct else self._exchange
        self._target.publish(exchange, message.routing_key, message)

    def _on_confirm(self, number: int, multiple: bool, taken: bool) -> None:
        found = self._confirmed if taken else self._refused
        if multiple:
            decided = self._confirmed | self._refused
            found |= {each for each, _ in self._unconfirmed if each <= number} - decided
        else:
            found.add(number)
        if taken or (self._queue.leaves and self._may_leave):
            return
        self._end(
            MoveError(
                f"queue {self._queue.name!r}: the target refused a message; is the queue full "
                "there (x-max-length with reject-publish), or its node short of disk?"
            )
        )

    @property
    def _may_leave(self) -> bool:
        """Whether messages that the target refuses can be left at the source."""
        return self._open_left is not None and self._queue.wrap != "on" and not self._settling

    def _on_return(self, reason: str) -> None:
        raise MoveError(
            f"queue {self._queue.name!r}: the target can't route a message ({reason}): was "
            "the queue or its binding deleted there meanwhile?"
        )

    def _after_confirms(self) -> None:
        """Acknowledge at the source the oldest messages that the target has confirmed, normally
        with a single Ack.
        """
        last = 0
        while self._unconfirmed and self._unconfirmed[0][0] in self._confirmed:
            number, message = self._unconfirmed.popleft()
            self._confirmed.remove(number)
            if not message.tag:
                continue
            last = message.tag
            # `left` means that we are retrying messages that the target has refused before.
            # Acknowledge each one separately then, because a multiple ack would also cover earlier
            # messages that the target has refused again.
            if self._queue.left:
                self._source.acknowledge(last, multiple=False)
            self._in_flight -= len(message.frames)
            self._progress.moved += 1
            self._progress.moved_bytes += len(message.frames)
        self._alone = self._alone and bool(self._unconfirmed)
        if self._refused:
            self._urgent.set()
        if self._refused or not self._unconfirmed:
            self._moved.set()
        if last:
            if not self._queue.left:
                self._source.acknowledge(last)
            self._publish_waiting()
            if self._in_flight <= MOVE_IN_FLIGHT // 2 and not self._settling:
                self._source.resume()

    def _source_failed(self, error: Exception) -> None:
        self._end(error)
        self._target.abort()

    def _target_failed(self, error: Exception) -> None:
        """Handle a failure of the target's connection. The source's connection stays open, so that
        acknowledgements in flight arrive.
        """
        if self._alone and self._target.reply == _TOO_LARGE:
            if self._may_leave:
                self._oversized = True
                self._moved.set()
                self._urgent.set()
                return
            size = self._unconfirmed[0][1].size
            error = MoveError(
                f"queue {self._queue.name!r}: the target refuses a message of {size:,} bytes "
                f"({error}); raise max_message_size there and continue, or go back"
            )
        self._end(error)

    def _end(self, error: Exception) -> None:
        """Stop publishing because of `error`. Only the first error is kept."""
        if self._failure is None:
            self._failure = error
        self._moved.set()
        self._urgent.set()
