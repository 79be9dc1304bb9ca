"""Delays batches by passing them through RabbitMQ queues with fixed times to live.

A quorum queue expires messages only in queue order, so one queue can't hold different delays.
Instead there is a queue for each of the times 1, 2, 4 … seconds. A batch waits in the queue with
the longest time that ends before the batch is due. It then expires into the queue `DUE`, and a
server forwards it to the next delay queue or, in the last second, to its destination. The server
that reads the batch from its destination queue holds it back for the rest of that second.

A batch whose destination no longer exists when it is due is dropped.

The delays depend on RabbitMQ's dead-lettering, which can stop for good after repeated changes of a
queue's replicas. The notes of RabbitMQ 4.3.3 list a fix, but that code is unchanged up to 4.3.5.
The internal queues lack ``x-consumer-disconnected-timeout``, so RabbitMQ 4.3 keeps their deliveries
to a lost node for 60 seconds. Only a policy can end that wait, because ``rabbitmq.conf`` refuses
the value 0.
"""

from __future__ import annotations

import asyncio
import secrets
from typing import Final

import msgspec

from ciphermq._common import limits
from ciphermq._common.shielding import shield
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.declarations import DELAY
from ciphermq.cluster.engine.messages import BatchState
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.cluster.engine.publishing.uncertainty import Uncertainty
from ciphermq.cluster.engine.repair import TopologyRepair
from ciphermq.errors import (
    BadRequest,
    NotFound,
    PreconditionFailed,
    QueueFull,
    Refused,
    Unavailable,
    Unroutable,
)
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.interface import Sealed

_SECOND: Final = 1000
_LEVELS: Final = int(limits.MAX_DELAY + limits.CLOCK_SKEW).bit_length()

QUEUES: Final = tuple(
    QueueSpec(f"{DELAY}{1 << level}", ttl_ms=_SECOND << level) for level in range(_LEVELS)
)
"""The delay queues, from the shortest delay to the longest."""
_RETRY_DELAY_MS: Final = 1500
"""How much longer a due batch is delayed if its destination queue is full."""
_MAX_KNOWN: Final = 10_000
"""How many forwarded delayed batches are remembered, so that a batch isn't forwarded twice if
RabbitMQ redelivers it.
"""

_log = get_logger("engine")


def next_queue(left_ms: int) -> QueueSpec | None:
    """Return the delay queue for a batch that is due in `left_ms`, or None if that is under 1 s."""
    level = (left_ms // _SECOND).bit_length() - 1 if left_ms > 0 else -1
    return QUEUES[min(level, _LEVELS - 1)] if level >= 0 else None


class DelayedBatches:
    """Publishes delayed batches to the delay queues, and forwards them from there."""

    def __init__(
        self, publisher: ConfirmedPublisher, repair: TopologyRepair, clock: BrokerClock
    ) -> None:
        self._publisher = publisher
        self._repair = repair
        self._clock = clock
        self._refusing: set[str] = set()
        """The delay queues that refused the last batch sent to them."""
        self._sent = 0
        self._server = secrets.token_hex(4)
        """A random string that this server puts into each AMQP message id. Two messages that carry
        the same batch need different ids, even if different servers publish them.
        """
        self._forwarded: dict[str, asyncio.Task[None]] = {}

    async def send(self, sealed: Sealed, state: BatchState, names: list[str]) -> None:
        """Publish a batch to its next delay queue or, if it is nearly due, to the queues `names`.

        Raises `Unavailable` if the delay queue can't take the batch now. Any other error is about
        the queues `names`.
        """
        self._sent += 1
        now, message_id = self._clock.time_of_day(), f"{state.id}.{self._server}.{self._sent}"
        waits = next_queue(state.due_ms - now)
        if waits is None:
            left = self._clock.left_until(state.expires_ms)
            properties = messages.properties(
                state, message_id, expires_in_ms=left, copies=names[1:], moved=state.backs_off
            )
            await self._publisher.publish(
                sealed, properties, exchange="", key=names[0], queues=len(names)
            )
            return
        properties = messages.properties(state, message_id, expires_in_ms=None, copies=[], to=names)
        try:
            await self._repair.declare_own(waits)
            if waits.name in self._refusing:
                await self._repair.queue(waits.name)
                self._refusing.discard(waits.name)
            await self._publisher.publish(sealed, properties, exchange="", key=waits.name)
        except (BadRequest, NotFound, PreconditionFailed, QueueFull, Unroutable) as error:
            # The delay queue has no leader, or somebody has deleted it. Remember that, so that the
            # next attempt checks the queue and declares it again if it is missing.
            self._refusing.add(waits.name)
            with Uncertainty(error.maybe_stored):
                raise Unavailable(f"no batch can be delayed now: {error}") from error

    async def send_on(
        self, message_id: str, sealed: Sealed, state: BatchState, names: list[str]
    ) -> None:
        """Forward a batch that has left a delay queue, to the next one or to its destination.

        If the channel is lost meanwhile, RabbitMQ redelivers the same message. It is recognised by
        `message_id`, and not forwarded twice.

        Raises `Unavailable` if the caller must try again.
        """
        sending = self._forwarded.get(message_id)
        if sending is None:
            sending = asyncio.create_task(self._send_on(message_id, sealed, state, names))
            self._forwarded[message_id] = sending
            if len(self._forwarded) > _MAX_KNOWN:
                del self._forwarded[next(iter(self._forwarded))]
        await shield(sending)

    async def _send_on(
        self, message_id: str, sealed: Sealed, state: BatchState, names: list[str]
    ) -> None:
        try:
            try:
                await self.send(sealed, state, names)
            except QueueFull:
                again = msgspec.structs.replace(
                    state, due_ms=self._clock.time_of_day() + _RETRY_DELAY_MS
                )
                await self.send(sealed, again, names)
            except (Unroutable, NotFound) as error:
                if any([await self._repair.queue(name) for name in names]):
                    raise Unavailable(str(error)) from error
                _log.warning("a delayed batch is dropped: its queue was deleted", queue=names[0])
        # Turn every refusal into `Unavailable`, so that the caller retries. Do that even if a queue
        # refuses the batch because its limit was lowered during the batch's delay.
        except Refused as error:
            self._forwarded.pop(message_id, None)
            raise Unavailable(str(error)) from error
