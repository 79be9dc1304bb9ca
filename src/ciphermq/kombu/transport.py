"""Kombu's transport and channel, which translate AMQP's operations into calls to the broker.

The CipherMQ client runs in its own thread and reconnects by itself. During an outage, Kombu only
sees that no messages arrive; `lost_tasks` has what a Celery worker must do then. Received messages
are buffered until the application calls `drain_events`. An event loop, such as a Celery worker's,
watches a `Wakeup` instead of polling.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from amqp.exceptions import RecoverableConnectionError
from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.uuid import uuid

from ciphermq import __version__
from ciphermq._common.linux_only import refuse_on_windows
from ciphermq.client.finaliser import Finaliser
from ciphermq.client.receiving.messages import Message
from ciphermq.errors import (
    ConnectFailed,
    ConnectionLost,
    NotFound,
    Superseded,
    TlsFailed,
    TransportError,
    Unavailable,
)
from ciphermq.kombu import celery_hooks, results, worker_hooks
from ciphermq.kombu.admission import AdmittedMessage
from ciphermq.kombu.arguments import warn_ignored
from ciphermq.kombu.connection import check_one_url, read_settings
from ciphermq.kombu.consumer import Answer, HeldMessage, QueueConsumer
from ciphermq.kombu.link import BrokerLink
from ciphermq.kombu.payload import decode_body, encode_origin
from ciphermq.kombu.prefetch import ChannelPrefetch
from ciphermq.kombu.publishing import publish
from ciphermq.kombu.topology import KombuTopology, QueueCounts
from ciphermq.transport import address

_DELIVERIES_PER_ROUND: Final = 64
"""The most messages that one call of `on_readable` delivers before Celery's event loop may do other
work.
"""


class UnackedMessages(virtual.QoS):
    """Holds the application's unacked messages by delivery tag, and applies the prefetch limit."""

    def __init__(self, channel: Channel, prefetch_count: int = 0) -> None:
        super().__init__(channel, prefetch_count)
        # Kombu's finaliser requeues unacked messages. But it refers to the channel, so a connection
        # that the program has dropped would never be garbage-collected. Cancel the finaliser:
        # `BrokerLink` requeues the messages instead.
        self._on_collect.cancel()

    def ack(self, delivery_tag: int) -> None:
        """Ack a message."""
        self._settle(delivery_tag, Message.ack)

    def ack_until(self, delivery_tag: int) -> None:
        """Ack a message and all that were delivered before it."""
        for tag in [tag for tag in self._delivered if tag <= delivery_tag]:
            self.ack(tag)

    def reject(self, delivery_tag: int, requeue: bool = False) -> None:
        """Requeue or dead-letter a message.

        A requeue counts as a delivery attempt, unless `basic_get` fetched the message.
        """
        self._settle(delivery_tag, Message.nack if requeue else Message.reject)

    def release(self, delivery_tag: int) -> None:
        """Requeue a message without counting a delivery attempt."""
        self._settle(delivery_tag, Message.release)

    def restore_unacked(self) -> list[Any]:
        """Requeue all unacked messages."""
        for tag in list(self._delivered):
            self.release(tag)
        return []

    def _settle(self, delivery_tag: int, answer: Answer) -> None:
        settle = self._delivered.pop(delivery_tag, None)
        if settle is not None:
            settle(answer)


