"""Delivers messages to a 1.x client, pushed or fetched, and removes them after its ack.

The client identifies a message by its id alone, so this module maps ids to the deliveries that the
client holds. The client acks each message once, and never one that it has seen before. So its
deliveries have no timeout, and a redelivery costs no credit: otherwise unacked redeliveries would
in time use up all its credit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from ciphermq import limits
from ciphermq.errors import AccessRefused, BatchError, ResourceLimit, Unavailable, refusal
from ciphermq.server.access.policy import Action
from ciphermq.server.client_session import ListedConsumer
from ciphermq.server.confirms import ignore_outcome, when_done
from ciphermq.server.context import ServerContext
from ciphermq.server.engine.interface import Delivery
from ciphermq.telemetry import get_logger
from ciphermq.telemetry.message_log import MessageDelivered
from ciphermq.v1 import message as v1
from ciphermq.v1.connection import V1Connection
from ciphermq.v1.protocol.messages import FixedReply, MessageReply

_log = get_logger("server")


class V1Delivery(NamedTuple):
    """A delivery that the client has not acked."""

    tag: int
    consumer: int
    """0 if it was fetched."""
    costs: bool
    """Whether it used some of its consumer's credit."""
    what: tuple[str, str, int]
    """Identifies it among messages with the same id: queue, sender, time of publishing."""
    number: int
    """Counts the pushes on this connection."""


