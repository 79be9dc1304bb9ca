"""Decides which messages share a batch, without a clock and without a connection.

`Batcher` is for messages that are sent one by one. A single message goes at once. Messages that
arrive while others are unconfirmed go together, as soon as they are as many as those. A full batch
goes whenever the window has capacity, and so does one with a message that takes half of it. So a
few messages have the least delay, many cost the least work, and there is nothing to configure.
`BatchSplitter` splits many messages by their sizes alone.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from itertools import accumulate, islice
from typing import Any, Final, Generic, TypeVar, cast

import msgspec

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq.client import tracing
from ciphermq.errors import BatchTooLarge, UsageError
from ciphermq.protocol.body import HEAD_SIZE, MESSAGE_OVERHEAD, Body, encoded_size
from ciphermq.protocol.message import NO_HEADERS, OutgoingMessage, Payload

EXPIRY_GRAIN: Final = 1.0  # limit
"""Messages whose times to live end within this time share a batch, and expire with the first of
them."""

DUE_GRAIN: Final = 0.1  # limit
"""Messages that become due within this time share a batch, and are delivered with the last of
them."""


CHUNK: Final = limits.MAX_BATCH_MESSAGES
"""Messages handled in one step."""

_GRAIN_MS: Final = int(EXPIRY_GRAIN * 1000)
_DUE_GRAIN_MS: Final = int(DUE_GRAIN * 1000)
_SURELY_FITS: Final = limits.MAX_PLAINTEXT // 2


# --- one message --------------------------------------------------------------------------------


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
    if wait_ms > _MOST_MS:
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


# --- single messages ----------------------------------------------------------------------------


class BatchItem:
    """What a batch holds as a whole: one message, or several that were stored together."""

    __slots__ = ("count", "due_ms", "expires_ms", "group", "size")

    def __init__(self, size: int, expires_ms: int = 0, count: int = 1, due_ms: int = 0) -> None:
        self.size = size
        """Its bytes in the plaintext."""
        self.expires_ms = expires_ms
        """0: never."""
        self.count = count
        """Messages."""
        self.due_ms = due_ms
        """When it may first be delivered; 0: at once."""
        self.group: BatchGroup[Any] | None = None
        """The batch in which it waits; None before and after."""


T = TypeVar("T", bound=BatchItem)


class BatchGroup(Generic[T]):
    """The items that will share a batch."""

    __slots__ = ("_due_first_ms", "_latest_ms", "count", "due_ms", "expires_ms", "items", "size")

    def __init__(self, first: T) -> None:
        self.items = [first]
        self.count = first.count
        self.size = HEAD_SIZE + first.size
        self.expires_ms = first.expires_ms
        """When the batch expires: with its first message to expire, so that none lives too long; 0:
        never."""
        self._latest_ms = first.expires_ms
        self.due_ms = self._due_first_ms = first.due_ms
        """When the batch is delivered: with its last message to become due, so that none is early;
        0: at once."""

    def add(self, item: T, max_bytes: int, max_messages: int) -> bool:
        """Add `item` if its size and expiry fit. Returns whether they did."""
        expires_ms = item.expires_ms
        if (
            self.size + item.size > max_bytes
            or self.count + item.count > max_messages
            or bool(expires_ms) != bool(self.expires_ms)
        ):
            return False
        earliest_ms, latest_ms = self.expires_ms, self._latest_ms
        if expires_ms:
            earliest_ms, latest_ms = min(earliest_ms, expires_ms), max(latest_ms, expires_ms)
            if latest_ms - earliest_ms > _GRAIN_MS:
                return False
        if (item.due_ms or self.due_ms) and not self._delay(item.due_ms, earliest_ms):
            return False
        self.items.append(item)
        self.count += item.count
        self.size += item.size
        self.expires_ms, self._latest_ms = earliest_ms, latest_ms
        return True

    def _delay(self, due_ms: int, expires_ms: int) -> bool:
        """Extend the batch's delay for a message that is due at `due_ms`, if that is close enough.
        Returns whether it was."""
        first_ms, last_ms = min(self._due_first_ms, due_ms), max(self.due_ms, due_ms)
        if not first_ms or last_ms - first_ms > _DUE_GRAIN_MS or 0 < expires_ms <= last_ms:
            return False
        self._due_first_ms, self.due_ms = first_ms, last_ms
        return True


class Batcher(Generic[T]):
    """Splits messages into batches, in the order they arrive."""

    def __init__(
        self,
        max_bytes: int = limits.SEND_BATCH,
        max_messages: int = limits.MAX_BATCH_MESSAGES,
    ) -> None:
        """A message larger than `max_bytes` gets its own batch."""
        self._max_bytes = max_bytes
        self._max_messages = max_messages
        self._full: deque[BatchGroup[T]] = deque()
        self._open: BatchGroup[T] | None = None
        self.size = 0
        """Bytes that wait here."""
        self.count = 0
        """Messages that wait here."""

    def add(self, item: T) -> None:
        """Add a message after all others."""
        group = self._open
        if group is None or not group.add(item, self._max_bytes, self._max_messages):
            if group is not None:
                self._full.append(group)
            group = self._open = BatchGroup(item)
        if item.size * 2 > self._max_bytes:  # others could save it little
            self._full.append(group)
            self._open = None
        item.group = group
        self.size += item.size
        self.count += item.count

    def discard(self, item: T) -> bool:
        """Remove a message; False when it has been taken already."""
        group = item.group
        if group is None:
            return False
        group.items.remove(item)
        group.size -= item.size
        group.count -= item.count
        item.group = None
        self.size -= item.size
        self.count -= item.count
        return True

    def take(self, unconfirmed: int = 0) -> BatchGroup[T] | None:
        """The next batch: a full one, or else the waiting messages if they are at least as many as
        the `unconfirmed` ones."""
        group: BatchGroup[T] | None = None
        while self._full and not group:
            group = self._full.popleft()
            group = group if group.items else None
        if group is None and self._open is not None and self._open.count >= unconfirmed:
            group, self._open = self._open, None
        if group is None or not group.items:
            return None
        for item in group.items:
            item.group = None
        self.size -= group.size - HEAD_SIZE
        self.count -= group.count
        return group


# --- many messages ------------------------------------------------------------------------------


class BatchSplitter:
    """Splits many messages into the plaintexts of batches."""

    def __init__(
        self, batch_bytes: int = limits.SEND_BATCH, most: int = limits.MAX_PLAINTEXT
    ) -> None:
        """`batch_bytes`: the greatest size of a body, except for a single larger message, which may
        need `most`."""
        self._batch_bytes = batch_bytes
        self._most = most
        self._waiting: list[bytes | OutgoingMessage] = []
        self._sizes: list[int] = []
        """The bytes of each in a plaintext, without the `MESSAGE_OVERHEAD`."""
        self._size = 0
        """The sum of both."""
        self._plain = True
        """Whether all that wait are known to be payloads without headers or content type."""
        self._done = 0
        self._span_headers = tracing.current_span_headers()

    @property
    def waiting(self) -> int:
        """Messages that no body has yet."""
        return len(self._waiting)

    def feed(self, messages: list[Payload | OutgoingMessage]) -> Iterator[Body]:
        """The bodies that these messages complete. `BatchTooLarge` names the message."""
        added, sizes, plain = self._measured(messages)
        self._plain = plain and (self._plain or not self._waiting)
        self._waiting += added
        self._sizes += sizes
        self._size += sum(sizes) + MESSAGE_OVERHEAD * len(sizes)
        while len(self._waiting) >= CHUNK or self._size > self._batch_bytes:
            yield self._cut()

    def rest(self) -> Iterator[Body]:
        """The last bodies, full or not."""
        while self._waiting:
            yield self._cut()

    def _cut(self) -> Body:
        ends = list(accumulate(self._sizes[:CHUNK], initial=HEAD_SIZE))
        fits = bisect_right(
            range(len(ends)), self._batch_bytes, key=lambda n: ends[n] + MESSAGE_OVERHEAD * n
        )
        count = max(1, fits - 1)
        messages = self._waiting[:count]
        del self._waiting[:count], self._sizes[:count]
        self._size -= ends[count] - HEAD_SIZE + MESSAGE_OVERHEAD * count
        self._done += count
        return _body(messages, plain=self._plain)

    def _measured(
        self, messages: list[Payload | OutgoingMessage]
    ) -> tuple[list[bytes | OutgoingMessage], list[int], bool]:
        """The messages as they are kept, the size of each, and whether all are payloads only."""
        if self._span_headers:
            messages = [self._with_span(message) for message in messages]
        if set(map(type, messages)) == {bytes}:
            payloads = cast("list[bytes | OutgoingMessage]", messages)
            sizes = list(map(len, cast("list[bytes]", messages)))
            if max(sizes) < _SURELY_FITS:
                return payloads, sizes, True
        kept = [each if isinstance(each, OutgoingMessage) else as_bytes(each) for each in messages]
        sizes = []
        for index, message in enumerate(kept):
            try:
                sizes.append(encoded_size(_whole(message), self._most) - MESSAGE_OVERHEAD)
            except BatchTooLarge as error:
                number = self._done + len(self._waiting) + index + 1
                raise BatchTooLarge(f"message {number}: {error}") from error
        return kept, sizes, False

    def _with_span(self, message: Payload | OutgoingMessage) -> OutgoingMessage:
        if not isinstance(message, OutgoingMessage):
            message = OutgoingMessage(as_bytes(message))
        if tracing.PARENT_HEADER in message.headers:
            return message
        return msgspec.structs.replace(message, headers={**message.headers, **self._span_headers})


def bodies(
    messages: Iterable[Payload | OutgoingMessage],
    batch_bytes: int = limits.SEND_BATCH,
    most: int = limits.MAX_PLAINTEXT,
) -> Iterator[Body]:
    """All of `messages`, as the plaintexts of batches; see `BatchSplitter`."""
    splitter = BatchSplitter(batch_bytes, most)
    iterator = iter(messages)
    while chunk := list(islice(iterator, CHUNK)):
        yield from splitter.feed(chunk)
    yield from splitter.rest()


def _body(messages: list[bytes | OutgoingMessage], *, plain: bool) -> Body:
    now = now_ms()
    if plain or set(map(type, messages)) == {bytes}:
        return Body.of_payloads(cast("list[bytes]", messages), now)
    return Body.of([_whole(message, now) for message in messages])


def _whole(message: bytes | OutgoingMessage, sent_ms: int = 0) -> OutgoingMessage:
    return OutgoingMessage(message, sent_ms=sent_ms) if isinstance(message, bytes) else message


_MOST_MS: Final = limits.MAX_DELAY * 1000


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