class Channel(virtual.Channel):
    """A Kombu channel. As in all of Kombu's virtual transports, `connection` is the transport."""

    QoS = UnackedMessages
    body_encoding = None
    """None, so that Kombu doesn't encode message bodies in base64."""
    supports_fanout = True
    connection: Transport

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._tags = count(1)
        self._prefetch = ChannelPrefetch()

    def _do[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self.connection.link.run(work)

    # --- queues and exchanges -----------------------------------------------------------------

    def exchange_declare(
        self,
        exchange: str | None = None,
        type: str = "direct",  # noqa: A002 - Kombu's name
        durable: bool = False,
        auto_delete: bool = False,
        arguments: dict[str, Any] | None = None,
        nowait: bool = False,
        passive: bool = False,
    ) -> None:
        """Declare an exchange. `durable` and `auto_delete` are ignored: it is always durable."""
        if exchange and not passive:
            _warn_of(exchange, arguments)
            self._do(self.connection.topology.declare_exchange(exchange, type or "direct"))

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        """Delete an exchange. Its queues stay."""
        self._do(self.connection.topology.delete_exchange(exchange, if_unused=if_unused))

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        """Add the options of Kombu's `Queue`, such as `message_ttl`, to its arguments."""
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(
        self, queue: str | None = None, passive: bool = False, **options: Any
    ) -> queue_declare_ok_t:
        """Create a queue, or with `passive` only check that it exists."""
        link, topology = self.connection.link, self.connection.topology
        queue = queue or f"amq.gen-{uuid()}"
        exclusive = bool(options.get("exclusive"))
        short_lived = exclusive or bool(options.get("auto_delete"))
        if short_lived and not passive and link.usable and topology.renew_results(queue):
            return queue_declare_ok_t(queue, *QueueCounts())
        counts = self._do(
            topology.counts(queue)
            if passive
            else topology.declare_queue(
                queue,
                options.get("arguments") or {},
                short_lived=short_lived,
                exclusive=exclusive,
            )
        )
        if counts is None:
            raise _not_found(queue)
        return queue_declare_ok_t(queue, *counts)

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any
    ) -> int:
        """Delete a queue; return how many messages it had."""
        topology = self.connection.topology
        return self._do(topology.delete_queue(queue, if_unused=if_unused, if_empty=if_empty))

    def queue_bind(
        self,
        queue: str,
        exchange: str | None = None,
        routing_key: str = "",
        arguments: dict[str, Any] | None = None,
        **options: Any,
    ) -> None:
        """Bind a queue to an exchange."""
        if exchange:
            _warn_of(queue, arguments)
            self._do(self.connection.topology.bind(exchange, queue, routing_key or ""))

    def queue_unbind(
        self,
        queue: str,
        exchange: str | None = None,
        routing_key: str = "",
        arguments: dict[str, Any] | None = None,
        **options: Any,
    ) -> None:
        """Remove a binding."""
        if exchange:
            self._do(self.connection.topology.unbind(exchange, queue, routing_key or ""))

    def _purge(self, queue: str) -> int:
        name = self._do(self.connection.topology.find(queue))
        return 0 if name is None else self._do(self.connection.link.client.purge(name))

    def _size(self, queue: str) -> int:
        counts = self._do(self.connection.topology.counts(queue))
        return 0 if counts is None else counts.messages

    # --- messages -----------------------------------------------------------------------------

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any
    ) -> None:
        """Publish a message; see `publishing.publish`."""
        exchange, key = exchange or "", routing_key or ""
        message["properties"]["delivery_info"] = {"exchange": exchange, "routing_key": key}
        publish(self.connection.link, message, exchange, key)

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        """Allow `prefetch_count` unacked messages from all queues together. 0 means no limit."""
        self.qos.prefetch_count = prefetch_count
        self.connection.link.call(self._prefetch.set_limit, prefetch_count)
        self.connection.link.wakeup.set()  # the new limit may let a waiting message through

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[virtual.Message], object],
        consumer_tag: str,
        **options: Any,
    ) -> None:
        """Deliver the messages of a queue to `callback`."""
        _warn_of(queue, options.get("arguments"))
        link = self.connection.link
        source = link.run(link.consume(queue, self._prefetch, no_ack=no_ack))
        if source is None:
            raise _not_found(queue)
        result_queue = results.register(queue, partial(link.cancel, source))
        self._consumers.add(consumer_tag)
        self.connection.consumers.append(
            ChannelConsumer(self, queue, consumer_tag, source, callback, no_ack, result_queue)
        )

    def basic_cancel(self, consumer_tag: str) -> None:
        """Cancel a consumer. Its unacked messages can still be settled."""
        # With a gevent or eventlet pool, Celery cancels consumers after it has closed the channel.
        # The tag is unknown by then.
        if consumer_tag not in self._consumers:
            return
        self._consumers.remove(consumer_tag)
        for consumer in list(self.connection.consumers):
            if consumer.channel is self and consumer.tag == consumer_tag:
                self.connection.consumers.remove(consumer)
                self.connection.link.cancel(consumer.source)

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> virtual.Message | None:
        """Return the oldest message of a queue, or None if the queue is empty."""
        link = self.connection.link
        accepted = self._do(link.fetch(queue))
        if accepted is None:
            return None
        settle = partial(link.call, link.settle_fetched, accepted.message)
        return self.opened(accepted, settle, "", no_ack=no_ack)

    def opened(
        self,
        accepted: AdmittedMessage,
        settle: Callable[[Answer], None],
        consumer_tag: str,
        *,
        no_ack: bool,
    ) -> virtual.Message:
        """Convert an accepted message to a Kombu message, and track it until it is settled."""
        message = accepted.message
        raw = {**accepted.head, "body": decode_body(message)}
        tag = next(self._tags)
        properties = raw["properties"]
        properties["delivery_tag"] = tag
        properties["delivery_info"] = {
            **(properties.get("delivery_info") or {}),
            "consumer_tag": consumer_tag,
            "redelivered": message.redelivered,
        }
        # The `ORIGIN` property tells a `TransactionalTask` the message's verified sender and id.
        # Discard any value that the sender has put there, because a forged value could mark another
        # sender's task as done in the Inbox.
        properties.pop(celery_hooks.ORIGIN, None)
        if celery_hooks.has_transactional_tasks():
            properties[celery_hooks.ORIGIN] = encode_origin(message)
        if no_ack:
            settle(Message.ack)
        else:
            self.qos.append(settle, tag)
        return self.Message(raw, channel=self)

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        """Ack a message. With `multiple`, also ack all messages that were delivered before it."""
        if multiple:
            self.qos.ack_until(delivery_tag)
        else:
            self.qos.ack(delivery_tag)

    def drain_events(
        self, timeout: float | None = None, callback: Callable[..., object] | None = None
    ) -> None:
        """Deliver the next message, as `Transport.drain_events` does."""
        self.connection.drain_events(self.connection, timeout=timeout)


