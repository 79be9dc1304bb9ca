"""Publishes to RabbitMQ, in order, and waits for its confirms."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Final, cast

from aiormq import Channel
from aiormq.exceptions import DeliveryError, PublishError
from pamqp.commands import Basic

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine.nodes.connections import FAILURES, ClusterConnection
from ciphermq.cluster.engine.nodes.node_connection import NodeConnection
from ciphermq.cluster.engine.publishing.order import SendingOrder
from ciphermq.cluster.engine.publishing.uncertainty import Uncertainty
from ciphermq.errors import NotFound, QueueFull, ResourceLimit, Unavailable, Unroutable
from ciphermq.server.engine.interface import Sealed

_TOO_LARGE: Final = re.compile(
    r"PRECONDITION_FAILED - message size \d+ is larger than (?:configured )?max size (\d+)"
)
_RETRY_DELAY: Final = 0.02
_FAILOVER_TIMEOUT: Final = 2.0
"""Seconds without a confirm from RabbitMQ after which the publisher tries another node. Electing a
queue's leader takes less time.
"""
_FAILOVER_RESET: Final = 60.0
"""Each failover to another node doubles the time that the publisher waits for a confirm. This many
seconds after the last failover, that time is reset to `_FAILOVER_TIMEOUT`.
"""
_POLL_INTERVAL: Final = 0.25
_ELECTION_TIMEOUT: Final = 3.0
"""Seconds for which we retry a refused message, in case its queue is only electing a leader."""
_ELECTION_RETRY_DELAY: Final = 0.1
_ALARM_RETRY_DELAY: Final = 0.1
_MAX_CONFIRMED_ROUTES: Final = 10_000
_MAX_FAILURES: Final = 3
"""How many times a message is published before we give up, if RabbitMQ closes the channel with
PRECONDITION_FAILED each time. One failure proves nothing, because all senders share the channel,
and another message may have been the cause.
"""
_NO_EXCHANGE: Final = "NOT_FOUND - no exchange '{}'"

_log = get_logger("engine")


class _Unconfirmed:
    """How many messages with one exchange and routing key are unconfirmed, and since when.

    `since` is reset whenever RabbitMQ answers one of these messages.
    """

    __slots__ = ("messages", "since")

    def __init__(self, since: float) -> None:
        self.messages = 0
        self.since = since


class ConfirmedPublisher:
    """Publishes messages over one channel, and waits for RabbitMQ's confirm of each.

    A node that is cut off from the majority accepts messages, but never confirms them. So the
    publisher fails over to another node if its node confirms nothing for a while.
    """

    def __init__(self, connection: ClusterConnection, timeout: float) -> None:
        """Publish over `connection`. Each message must be confirmed within `timeout` seconds."""
        self._connection = connection
        self._timeout = timeout
        self._channel: Channel | None = None
        self._opening = asyncio.Lock()
        self._orders: dict[str, SendingOrder] = {}
        self._confirmed_routes: set[tuple[str, str]] = set()
        """The routes (exchange and key) on which the current channel has had a confirm."""
        self._waiting: dict[tuple[str, str], _Unconfirmed] = {}
        """The routes (exchange and key) that have unconfirmed messages."""
        self._failed_over_at = 0.0
        self._failover_timeout = _FAILOVER_TIMEOUT
        self._watch: asyncio.TimerHandle | None = None
        self._largest: int | None = None
        """RabbitMQ's maximum message size, or None until it has refused a message as too large."""
        self._low_water_marks: list[tuple[int, Callable[[], None]]] = []
        self.pending_bytes = 0
        """The bytes of clients' batches that are not confirmed yet."""

    async def publish(
        self,
        sealed: Sealed,
        properties: Basic.Properties,
        *,
        exchange: str,
        key: str,
        sender: str = "",
        queues: int = 1,
        limited: bool | None = None,
        check: Callable[[], None] | None = None,
        admit: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Publish a message; return when it is durable in all queues that it is routed to.

        Calls publish in the order in which their tasks were created. Messages with the same
        `sender` keep their order even if a lost connection makes them be published again.

        `queues` is the number of queues that the message is routed to. `limited` says whether any
        of them can be full, or is None if that is unknown. `check` and `admit` are called before
        each attempt, and can raise an error to prevent it. Pass `admit` only if `limited` is True.
        Otherwise a later message could overtake this one while `admit` is awaited.

        Raises `Unroutable`, `QueueFull`, `Unavailable`, `NotFound` if the exchange is gone, or
        `ResourceLimit` if the message is too large. The error's `maybe_stored` says whether the
        message may have been stored anyway.
        """
        order = self._orders.setdefault(sender, SendingOrder()) if sender else SendingOrder()
        number, confirmed_on = order.add(alone=bool(limited)), None
        loop, way = asyncio.get_running_loop(), (exchange, key)
        silence = self._waiting.setdefault(way, _Unconfirmed(loop.time()))
        silence.messages += 1
        self._watch_node()
        outcome = Uncertainty(maybe_stored=False)
        try:
            with outcome:
                try:
                    async with asyncio.timeout(self._timeout):
                        confirmed_on = await self._publish(
                            order,
                            number,
                            sealed,
                            properties,
                            way,
                            outcome,
                            queues=queues,
                            limited=limited,
                            check=check,
                            admit=admit,
                        )
                except TimeoutError:
                    raise Unavailable(self._why_unconfirmed()) from None
        finally:
            silence.messages -= 1
            if not silence.messages:
                del self._waiting[way]
            else:
                silence.since = loop.time()
            order.remove(number, confirmed_on=confirmed_on)
            if sender and not order:
                del self._orders[sender]

    async def offer(
        self, body: bytes, properties: Basic.Properties, *, exchange: str, key: str
    ) -> bool:
        """Publish a message to servers' exclusive queues; return False if a queue has refused it.

        With Khepri, a lost node's exclusive queues remain. RabbitMQ refuses each message to such a
        queue, possibly after many seconds, although all other queues have got the message. So a
        refusal is not retried, and a slow answer causes no failover.

        Raises `Unroutable` if there is no queue, and otherwise the errors of `publish`.
        """
        try:
            async with asyncio.timeout(self._timeout):
                while True:
                    if self._connection.blocked():
                        await asyncio.sleep(_ALARM_RETRY_DELAY)
                        continue
                    self._check_size(body)
                    channel = await self._open()
                    connection = cast("NodeConnection", channel.connection)
                    try:
                        await connection.publish(channel, body, properties, exchange, key)
                    except PublishError as error:
                        raise _unroutable(exchange, key) from error
                    except DeliveryError:
                        return False
                    except FAILURES as error:
                        self._raise_if_cause(str(error), exchange)
                        await asyncio.sleep(_ELECTION_RETRY_DELAY)
                    else:
                        return True
        except TimeoutError:
            raise Unavailable(self._why_unconfirmed()) from None

    async def _publish(
        self,
        order: SendingOrder,
        number: int,
        body: Sealed,
        properties: Basic.Properties,
        way: tuple[str, str],
        outcome: Uncertainty,
        *,
        queues: int,
        limited: bool | None,
        check: Callable[[], None] | None,
        admit: Callable[[], Awaitable[None]] | None,
    ) -> Channel:
        """Publish until RabbitMQ confirms the message, and return the channel that confirmed it."""
        (exchange, key), failures, leaderless_until = way, 0, 0.0
        while True:
            self._check_size(body)
            if self._connection.blocked():
                # Don't write while RabbitMQ has a memory or disk alarm. The message would wait in a
                # buffer, and could be stored even after we had reported a timeout.
                await asyncio.sleep(_ALARM_RETRY_DELAY)
                continue
            channel = await self._open()
            if not await order.wait_until_next(number, channel):
                continue
            if check is not None:
                check()
            if admit is not None:
                await admit()
            earlier, outcome.maybe_stored = outcome.maybe_stored, True
            try:
                connection = cast("NodeConnection", channel.connection)
                await connection.publish(channel, body, properties, exchange, key)
            except PublishError as error:
                outcome.maybe_stored = earlier
                raise _unroutable(exchange, key) from error
            except DeliveryError as error:
                # RabbitMQ has refused the message. If it was routed to several queues, some of them
                # may have stored it all the same.
                outcome.maybe_stored = earlier or queues > 1
                # RabbitMQ gives no reason for a refusal: the queue may be full, or may have no
                # leader yet. We assume that it is full if RabbitMQ has confirmed an earlier message
                # with this exchange and routing key on this channel, or if the refusals last longer
                # than a leader election. Otherwise we retry. We also retry if none of the queues
                # has a limit.
                now = asyncio.get_running_loop().time()
                leaderless_until = leaderless_until or now + _ELECTION_TIMEOUT
                if limited is not False and (
                    way in self._confirmed_routes or now > leaderless_until
                ):
                    raise QueueFull(
                        f"RabbitMQ refused the batch: a queue for {key!r} is full"
                    ) from error
                order.refused(number, channel)
                await asyncio.sleep(_ELECTION_RETRY_DELAY)
            except FAILURES as error:
                # The channel was closed or its connection was lost, so all of the channel's
                # unconfirmed messages fail. If our message caused that, raise an error. Otherwise
                # publish it again.
                outcome.maybe_stored = earlier
                self._raise_if_cause(str(error), exchange)
                self._check_size(body)
                outcome.maybe_stored = True
                failures += str(error).startswith("PRECONDITION_FAILED")
                if failures >= _MAX_FAILURES:
                    raise Unavailable(f"RabbitMQ refuses to publish: {error}") from error
                await asyncio.sleep(_RETRY_DELAY)
            else:
                self._confirmed(channel, exchange, key)
                return channel

    def _confirmed(self, channel: Channel, exchange: str, key: str) -> None:
        if channel is self._channel:
            if len(self._confirmed_routes) >= _MAX_CONFIRMED_ROUTES:
                self._confirmed_routes.clear()
            self._confirmed_routes.add((exchange, key))

    async def _open(self) -> Channel:
        channel = self._channel
        if channel is not None and not channel.is_closed:
            return channel
        async with self._opening:
            if self._channel is None or self._channel.is_closed:
                self._channel = await self._connection.channel(confirms=True)
                self._confirmed_routes.clear()
            return self._channel

    # --- failing over from a node that doesn't confirm ----------------------------------------

    def _watch_node(self) -> None:
        if self._watch is None and self._waiting:
            self._watch = asyncio.get_running_loop().call_later(_POLL_INTERVAL, self._check_node)

    def _check_node(self) -> None:
        """Fail over to another node if RabbitMQ has left messages unconfirmed for too long.

        The time is measured separately for each pair of exchange and routing key.
        """
        self._watch = None
        now = asyncio.get_running_loop().time()
        if now - self._failed_over_at > _FAILOVER_RESET:
            self._failover_timeout = _FAILOVER_TIMEOUT
        if self._connection.blocked():  # during an alarm, no other node would confirm either
            self._failed_over_at = now
        since = min((silence.since for silence in self._waiting.values()), default=now)
        if now - max(since, self._failed_over_at) > self._failover_timeout:
            _log.warning("RabbitMQ does not confirm a batch: trying another node")
            # The cluster as a whole may be slow, rather than this node. So give the next node twice
            # as long.
            self._failed_over_at, self._failover_timeout = now, 2 * self._failover_timeout
            self._connection.leave()
        self._watch_node()

    def _raise_if_cause(self, reason: str, exchange: str) -> None:
        """Raise an error if the `reason` why RabbitMQ closed the channel applies to our message.

        If the reason is that some message was too large, only record RabbitMQ's limit.
        `_check_size` then compares our message with that limit.
        """
        # Match only the beginning of RabbitMQ's text. The rest contains names that clients have
        # chosen, which could imitate any words.
        if found := _TOO_LARGE.match(reason):
            self._largest = int(found[1])
        elif exchange and reason.startswith(_NO_EXCHANGE.format(exchange)):
            raise NotFound(f"there is no exchange {exchange!r} in RabbitMQ; declare it again")
        elif reason.startswith("ACCESS_REFUSED"):
            raise Unavailable(f"RabbitMQ does not let this server publish: {reason}")

    def _check_size(self, body: Sealed) -> None:
        if self._largest is not None and len(body) > self._largest:
            raise ResourceLimit(
                f"a batch of {len(body)} bytes; RabbitMQ takes {self._largest} at most "
                "(max_message_size in its rabbitmq.conf)"
            )

    def _why_unconfirmed(self) -> str:
        seconds = f"within {self._timeout:g} s"
        if self._connection.blocked():
            return (
                f"RabbitMQ accepts no messages {seconds}: a node has an alarm, since its memory or "
                "disk is nearly full"
            )
        return (
            f"RabbitMQ has not confirmed the batch {seconds}: most of the queue's nodes may be "
            "down, or a policy limits its length"
        )

    # --- backpressure -------------------------------------------------------------------------

    def on_low_water(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, soon after `pending_bytes` has halved."""
        if self.pending_bytes:
            self._low_water_marks.append((self.pending_bytes // 2, callback))
        else:
            asyncio.get_running_loop().call_soon(callback)

    def release(self, size: int) -> None:
        """Subtract `size` from `pending_bytes`, and call the `on_low_water` callbacks now due."""
        self.pending_bytes -= size
        pending = self.pending_bytes
        ready = [callback for bound, callback in self._low_water_marks if pending <= bound]
        self._low_water_marks = [each for each in self._low_water_marks if pending > each[0]]
        for callback in ready:
            callback()


def _unroutable(exchange: str, key: str) -> Unroutable:
    return Unroutable(f"RabbitMQ has no queue for exchange {exchange!r} and routing key {key!r}")
