"""What the broker says about a receiver's queue: whether it is empty, and whether others read it.

Nothing here can be verified. A broker counts how often a queue's deliveries have switched to
another consumer. A receiver that is alone causes one switch on each connection.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, NamedTuple

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.receiving.consuming.deliveries import ConsumerDeliveries
from ciphermq.errors import CipherMQError
from ciphermq.protocol.cmq2 import frames

_TIMEOUT: Final = 10.0
"""Seconds for the broker's answer, during which the receiver delivers nothing."""

_MOST_SWITCHES: Final = 2**64 - 1
"""An Inbox can't store more, whatever the broker says."""


class QueueLook(NamedTuple):
    """A queue at one moment."""

    empty: bool = False
    """No message is ready, requeued or unacked."""
    expires: bool = False
    """The queue has a time to live."""


class QueueEvidence:
    """Follows one receiver's consumers, from one connection to the next."""

    def __init__(self, queue: str) -> None:
        self.queue = queue
        self.since_ms = 0
        """When the first consumer started."""
        self.untouched = False
        """Whether the queue had delivered nothing before that, as far as the broker knows."""
        self.switches_before = 0
        """The queue's switches before that."""
        self.consumed_ms = 0
        """What was published until then may have gone to consumers before the broker's start."""
        self.contested = False
        """Whether others may have had deliveries. The reader of this flag resets it."""
        self.skew_ms = 0
        """How far the broker's clock is ahead."""
        self.sees_others = False
        """Whether the broker counts switches, so that no other consumer goes unnoticed."""
        self.exact = False
        """Whether the broker's counts of waiting messages are exact."""
        self.max_tries: int | None = None
        """The answer to `ask_max_tries`, unless a consumer has started since."""
        self.unanswered = 0
        """Consumers since the last known one that the broker may have started."""
        self._most = 0
        """The most switches that are explained."""
        self._had_others = False
        self._consumer: ConsumerDeliveries | None = None

    def follow(self, consumer: ConsumerDeliveries) -> None:
        """The receiver has a new consumer, which has started."""
        last, self._consumer = self._consumer, consumer
        switches, former = consumer.switches, self._most
        if last is not None and last.consumed_ms != consumer.consumed_ms:
            former = self.unanswered  # the broker has restarted, and counts from 0
        self.unanswered = 0
        self.max_tries = None
        self.skew_ms = consumer.connection.skew_ms
        if consumer.started_ms:  # either clock may have been set since the connection began
            self.skew_ms = consumer.started_ms - now_ms()
        self.sees_others = switches is not None
        self.exact = consumer.connection.hello.guarantees.get("counts", False)
        self._most = (switches or 0) + 1
        if last is None:
            self.switches_before, self.untouched = switches or 0, not switches
            self.since_ms, self.consumed_ms = now_ms(), consumer.consumed_ms
        elif self._had_others or (switches or 0) > former:
            # A broker that has restarted counts from 0, and has forgotten the others.
            self.contested = True

    @property
    def switches(self) -> int | None:
        """The queue's switches now, if this receiver is alone; None: the broker counts none."""
        if self._consumer is None or not self.sees_others:
            return None
        return min(self._most - (not self._consumer.had_delivery), _MOST_SWITCHES)

    def _live_consumer(self) -> ConsumerDeliveries | None:
        consumer = self._consumer
        return consumer if consumer is not None and consumer.connection.alive else None

    async def ask_max_tries(self) -> None:
        """Bring `max_tries` up to date, if the broker answers."""
        if (consumer := self._live_consumer()) is not None:
            row = await _queue_row(consumer.connection, self.queue)
            # A row leaves out the properties that have their defaults.
            if row and consumer.max_tries is not None:
                self.max_tries = max(_number(row, "max_tries"), 0) or limits.MAX_TRIES

    async def has_other_consumers(self) -> bool:
        """Ask the broker. False without an answer, and on a cluster, whose counts are not exact."""
        if (consumer := self._live_consumer()) is None or not self.exact:
            return False
        return _number(await _queue_row(consumer.connection, self.queue), "consumers") > 1

    async def look(self) -> QueueLook | None:
        """Ask the broker; None without a connection. A refusal says that nothing is known."""
        if (consumer := self._live_consumer()) is None:
            return None
        row = await _queue_row(consumer.connection, self.queue)
        if consumer is not self._live_consumer():
            return None
        empty = row.get("messages_ready") == 0 == row.get("messages_unacked")
        if self.sees_others:
            switches = _number(row, "switches")
            # This consumer's first delivery may still be on its way.
            others = switches > self._most - (empty and not consumer.had_delivery)
            self._most = max(switches, self._most)
        else:
            others = _number(row, "consumers") > 1
        self.contested |= others
        self._had_others |= others
        # A cluster's server doesn't know what is unacked at the other servers.
        return QueueLook(empty and (self.exact or not others), _number(row, "ttl_ms") > 0)


async def _queue_row(connection: BrokerConnection, queue: str) -> dict[str, Any]:
    try:
        async with asyncio.timeout(_TIMEOUT):
            rows = await connection.request(frames.List, what="queues", prefix=queue, exact=True)
    except (CipherMQError, TimeoutError):
        return {}
    # An older broker lists all names that begin with this one, in order.
    row = rows[0] if isinstance(rows, list) and rows else None
    return row if isinstance(row, dict) and row.get("name") == queue else {}


def _number(row: dict[str, Any], name: str) -> int:
    value = row.get(name)
    return value if isinstance(value, int) else 0