def _warn_of(name: str, arguments: dict[str, Any] | None) -> None:
    for argument in arguments or ():
        warn_ignored(name, argument)


def _not_found(queue: str) -> ChannelError:
    return ChannelError(f"NOT_FOUND - no queue {queue!r}", (50, 10), "Channel.queue_declare", "404")


class ChannelConsumer(NamedTuple):
    """A channel's consumer with its callback."""

    channel: Channel
    queue: str
    tag: str
    source: QueueConsumer
    callback: Callable[[virtual.Message], object]
    no_ack: bool
    result_queue: results.ResultQueue | None

    def deliver_next(self) -> bool:
        """Deliver one waiting message if the prefetch limit allows, and return True if it did.

        If the consumer has failed, its error is raised.
        """
        if self.source.failure is not None:
            raise self.source.failure
        transport = self.channel.connection
        if self.source.cancelled:
            # A cancelled consumer that is still in the transport's list was not cancelled by the
            # application. Another thread cancelled it when it took over the result queue (see
            # `results.claim`). Our caller is still waiting for results, so start a new consumer.
            if self in transport.consumers:
                results.end_if_in_background()
                transport.consumers.remove(self)
                self.channel.basic_consume(self.queue, self.no_ack, self.callback, self.tag)
            return False
        if not self.channel.qos.can_consume():
            return False
        try:
            accepted = self.source.ready.popleft()
        except IndexError:
            return False
        # Move this consumer to the end of the list, so that the queues take turns.
        transport.consumers.remove(self)
        transport.consumers.append(self)
        settle = partial(transport.link.call, self.source.settle, accepted.message)
        message = self.channel.opened(accepted, settle, self.tag, no_ack=self.no_ack)
        message.held = HeldMessage(self.source, accepted.message)
        self.callback(message)
        return True