class V1ConsumerHandler:
    """One connection's deliveries; the engine's `Sink` and `owner` for all of them."""

    def __init__(
        self,
        context: ServerContext,
        connection: V1Connection,
        client: str,
        on_failure: Callable[..., None],
    ) -> None:
        """`on_failure` is called when the engine ended something that the client relies on."""
        self._context = context
        self._connection = connection
        self._client = client
        self._on_failure = on_failure
        self._held: dict[str, list[V1Delivery]] = {}
        self._count = 0
        self._pushed = 0
        self._passed_over = V1SkippedMessages(self._give_next)
        self._full = False
        self._ended = False
        self.consumers: dict[int, ListedConsumer] = {}
        self.stopping = False
        """Set when the server stops: no more messages are taken from the queues."""

    @property
    def held(self) -> int:
        return self._count

    # --- for the engine ---------------------------------------------------------------------

    @property
    def owner(self) -> object:
        return self

    @property
    def writable(self) -> bool:
        """Whether the client reads its messages. Credit limits its unacked messages, except
        redeliveries, which cost none and have a limit here."""
        if self._count >= limits.MAX_HELD_BATCHES and not self._full:
            self._full = True
            _log.warning(
                "a 1.x client acks nothing, and gets no more messages on this connection",
                client=self._client,
                held=self._count,
            )
        return self._connection.writable and not (self._full or self.stopping or self._ended)

    def deliver(self, delivery: Delivery) -> None:
        if self._ended:
            return
        message = self._message(delivery)
        if message is not None:
            self._connection.send(message)

    def cancelled(self, consumer: int, reason: str, code: str) -> None:
        """The engine ended a consumer. 1.x has no reply for that, so the connection ends, and the
        client starts again."""
        if self.consumers.pop(consumer, None) is not None:
            self._on_failure(refusal(code, reason))

    def resume(self) -> None:
        """The connection is writable again."""
        if not (self.stopping or self._ended):
            self._context.engine.resume(self)

    def end(self) -> None:
        """Stop deliveries, and return the client's messages to the queues."""
        self._ended = True
        self.consumers.clear()
        self._held.clear()
        self._passed_over.end()
        self._count = 0
        self._context.engine.release(self)

    def _message(self, delivery: Delivery) -> MessageReply | None:
        """The message to send, which the client then holds; None if it is invalid."""
        try:
            message_id, text = v1.stored_id(delivery.sealed)
        except BatchError as error:
            # It was checked when it arrived, so another version must have accepted it.
            _log.error(
                "a stored message is not valid", batch_id=delivery.batch_id, reason=str(error)
            )
            outcome = self._context.engine.nack(
                self, delivery.tag, None, requeue=False, reason=error.code, detail=str(error)
            )
            when_done(outcome, ignore_outcome)
            return None
        self._context.counters.add("deliveries")
        self._keep(message_id, delivery)
        self._context.message_log.note(MessageDelivered, message_id, self._client, delivery.queue)
        return MessageReply(message_id, text)

    def _keep(self, message_id: str, delivery: Delivery) -> None:
        """Record a delivery. A message that is delivered again at its sender's request replaces its
        earlier delivery: otherwise each request would add one, without limit."""
        costs = bool(delivery.consumer) and not delivery.redelivered
        what = (delivery.queue, delivery.sender, delivery.published_ms)
        self._pushed += 1
        kept = V1Delivery(delivery.tag, delivery.consumer, costs, what, self._pushed)
        mine = self._held.setdefault(message_id, [])
        for at, each in enumerate(mine):
            if each.what == what:
                mine[at] = kept if costs else each._replace(tag=kept.tag, number=kept.number)
                return
        mine.append(kept)
        self._count += 1

    # --- commands ---------------------------------------------------------------------------

    async def consume(self, queue: str) -> None:
        """Push the queue's messages, oldest first. Does nothing if they are pushed already."""
        context = self._context
        context.access.require(self._client, Action.CONSUME, context.queue(queue))
        if any(consumer.queue == queue for consumer in self.consumers.values()):
            return
        if len(self.consumers) >= limits.MAX_CONSUMERS_PER_CONNECTION:
            raise ResourceLimit(
                f"this connection has {limits.MAX_CONSUMERS_PER_CONNECTION} consumers already"
            )
        number = await context.engine.consume(
            queue, client=self._client, name="", credit=limits.V1_WINDOW, sink=self, v1=True
        )
        self.consumers[number] = ListedConsumer(queue, "")
        await self.end_forbidden()  # the rules may have changed meanwhile

    async def end_forbidden(self) -> None:
        """End the connection if the client may not consume one of its queues any more."""
        context = self._context
        queues = {consumer.queue for consumer in self.consumers.values()}
        queues.update(each.what[0] for held in self._held.values() for each in held)
        for resource in map(context.queue, queues):
            if not context.access.decide(self._client, Action.CONSUME, resource):
                self._on_failure(
                    AccessRefused(f"{self._client!r} may not consume {resource} any more")
                )
                return

    async def fetch(self, queue: str) -> MessageReply | FixedReply:
        """The oldest message of a queue, which stays there until the ack."""
        context = self._context
        context.access.require(self._client, Action.CONSUME, context.queue(queue))
        if self.stopping:
            raise Unavailable("the broker is stopping")
        if self._count >= limits.MAX_HELD_BATCHES:
            raise ResourceLimit(
                f"this connection has {limits.MAX_HELD_BATCHES} messages without an ack"
            )
        while deliveries := await context.engine.fetch(
            queue, client=self._client, owner=self, messages=1, v1=True
        ):
            for delivery in deliveries:
                message = self._message(delivery)
                if message is not None:
                    return message
        return FixedReply.NO_MESSAGES

    def ack(self, message_id: str) -> asyncio.Future[None] | None:
        """Acknowledge all messages with this id that this connection holds. Returns a future for
        their removal; None if there are none. Other connections' messages with the same id are not
        affected."""
        engine, last = self._context.engine, None
        found = self._held.pop(message_id, ())
        self._count -= len(found)
        self._passed_over.acked(max((kept.number for kept in found), default=None))
        for kept in found:
            if last is not None:
                when_done(last, ignore_outcome)
            self._context.counters.add("acks")
            last = asyncio.ensure_future(engine.ack(self, kept.tag, None))
            if kept.costs:
                engine.add_credit(kept.consumer, 1)
        if self._full and self._count < limits.MAX_HELD_BATCHES:
            self._full = False
            self.resume()
        return last

    def confirmed(self) -> None:
        """The client has received the confirmation of an ack."""
        self._passed_over.confirmed(self._pushed)

    def _give_next(self, above: int, most: int) -> int | None:
        """See `V1SkippedMessages`."""
        pushed = (kept for mine in self._held.values() for kept in mine if kept.consumer)
        kept = min(
            (each for each in pushed if above < each.number <= most),
            key=lambda each: each.number,
            default=None,
        )
        if kept is None or self._ended:
            return None
        # It returns to the head of its queue, and from there to this client.
        outcome = self._context.engine.nack(
            self, kept.tag, None, requeue=True, reason="passed over", tried=False
        )
        when_done(outcome, ignore_outcome)
        return kept.number


