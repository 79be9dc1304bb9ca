"""Keep-alive consumers for queues that RabbitMQ would delete while a move has disconnected their
clients.

An auto-delete queue is deleted with its messages when its last consumer ends, and a move
disconnects all consumers. So the move keeps its own consumer on the queue until the messages are
moved. That consumer should get no message, because a message that it took could be moved out of
order.

Two precautions prevent deliveries. First, the consumer asks for zero credit, which RabbitMQ
supports before 4.0. Second, its channel has a prefetch count of one, and the move uses that up by
leaving a message from a temporary queue unacknowledged. RabbitMQ from 4.3 on supports neither
precaution, and a vhost's queue limit may rule out the temporary queue. The consumer may then get
one message, which it holds and requeues before the queue is moved.

A quorum queue that expires when unused (`x-expires`) also gets a keep-alive consumer, at both
brokers. Unlike an auto-delete queue, it survives the end of that consumer. Quorum queues don't
allow a prefetch count for a whole channel, so this consumer relies on zero credit alone. RabbitMQ
from 4.0 on supports zero credit only in AMQP 1.0, so for those versions the consumer is an
`IdleReceiver`, which speaks AMQP 1.0.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import pamqp.commands as spec

from ciphermq.errors import CipherMQError, MoveError
from ciphermq.proxy.migration import limits, methods
from ciphermq.proxy.migration.amqp_client import AmqpClient
from ciphermq.proxy.migration.broker import MoveEnd
from ciphermq.proxy.migration.idle_receiver import IdleReceiver
from ciphermq.proxy.migration.message import MovedMessage, empty
from ciphermq.proxy.migration.moved_queue import shielded, wait_until_unused

_NOT_FOUND: Final = 404
_POLL_INTERVAL: Final = 0.1


@dataclass
class _Consumer:
    """A consumer of one queue, on its own connection."""

    link: AmqpClient
    held: list[MovedMessage] = field(default_factory=list)
    """Messages that the broker has delivered although this consumer is meant to get none."""


class KeepAliveConsumers:
    """Consumers that keep a broker from deleting queues while a move has disconnected the clients.

    They run from `watch` or `watch_expiring` until `close`.
    """

    def __init__(self) -> None:
        self._consumers: dict[str, _Consumer] = {}
        self._quorum_consumers: dict[str, AmqpClient | IdleReceiver | None] = {}
        """The consumer of each quorum queue that expires when unused.

        The value is None while the consumer is suspended, so that the queue's messages can be
        moved.
        """

    @property
    def holding(self) -> set[str]:
        """The queues from which a keep-alive consumer has received a message that it still
        holds.
        """
        return {queue for queue, each in self._consumers.items() if each.held}

    @property
    def has_auto_delete_queues(self) -> bool:
        """Whether any auto-delete queue has a keep-alive consumer now."""
        return bool(self._consumers)

    def has_consumer(self, queue: str) -> bool:
        """Whether this queue has a keep-alive consumer now."""
        return queue in self._consumers or self._quorum_consumers.get(queue) is not None

    async def watch_expiring(self, broker: MoveEnd, vhost: str, queues: Iterable[str]) -> None:
        """Keep these quorum queues from expiring, by adding a consumer that gets no messages."""
        for queue in queues:
            if queue not in self._quorum_consumers:
                self._quorum_consumers[queue] = await _idle(broker, vhost, queue)

    async def watch(self, broker: MoveEnd, vhost: str, queues: Iterable[str]) -> list[str]:
        """Add a keep-alive consumer to each queue. Return the queues that refuse one because they
        have an exclusive consumer.
        """
        refused = []
        for queue in queues:
            if queue in self._consumers:
                continue
            for own in (True, False):
                link = await broker.link(vhost)
                consumer = _Consumer(link)
                try:
                    await _start_consumer(consumer, queue, own=own)
                except MoveError:
                    await link.close()
                    if link.reply == _NOT_FOUND:  # the queue was deleted just now
                        break
                    if not own:
                        refused.append(queue)
                except CipherMQError:
                    await link.close()
                    raise
                else:
                    self._consumers[queue] = consumer
                    break
        return refused

    async def release(self, queue: str, link: AmqpClient) -> None:
        """Make all of a queue's messages available to `link`, the connection that will move them.

        If the keep-alive consumer holds a message, `link` starts consuming first, so that an
        auto-delete queue is never without a consumer. Then the keep-alive consumer ends, which
        requeues the message in its original position.

        For a quorum queue that expires when unused, the keep-alive consumer is ended even if it
        holds no message. Otherwise `link` would get nothing if the queue allows only a single
        active consumer. The queue won't expire in the short time until `link` consumes from it.

        A cancellation waits until the keep-alive consumer has ended. Otherwise that consumer would
        stay, and a stopping move would mistake it for a client's.
        """
        if (idle := self._quorum_consumers.get(queue)) is not None:
            self._quorum_consumers[queue] = None
            await shielded(idle.close())
            await wait_until_unused(link, queue, limits.MOVE_QUIET_TIMEOUT, own_consumers=0)
            return
        consumer = self._consumers.get(queue)
        if consumer is None or not consumer.held:
            return
        early: list[MovedMessage] = []
        link.on_message = early.append
        await link.call(spec.Basic.Qos(prefetch_count=1), spec.Basic.QosOk)
        await link.call(methods.AmqpConsume(queue=queue), spec.Basic.ConsumeOk)
        del self._consumers[queue]
        await shielded(consumer.link.close())
        await wait_until_unused(link, queue, limits.MOVE_QUIET_TIMEOUT, own_consumers=1)
        prefetch = spec.Basic.Qos(prefetch_count=limits.MOVE_PREFETCH)
        await link.call(prefetch, spec.Basic.QosOk)
        for message in early:
            link.requeue(message.tag)

    async def resume(self, broker: MoveEnd, vhost: str, queue: str) -> None:
        """Restart the keep-alive consumer of an expiring queue, after `release` has ended it."""
        if queue in self._quorum_consumers and self._quorum_consumers[queue] is None:
            self._quorum_consumers[queue] = await _idle(broker, vhost, queue)

    async def wait_for_others(self, broker: MoveEnd, vhost: str) -> None:
        """Wait until each watched queue is empty or has a client's consumer, or until a timeout.

        Call this before ending the keep-alive consumers. If one of them is the last consumer of an
        auto-delete queue, the broker would delete that queue with its messages.
        """
        with contextlib.suppress(CipherMQError, TimeoutError):
            async with asyncio.timeout(limits.MOVE_CLOSE_TIMEOUT):
                link = await broker.link(vhost)
                try:
                    for queue, consumer in self._consumers.items():
                        while True:
                            ready, consumers = await link.messages(queue)
                            if consumers > 1 or not (ready or consumer.held):
                                break
                            await asyncio.sleep(_POLL_INTERVAL)
                finally:
                    await link.close()

    async def close(self) -> None:
        """End all consumers; the broker deletes auto-delete queues without another consumer."""
        links: list[AmqpClient | IdleReceiver | None] = [
            *(each.link for each in self._consumers.values()),
            *self._quorum_consumers.values(),
        ]
        self._consumers, self._quorum_consumers = {}, {}
        await asyncio.gather(*(each.close() for each in links if each is not None))


async def _idle(broker: MoveEnd, vhost: str, queue: str) -> AmqpClient | IdleReceiver | None:
    """Start a consumer that gets no messages. Return None if the queue has just been deleted."""
    if broker.is_from(4, 0):
        return await IdleReceiver.open(broker, vhost, queue)
    link = await broker.link(vhost)
    try:
        consume = methods.AmqpConsumeWithoutCredit(queue=queue)
        await link.call(consume, spec.Basic.ConsumeOk)
    except CipherMQError:
        await link.close()
        if link.reply != _NOT_FOUND:
            raise
        return None
    return link


async def _start_consumer(consumer: _Consumer, queue: str, *, own: bool) -> None:
    link = consumer.link
    first = asyncio.get_running_loop().create_future()

    def take(message: MovedMessage) -> None:
        if own and not first.done():
            first.set_result(message)
        else:
            consumer.held.append(message)

    def on_failure(_: Exception) -> None:
        if not first.done():
            first.set_result(None)

    link.on_message, link.on_failure = take, on_failure
    await link.call(spec.Basic.Qos(prefetch_count=1, global_=True), spec.Basic.QosOk)
    if own:
        declared = await link.call(spec.Queue.Declare(exclusive=True), spec.Queue.DeclareOk)
        name = declared.queue or ""
        link.publish(b"", name.encode(), empty())
        await link.call(spec.Basic.Consume(queue=name), spec.Basic.ConsumeOk)
        await first
        if link.failure is not None:
            raise link.failure
    await link.call(methods.AmqpConsumeWithoutCredit(queue=queue), spec.Basic.ConsumeOk)