class Transport(virtual.Transport):
    """The transport for URLs that begin with ``cmq://``."""

    Channel = Channel
    can_parse_url = True
    default_port = address.DEFAULT_PORT
    driver_type = "ciphermq"
    driver_name = "ciphermq"
    connection_errors = (ConnectionError, TransportError, Unavailable, NotFound, Superseded)
    channel_errors = (ChannelError,)
    recoverable_connection_errors = (
        *(ConnectionError, ConnectFailed, TlsFailed, ConnectionLost, Unavailable, NotFound),
        RecoverableConnectionError,
    )
    """The errors after which Kombu publishes again. `WaitTimeout` is not among them, because the
    broker may have stored the message."""
    recoverable_channel_errors = ()
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"}), heartbeats=False
    )

    link: BrokerLink
    topology: KombuTopology

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.consumers: list[ChannelConsumer] = []
        worker_hooks.install(self.driver_type)

    def __bool__(self) -> bool:
        """Return whether Kombu still uses this transport.

        Kombu drops a transport after an error, but its channels still refer to it. By this test,
        Kombu notices such a channel and takes a new one.
        """
        return self.client is not None

    def driver_version(self) -> str:
        """Return the version of CipherMQ."""
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the URL unchanged, because it has no password to mask."""
        return uri

    # --- the connection -----------------------------------------------------------------------

    def establish_connection(self) -> Transport:
        """Connect to the broker.

        Kombu calls this on first use, so a worker process connects after it has been forked.
        """
        # Don't refuse earlier: an application that imports the transport must still start.
        refuse_on_windows("Celery's transport cmq://")
        kombu = self.client
        check_one_url(kombu.alt)
        settings = read_settings(kombu.hostname or "cmq://", kombu.transport_options)
        self.link = BrokerLink(settings, kombu.connect_timeout)
        self.topology = self.link.topology
        Finaliser(self, self.link.close_soon)
        super().establish_connection()
        return self

    def close_connection(self, connection: Transport) -> None:
        """Wait for pending sends, requeue unsettled messages, and close the connection."""
        try:
            super().close_connection(connection)
        finally:
            self.link.close()

    def _collect(self, connection: Transport | None) -> None:
        """Drop the connection without waiting.

        Kombu calls this after an error, and in a forked child. A child leaves the connection open
        for its parent.
        """
        self.channels.clear()
        self._avail_channels.clear()
        self.consumers.clear()
        if connection is not None:
            self.link.close_soon()

    def verify_connection(self, connection: Transport) -> bool:
        """Return whether the connection is usable. A reconnecting client counts as usable."""
        return self.link.usable

    # --- events -------------------------------------------------------------------------------

    def _deliver_next(self) -> bool:
        return any(consumer.deliver_next() for consumer in list(self.consumers))

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Deliver the next message. Raises `TimeoutError` if none comes in time."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_next():
            left = None if deadline is None else max(0.0, deadline - time.monotonic())
            if not self.link.wakeup.wait(left):
                raise TimeoutError("no message came in time")

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Have Celery's event loop deliver messages as they come."""
        loop.add_reader(self.link.wakeup.fileno(), self.on_readable, connection, loop)

    def unregister_from_event_loop(self, connection: Transport, loop: Any) -> None:
        """Remove the connection from Celery's event loop."""
        loop.remove_reader(self.link.wakeup.fileno())

    def on_readable(self, connection: Transport, loop: Any) -> None:
        """Deliver some of the waiting messages, and the rest in the loop's next rounds."""
        self.link.wakeup.wait(0)
        for _ in range(_DELIVERIES_PER_ROUND):
            if not self._deliver_next():
                return
            # The `solo` pool runs a task during its delivery, and leaves the ack to the loop's next
            # round. If more tasks ran first, a crash would make the finished ones run again.
            if getattr(loop, "_ready", None):
                break
        self.link.wakeup.set()