# Receivers of 1.4.0 ack a message and then read until they find the confirmation, discarding all
# messages pushed in between. Such a receiver would take one message of a backlog and then wait for
# ever. Nothing in the protocol distinguishes it from later receivers, which ack as they read; only
# its behaviour does: it is silent after a confirmation, although more messages were pushed. Then
# the next message is delivered again, and the answer decides:
#
# - an ack at once: the receiver had discarded this message, and all that were pushed with it. They
#   are delivered again too, each as soon as the one before it is confirmed;
# - an ack later, or one for another message, or before the last one was confirmed: the receiver
#   reads all messages. Nothing more is delivered again on this connection.


SILENCE: Final = 2.0
"""Seconds without an ack after which a receiver may have discarded messages."""
PROMPT: Final = 1.0
"""Seconds within which a receiver of 1.4.0 acks a discarded message: it needs milliseconds."""


class V1SkippedMessages:
    """Finds the messages that a receiver of 1.4.0 has discarded on one connection. Messages are
    numbered by their push."""

    def __init__(self, next_after: Callable[[int, int], int | None]) -> None:
        """`next_after` delivers again the first unacked message with a number above the first
        argument and up to the second, and returns its number; None if there is none."""
        self._next_after = next_after
        self._reads_all = False
        """Whether the receiver reads all messages; then this stays so."""
        self._throws_away = False
        """Whether the receiver discards messages, until it shows otherwise."""
        self._read = 0
        """The last message that the client has acked, or that was delivered again."""
        self._at_risk = 0
        """The last message pushed before the last confirmation."""
        self._waits = False
        """Whether a confirmation is outstanding."""
        self._given_at: float | None = None
        """When an unacked message was delivered again."""
        self._heard_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def acked(self, number: int | None) -> None:
        """The client acks the message with this number; None: one that it does not hold."""
        if self._reads_all:
            return
        now = asyncio.get_running_loop().time()
        given_at, self._given_at = self._given_at, None
        if self._waits:
            self._reads_all = True
        elif given_at is not None and number is not None and number > self._at_risk:
            self._throws_away = now - given_at <= PROMPT
            self._reads_all = not self._throws_away
        elif number is None or number <= self._at_risk:
            self._reads_all = True
        else:
            self._read = number
        self._heard_at, self._waits = now, True
        if self._reads_all:
            self.end()

    def confirmed(self, pushed: int) -> None:
        """An ack has been confirmed; `pushed` is the newest message's number."""
        if self._reads_all:
            return
        self._at_risk, self._waits = pushed, False
        if self._throws_away:
            self._give_next()
        elif self._timer is None and pushed > self._read:
            self._look_in(SILENCE)

    def end(self) -> None:
        """Stop checking: the connection has ended, or the receiver reads all messages."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look_in(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._look)

    def _look(self) -> None:
        self._timer = None
        silent = asyncio.get_running_loop().time() - self._heard_at
        if silent < SILENCE:
            self._look_in(SILENCE - silent)
        elif self._given_at is not None and not self._throws_away:
            self._reads_all = True
        else:
            # A message that can't be read is never acked, and must not hold up the others.
            self._give_next()

    def _give_next(self) -> None:
        found = self._next_after(self._read, self._at_risk)
        if found is not None:
            self._read = found
            self._given_at = asyncio.get_running_loop().time()
            if self._timer is None:
                self._look_in(SILENCE)
