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
from ciphermq.cluster.engine.connections import FAILURES, ClusterConnection
from ciphermq.cluster.engine.node_connection import NodeConnection
from ciphermq.cluster.engine.order import SendingOrder
from ciphermq.errors import NotFound, QueueFull, ResourceLimit, Unavailable, Unroutable
from ciphermq.server.engine.interface import Sealed

_TOO_LARGE: Final = re.compile(
    r"PRECONDITION_FAILED - message size \d+ is larger than (?:configured )?max size (\d+)"
)
_PAUSE: Final = 0.02
_SILENCE: Final = 2.0
"""Seconds without a confirm after which another node is tried. An election takes less."""
_CALM: Final = 60.0
"""Seconds after such a change until the next one may come as soon again."""
_LOOK: Final = 0.25
_ELECTION: Final = 3.0
"""Seconds for which RabbitMQ may refuse messages because a queue has no leader."""
_ELECTION_PAUSE: Final = 0.1
_ALARM_PAUSE: Final = 0.1
_MOST_ACCEPTED: Final = 10_000
_MOST_FAILURES: Final = 3
"""How often a message may be on a channel that RabbitMQ closes for a fault of some message."""
_NO_EXCHANGE: Final = "NOT_FOUND - no exchange '{}'"

_log = get_logger("engine")


class _Silence:
    """Messages that go the same way, and since when none of them was answered."""

    __slots__ = ("messages", "since")

    def __init__(self, since: float) -> None:
        self.messages = 0
        self.since = since


