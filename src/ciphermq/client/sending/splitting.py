"""Splits a long sequence of messages into batches, by size and count."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, islice
from typing import Final, cast

import msgspec

from ciphermq._common import arguments, limits
from ciphermq._common.clock import now_ms
from ciphermq.client import tracing
from ciphermq.client.sending.outgoing import (
    _SURELY_FITS,
    as_bytes,
    checked_message,
)
from ciphermq.errors import BatchTooLarge
from ciphermq.protocol.body import HEAD_SIZE, MESSAGE_OVERHEAD, Body, encoded_size
from ciphermq.protocol.message import OutgoingMessage, Payload

CHUNK: Final = limits.MAX_BATCH_MESSAGES
"""The most messages that are processed in one step."""


class BatchSplitter:
    """Groups many messages into bodies. A body is the unencrypted content of one batch."""

    def __init__(
        self, batch_bytes: int = limits.SEND_BATCH, most: int = limits.MAX_PLAINTEXT
    ) -> None:
        """Limit the content (body) of each batch to `batch_bytes`.

        A larger message gets a batch of its own, which may have up to `most` bytes.
        """
        self._batch_bytes = batch_bytes
        self._most = most
        self._waiting: list[bytes | OutgoingMessage] = []
        self._sizes: list[int] = []
        """The encoded size of each waiting message, without the `MESSAGE_OVERHEAD`."""
        self._size = 0
        """The total encoded size of the waiting messages, including their overhead."""
        self._plain = True
        """Whether all waiting messages are known to be plain bytes, without headers or a content
        type.
        """
        self._done = 0
        self._span_headers = tracing.current_span_headers()

    @property
    def waiting(self) -> int:
        """The number of messages that have not been put into a batch yet."""
        return len(self._waiting)

    def feed(self, messages: list[Payload | OutgoingMessage]) -> Iterator[Body]:
        """Add `messages`, and yield the content (body) of each batch that is now full.

        Raises `BatchTooLarge`, which names the message.
        """
        added, sizes, plain = self._measured(messages)
        self._plain = plain and (self._plain or not self._waiting)
        self._waiting += added
        self._sizes += sizes
        self._size += sum(sizes) + MESSAGE_OVERHEAD * len(sizes)
        while len(self._waiting) >= CHUNK or self._size > self._batch_bytes:
            yield self._cut()

    def rest(self) -> Iterator[Body]:
        """Yield the content (body) of batches for all remaining messages, full or not."""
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
        """Return the checked messages, their encoded sizes, and whether all are plain bytes."""
        if self._span_headers:
            messages = [self._with_span(message) for message in messages]
        if set(map(type, messages)) == {bytes}:
            payloads = cast("list[bytes | OutgoingMessage]", messages)
            sizes = list(map(len, cast("list[bytes]", messages)))
            if max(sizes) < _SURELY_FITS:
                return payloads, sizes, True
        kept = [
            checked_message(each) if isinstance(each, OutgoingMessage) else as_bytes(each)
            for each in messages
        ]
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
    """Yield all of `messages`, as the plaintexts of batches; see `BatchSplitter`."""
    arguments.messages("messages", messages)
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
