"""Sends the messages that a Kombu application publishes.

A task with an ETA is sent as a delayed message. The broker delivers it when it is due, so no worker
has to hold it until then.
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
"""AMQP's delivery mode for messages that may be lost."""


def publish(link: BrokerLink, message: dict[str, Any], exchange: str, key: str) -> None:
    """Publish a message from Kombu's `prepare_message`, and wait until it is on the broker's disk.

    Transient broadcasts, such as Celery's events, are sent without waiting. Raises `Unroutable` if
    no queue takes a persistent message, unless it is a broadcast, which may have no listeners.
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
            # If the connection broke during an earlier attempt to send this message, the client
            # raises `ConnectionLost`, with the broker's refusal of the later attempt as its
            # `__cause__`.
            refusal = error.__cause__ if isinstance(error, ConnectionLost) else error
            # For a missing exchange, the broker may raise either of these errors.
            no_exchange = isinstance(refusal, NotFound | AccessRefused)
            if no_exchange and await link.topology.declare_broadcast(exchange):
                await _send(link, message, exchange, key, transient=transient)
                return
            if not isinstance(refusal, Unroutable | NotFound):
                raise
            missing = missing or error
    if missing is not None and not transient and await link.topology.needs_queue(exchange):
        raise missing


def timing(message: dict[str, Any]) -> tuple[float | None, datetime | None]:
    """Return a message's time to live in seconds and its due time. At least one of them is None."""
    ttl = _time_to_live(message)
    return ttl, _due(message) if ttl is None else None


def _time_to_live(message: dict[str, Any]) -> float | None:
    """Return the seconds after which the broker should drop a message, from AMQP's `expiration`.

    Return None for a Celery task with `expires`. Such a task must reach a worker, which checks the
    time itself and tells the caller that the task has expired.
    """
    if (message.get("headers") or {}).get("expires"):
        return None
    try:
        seconds = int(message["properties"]["expiration"]) / 1000
    except KeyError, TypeError, ValueError:
        return None
    return seconds if seconds > 0 else None


def _due(message: dict[str, Any]) -> datetime | None:
    """Return when the broker should deliver a task with an ETA, or None to deliver it at once."""
    at = eta_of(message)
    if at is None:
        return None
    # The broker can delay a message by at most `MAX_DELAY`. If the ETA is later, the worker gets
    # the task early and waits for the remaining time.
    return min(at, datetime.now(UTC) + timedelta(seconds=limits.MAX_DELAY - limits.CLOCK_SKEW))
