"""Sends what an application publishes.

A task for later goes to the broker with its time, and comes to a worker when it is due: no worker
has to hold it.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from ciphermq._common import limits
from ciphermq.errors import AccessRefused, ConnectionLost, NotFound, Unroutable
from ciphermq.kombu import results
from ciphermq.kombu.link import BrokerLink
from ciphermq.kombu.payload import encode, eta_of

_TRANSIENT: Final = 1
"""AMQP's delivery mode of messages that may be lost."""


def publish(link: BrokerLink, message: dict[str, Any], exchange: str, key: str) -> None:
    """Publish a message from Kombu's `prepare_message`, and wait until it is on the broker's disk.

    An event is not waited for. Raises `Unroutable` if no queue takes a message that must not be
    lost; a broadcast may have no listeners.
    """
    transient = message["properties"].get("delivery_mode") == _TRANSIENT
    results.claim(message["properties"].get("reply_to"))
    sending = _send(link, message, exchange, key, transient=transient)
    if transient and link.topology.broadcasts(exchange):
        link.start(sending)
    else:
        link.run(sending)


async def _send(
    link: BrokerLink,
    message: dict[str, Any],
    exchange: str,
    key: str,
    *,
    transient: bool,
) -> None:
    payload, (ttl, due) = encode(message), timing(message)
    missing: Exception | None = None
    for destination in await link.topology.destinations(exchange, key, transient=transient):
        try:
            await link.senders.send(destination, payload, ttl, due)
            return
        except (Unroutable, NotFound, AccessRefused, ConnectionLost) as error:
            # After an attempt that had no answer, the refusal is the cause of a `ConnectionLost`.
            refusal = error.__cause__ if isinstance(error, ConnectionLost) else error
            no_exchange = isinstance(refusal, NotFound | AccessRefused)  # the broker may say either
            if no_exchange and await link.topology.declare_broadcast(exchange):
                await _send(link, message, exchange, key, transient=transient)
                return
            if not isinstance(refusal, Unroutable | NotFound):
                raise
            missing = missing or error
    if missing is not None and not transient and await link.topology.needs_queue(exchange):
        raise missing


def timing(message: dict[str, Any]) -> tuple[float | None, datetime | None]:
    """A message's time to live in seconds, and when it is due."""
    ttl = _time_to_live(message)
    return ttl, _due(message) if ttl is None else None


def _time_to_live(message: dict[str, Any]) -> float | None:
    """Seconds after which the broker should drop a message, from AMQP's property in ms.

    None for a task that expires: a worker of Celery looks at the time itself, and tells the caller.
    """
    if (message.get("headers") or {}).get("expires"):
        return None
    try:
        seconds = int(message["properties"]["expiration"]) / 1000
    except (KeyError, TypeError, ValueError):
        return None
    return seconds if seconds > 0 else None


def _due(message: dict[str, Any]) -> datetime | None:
    """When the broker should deliver a task that Celery wants to run later; None: at once."""
    at = eta_of(message)
    if at is None:
        return None
    # The worker waits for the rest of a longer time.
    return min(at, datetime.now(UTC) + timedelta(seconds=limits.MAX_DELAY - limits.CLOCK_SKEW))
