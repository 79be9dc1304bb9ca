"""Translates RabbitMQ's queue arguments to queue properties, and logs those it can't translate."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import UsageError
from ciphermq.kombu import celery_hooks

DEAD_LETTER_EXCHANGE: Final = "x-dead-letter-exchange"
DEAD_LETTER_KEY: Final = "x-dead-letter-routing-key"

_LIMITS: Final = {
    "x-max-length": ("max_messages", limits.MAX_QUEUE_MESSAGES),
    "x-max-length-bytes": ("max_bytes", limits.MAX_QUEUE_BYTES),
}
_STORAGE: Final = frozenset(
    {
        *("x-queue-type", "x-queue-mode", "x-queue-version", "x-queue-leader-locator"),
        *("x-queue-master-locator", "x-quorum-initial-group-size", "x-ha-policy"),
    }
)
"""The queue arguments that only affect how RabbitMQ stores a queue. They are ignored without a
warning, because a program can't tell the difference. The exception is the queue type ``stream``,
which behaves differently, and so is ignored with a warning.
"""

_log = get_logger("client.kombu")


def queue_properties(
    queue: str, arguments: Mapping[str, Any], prefix: str, *, short_lived: bool
) -> dict[str, Any]:
    """Translate a queue's RabbitMQ `arguments` to the properties for `Client.declare_queue`.

    Raises `UsageError` if an argument has a malformed value.
    """
    left = {name: value for name, value in arguments.items() if value is not None}
    properties = _dead_letter_route(queue, left, prefix) | _limits(queue, left)
    if "x-delivery-limit" in left and (redeliveries := _number(left, "x-delivery-limit")) >= 0:
        properties["max_tries"] = min(redeliveries + 1, limits.MAX_QUEUE_TRIES)
    if "x-message-ttl" in left:
        ttl_ms = _number(left, "x-message-ttl")
        if not ttl_ms:
            warn_ignored(queue, "x-message-ttl", "a message is always queued, so 0 is not possible")
        # In CipherMQ, expired messages become dead letters. If a program that reads Celery's
        # events, such as Flower, were killed, thousands of events would expire in its queue and
        # pile up as dead letters. So ignore the TTL of Celery's queues for events and control
        # commands. Their messages are deleted together with the queue instead.
        elif not (
            short_lived and (celery_hooks.is_events(queue) or celery_hooks.is_control(queue))
        ):
            properties["ttl_ms"] = ttl_ms
    if short_lived:
        # The broker deletes a short-lived queue anyway when it is unused, so don't warn about this
        # argument.
        left.pop("x-expires", None)
    for name, value in left.items():
        if name not in _STORAGE or value == "stream":
            warn_ignored(queue, name)
    return properties


def _dead_letter_route(queue: str, left: dict[str, Any], prefix: str) -> dict[str, Any]:
    if DEAD_LETTER_EXCHANGE not in left:
        return {}
    exchange, key = left.pop(DEAD_LETTER_EXCHANGE), left.pop(DEAD_LETTER_KEY, None)
    if exchange:
        if key is None and prefix:
            _warn_once(
                "a message that was sent straight to this queue has the prefix in its routing key, "
                f"so the dead-letter exchange may not route it: set {DEAD_LETTER_KEY}",
                queue,
            )
        route = {"dead_letter_exchange": f"{prefix}{exchange}"}
        return route if key is None else {**route, "dead_letter_key": key}
    if not key:
        warn_ignored(queue, DEAD_LETTER_EXCHANGE, f"the default exchange needs {DEAD_LETTER_KEY}")
        return {}
    return {"dead_letter_exchange": "", "dead_letter_key": f"{prefix}{key}"}


def _limits(queue: str, left: dict[str, Any]) -> dict[str, Any]:
    rejects = left.pop("x-overflow", "drop-head") == "reject-publish"
    found = {name: _number(left, name) for name in _LIMITS if name in left}
    if rejects:
        properties = {}
        for name, limit in found.items():
            key, most = _LIMITS[name]
            if 1 <= limit <= most:
                properties[key] = limit
            else:
                warn_ignored(queue, name, f"a queue's limit is 1 to {most}")
        return properties
    # By default RabbitMQ drops the oldest messages of a full queue, whereas CipherMQ makes senders
    # wait. A program that expects dropping must not be blocked, so the limit is ignored.
    for name in found:
        warn_ignored(queue, name, "a full queue drops nothing: set x-overflow to reject-publish")
    return {}


def _number(left: dict[str, Any], name: str) -> int:
    value = left.pop(name)
    try:
        return int(value)
    except TypeError, ValueError, OverflowError:
        raise UsageError(f"the queue argument {name} is a number, not {value!r}") from None


def warn_ignored(owner: str, argument: str, why: str = "CipherMQ has no equivalent") -> None:
    """Log, once, that an argument of a queue, exchange, binding or consumer has no effect."""
    _warn_once(f"the argument {argument} has no effect: {why}", owner)


@lru_cache(maxsize=1024)
def _warn_once(text: str, name: str) -> None:
    _log.warning(text, name=name)
