"""Checks a message's payload and times as an application gives them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from datetime import datetime
from typing import Final

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq.client import tracing
from ciphermq.errors import UsageError
from ciphermq.protocol.message import NO_HEADERS, OutgoingMessage, Payload

_MAX_DELAY_MS: Final = limits.MAX_DELAY * 1000
_SURELY_FITS: Final = limits.MAX_PLAINTEXT // 2


def as_bytes(payload: Payload) -> bytes:
    """The bytes to send: text as UTF-8, a mutable buffer as a copy."""
    if isinstance(payload, bytes):
        return payload
    if isinstance(payload, str):
        return payload.encode()
    if isinstance(payload, bytearray | memoryview):
        return bytes(payload)
    raise UsageError(f"a payload is bytes or text, not {type(payload).__name__}")


def outgoing_message(
    payload: Payload, headers: Mapping[str, str] | None = None, content_type: str | None = None
) -> OutgoingMessage:
    """A message that the application sends now."""
    if tracing.API in sys.modules:  # the application uses OpenTelemetry
        headers = tracing.traced(headers)
    return OutgoingMessage(
        payload if type(payload) is bytes else as_bytes(payload),
        dict(headers) if headers else NO_HEADERS,
        content_type,
        now_ms(),
    )


def expiry_ms(sent_ms: int, ttl: Seconds | None) -> int:
    """When a message that lives `ttl` seconds expires; 0: never."""
    if ttl is None:
        return 0
    ttl = to_seconds(ttl)
    try:
        valid = 0 < ttl < float("inf")
    except TypeError:
        valid = False
    if not valid:
        raise UsageError(f"a time to live is a number of seconds above 0, not {ttl!r}")
    return sent_ms + max(1, round(ttl * 1000))


def due_ms(sent_ms: int, delay: Seconds | None, at: datetime | None, expires_ms: int = 0) -> int:
    """When a message sent at `sent_ms` is due that waits for `delay` seconds or until `at`.

    0 if it may be delivered at once, as when `at` is in the past. A time without a time zone is
    local time. Raises `UsageError` for a delay that makes no sense, and for a message that would
    expire before it is due.
    """
    if delay is None and at is None:
        return 0
    if delay is not None and at is not None:
        raise UsageError("a message has a delay or a time at which it is delivered, not both")
    wait_ms = (
        max(0, _timestamp(at) - sent_ms) if at is not None else _milliseconds(to_seconds(delay))
    )
    if wait_ms > _MAX_DELAY_MS:
        raise UsageError(
            f"a message can be delayed by {limits.MAX_DELAY // limits.DAY} days, not by "
            f"{wait_ms / 1000 / limits.DAY:.0f}"
        )
    due = sent_ms + wait_ms
    if 0 < expires_ms <= due and wait_ms:
        raise UsageError(
            f"the message would expire before it is delivered: it lives for "
            f"{(expires_ms - sent_ms) / 1000:g} s and is delayed by {wait_ms / 1000:g} s"
        )
    return due if wait_ms else 0


def _timestamp(at: object) -> int:
    if not isinstance(at, datetime):
        raise UsageError(f"the time of a delivery is a datetime, not {at!r}")
    try:
        return round(at.timestamp() * 1000)
    except (ValueError, OverflowError, OSError) as error:
        raise UsageError(f"no message can be delivered at {at}: {error}") from error


def _milliseconds(delay: object) -> int:
    if isinstance(delay, int | float) and 0 <= delay < float("inf"):
        return round(delay * 1000)
    raise UsageError(f"a delay is a number of seconds from 0 on, not {delay!r}")