class ConfirmedPublisher:
    """Sends messages over one channel; each is done when RabbitMQ has confirmed it.

    A node that is cut off from most others takes messages, and never confirms them. So the
    publisher changes to another node when one confirms nothing for a while.
    """

    def __init__(self, connection: ClusterConnection, timeout: float) -> None:
        """`timeout`: seconds within which a message must be confirmed."""
        self._connection = connection
        self._timeout = timeout
        self._channel: Channel | None = None
        self._opening = asyncio.Lock()
        self._orders: dict[str, SendingOrder] = {}
        self._accepted: set[tuple[str, str]] = set()
        """Exchanges and keys by which the channel's messages have reached their queues."""
        self._waiting: dict[tuple[str, str], _Silence] = {}
        """The exchanges and keys by which messages are not confirmed yet."""
        self._moved = 0.0
        """When the publisher last changed to another node because of its silence."""
        self._patience = _SILENCE
        self._watch: asyncio.TimerHandle | None = None
        self._largest: int | None = None
        """The largest message that RabbitMQ takes, once it has refused one."""
        self._relief: list[tuple[int, Callable[[], None]]] = []
        self.pending_bytes = 0
        """Bytes of clients that are not confirmed yet."""

    async def publish(
        self,
        sealed: Sealed,
        properties: Basic.Properties,
        *,
        exchange: str,
        key: str,
        sender: str = "",
        limited: bool | None = None,
        check: Callable[[], None] | None = None,
        admit: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Publish a message; return when it is durable in all queues that it is routed to.

        Tasks that are created one after the other publish in this order. With a `sender`, its
        messages keep their order also when a connection is lost and they are published again.
        `limited`: whether any of its queues can be full; None: not known. `check` is called before
        each attempt, and raises why there must be none; so is `admit`, for a message that is
        `limited`, which no later one overtakes meanwhile.

        Raises `Unroutable`, `NotFound` for an exchange that is gone, `QueueFull`, `ResourceLimit`
        for a message that is too large, and `Unavailable`. After the last, the message may be
        stored or not.
        """
        order = self._orders.setdefault(sender, SendingOrder()) if sender else SendingOrder()
        number, confirmed_on = order.add(alone=bool(limited)), None
        loop, way = asyncio.get_running_loop(), (exchange, key)
        silence = self._waiting.setdefault(way, _Silence(loop.time()))
        silence.messages += 1
        self._watch_node()
        try:
            async with asyncio.timeout(self._timeout):
                confirmed_on = await self._publish(
                    order,
                    number,
                    sealed,
                    properties,
                    way,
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

    async def _publish(
        self,
        order: SendingOrder,
        number: int,
        body: Sealed,
        properties: Basic.Properties,
        way: tuple[str, str],
        *,
        limited: bool | None,
        check: Callable[[], None] | None,
        admit: Callable[[], Awaitable[None]] | None,
    ) -> Channel:
        """Publish until RabbitMQ confirms; return the channel on which it has."""
        (exchange, key), failures, leaderless_until = way, 0, 0.0
        while True:
            self._check_size(body)
            if self._connection.blocked():
                # What is written now waits in a buffer, and is stored even after its time-out.
                await asyncio.sleep(_ALARM_PAUSE)
                continue
            channel = await self._open()
            if not await order.turn(number, channel):
                continue
            if check is not None:
                check()
            if admit is not None:
                await admit()
            try:
                connection = cast("NodeConnection", channel.connection)
                await connection.publish(channel, body, properties, exchange, key)
            except PublishError as error:
                raise Unroutable(
                    f"RabbitMQ has no queue for exchange {exchange!r} and routing key {key!r}"
                ) from error
            except DeliveryError as error:
                # It refuses the first message of a channel to a queue also when that has no leader.
                now = asyncio.get_running_loop().time()
                leaderless_until = leaderless_until or now + _ELECTION
                if limited is not False and (way in self._accepted or now > leaderless_until):
                    raise QueueFull(
                        f"RabbitMQ refused the batch: a queue for {key!r} is full"
                    ) from error
                order.refused(number, channel)
                await asyncio.sleep(_ELECTION_PAUSE)
            except FAILURES as error:
                # The channel is closed, with all that waits on it. One of them may be the reason;
                # the others are published again.
                self._blame(str(error), exchange)
                failures += str(error).startswith("PRECONDITION_FAILED")
                if failures >= _MOST_FAILURES:
                    raise Unavailable(f"RabbitMQ refuses to publish: {error}") from error
                await asyncio.sleep(_PAUSE)
            else:
                self._confirmed(channel, exchange, key)
                return channel

    def _confirmed(self, channel: Channel, exchange: str, key: str) -> None:
        if channel is self._channel:
            if len(self._accepted) >= _MOST_ACCEPTED:
                self._accepted.clear()
            self._accepted.add((exchange, key))

    async def _open(self) -> Channel:
        channel = self._channel
        if channel is not None and not channel.is_closed:
            return channel
        async with self._opening:
            if self._channel is None or self._channel.is_closed:
                self._channel = await self._connection.channel(confirms=True)
                self._accepted.clear()
            return self._channel

    # --- silent nodes -------------------------------------------------------------------------

    def _watch_node(self) -> None:
        if self._watch is None and self._waiting:
            self._watch = asyncio.get_running_loop().call_later(_LOOK, self._look)

    def _look(self) -> None:
        """Leave a node that confirms nothing of what goes some way."""
        self._watch = None
        now = asyncio.get_running_loop().time()
        if now - self._moved > _CALM:
            self._patience = _SILENCE
        if self._connection.blocked():  # no node takes any batch then
            self._moved = now
        since = min((silence.since for silence in self._waiting.values()), default=now)
        if now - max(since, self._moved) > self._patience:
            _log.warning("RabbitMQ does not confirm a batch: trying another node")
            # Perhaps it is not the node's fault: the next one gets more time.
            self._moved, self._patience = now, 2 * self._patience
            self._connection.leave()
        self._watch_node()

    def _blame(self, reason: str, exchange: str) -> None:
        """Raise the error if this message is why RabbitMQ closed the channel."""
        # Only the beginning is RabbitMQ's own: the rest has names that clients have chosen.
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
            self._relief.append((self.pending_bytes // 2, callback))
        else:
            asyncio.get_running_loop().call_soon(callback)

    def relieve(self, size: int) -> None:
        """Note that so many bytes are not pending any more."""
        self.pending_bytes -= size
        pending = self.pending_bytes
        ready = [callback for bound, callback in self._relief if pending <= bound]
        self._relief = [each for each in self._relief if pending > each[0]]
        for callback in ready:
            callback()
