"""Checks and converts the payload, headers, expiry and delay that an application gives."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

from ciphermq._common import arguments, limits
from ciphermq._common.clock import now_ms
from ciphermq._common.quantities import Seconds
from ciphermq.client import tracing
from ciphermq.errors import UsageError
from ciphermq.protocol.envelope import MAX_TIME_MS
from ciphermq.protocol.message import NO_HEADERS, OutgoingMessage, Payload

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MAX_DELAY_MS: Final = limits.MAX_DELAY * 1000
_SURELY_FITS: Final = limits.MAX_PLAINTEXT // 2


def as_bytes(payload: Payload) -> bytes:
    """Return the bytes to send: text as UTF-8, a mutable buffer as a copy."""
    if isinstance(payload, bytes):
        return payload
    if isinstance(payload, str):
        try:
            return payload.encode()
        except UnicodeEncodeError:
            raise UsageError("a payload has a lone surrogate, which UTF-8 can't encode") from None
    if isinstance(payload, bytearray | memoryview):
        return bytes(payload)
    raise UsageError(f"a payload is bytes or text, not {type(payload).__name__}")


def as_headers(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Return a copy of the headers. Their names and values are checked when they are encoded."""
    try:
        return dict(headers or ())
    except TypeError, ValueError:
        raise arguments.wrong("headers", "a mapping of names to text", headers) from None


def checked_message(message: OutgoingMessage) -> OutgoingMessage:
    """Return a checked copy of an `OutgoingMessage` that the application has built itself."""
    return OutgoingMessage(
        as_bytes(message.payload),
        as_headers(message.headers),
        message.content_type,
        message.sent_ms
        if type(message.sent_ms) is int
        else arguments.count("sent_ms", message.sent_ms),
    )


def outgoing_message(
    payload: Payload, headers: Mapping[str, str] | None = None, content_type: str | None = None
) -> OutgoingMessage:
    """Return a message that the application sends now."""
    headers = as_headers(headers) if headers else NO_HEADERS
    if tracing.API in sys.modules:  # the application uses OpenTelemetry
        headers = tracing.traced(headers)
    return OutgoingMessage(
        payload if type(payload) is bytes else as_bytes(payload),
        headers or NO_HEADERS,
        content_type,
        now_ms(),
    )


def expiry_ms(sent_ms: int, ttl: Seconds | None) -> int:
    """Return when a message with a time to live of `ttl` expires, or 0 if `ttl` is None."""
    if ttl is None:
        return 0
    ttl = arguments.seconds("ttl", ttl)
    if not 0 < ttl * 1000 < MAX_TIME_MS - sent_ms:
        raise arguments.wrong("ttl", "a time to live above 0 that ends before the year 10000", ttl)
    return sent_ms + max(1, round(ttl * 1000))


def due_ms(sent_ms: int, delay: Seconds | None, at: datetime | None, expires_ms: int = 0) -> int:
    """Return when a message sent at `sent_ms` may be delivered: after `delay`, or at `at`.

    Returns 0 if the message may be delivered at once, as when `at` is in the past. Raises
    `UsageError` for an invalid delay, and for a message that would expire before it is due.
    """
    if delay is None and at is None:
        return 0
    if delay is not None and at is not None:
        raise UsageError("a message has a delay or a time at which it is delivered, not both")
    wait_ms = (
        max(0, _timestamp(at) - sent_ms)
        if at is not None
        else _milliseconds(arguments.seconds("delay", delay))
    )
    if wait_ms > _MAX_DELAY_MS:
        raise UsageError(
            f"a message can be delayed by at most {limits.MAX_DELAY // limits.DAY} days, and this "
            f"one is due in {_days_and_time(wait_ms)}: send a message that is due earlier, and let "
            "its handler send the next"
        )
    due = sent_ms + wait_ms
    if 0 < expires_ms <= due and wait_ms:
        raise UsageError(
            f"the message would expire before it is delivered: it lives for "
            f"{(expires_ms - sent_ms) / 1000:g} s and is delayed by {wait_ms / 1000:g} s"
        )
    return due if wait_ms else 0


def _days_and_time(milliseconds: int) -> str:
    """Return a duration such as "365 days and 0:00:01". It is rounded up to a second, so that it
    never equals a limit that it exceeds.
    """
    days, seconds = divmod(-(-milliseconds // 1000), limits.DAY)
    return f"{days} days and {timedelta(seconds=seconds)}" if seconds else f"{days} days"


def _timestamp(at: object) -> int:
    # Round down, as the clock does. Otherwise "now plus the longest delay" could exceed its limit.
    return (arguments.moment("at", at) - _EPOCH) // timedelta(milliseconds=1)


def _milliseconds(delay: float) -> int:
    if 0 <= delay * 1000 < float("inf"):
        return round(delay * 1000)
    raise UsageError(f"a delay is a number of seconds, 0 or more, not {delay!r}")
