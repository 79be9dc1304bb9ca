"""Decides which messages share a batch. This module uses no clock and does no I/O.

`Batcher` is for messages that are sent one by one. A single message is sent at once. Messages that
arrive while others are unconfirmed are held back until at least as many wait as are unconfirmed,
and are then sent together. A full batch is sent as soon as the limit on unconfirmed batches allows
it. A batch also counts as full if one message takes more than half of it. So latency is low when
there are few messages, the cost per message is low when there are many, and there is nothing to
configure.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from ciphermq._common import limits
from ciphermq.protocol.body import HEAD_SIZE

EXPIRY_GRAIN: Final = 1.0  # limit
"""Messages that expire within this time of each other may share a batch. The batch expires with the
first of them.
"""

DUE_GRAIN: Final = 0.1  # limit
"""Delayed messages that become due within this time of each other may share a batch. The batch is
delivered when the last of them is due.
"""


_GRAIN_MS: Final = int(EXPIRY_GRAIN * 1000)
_DUE_GRAIN_MS: Final = int(DUE_GRAIN * 1000)


class BatchItem:
    """A unit that is never split across batches: one message, or several stored together."""

    __slots__ = ("count", "due_ms", "expires_ms", "group", "size")

    def __init__(self, size: int, expires_ms: int = 0, count: int = 1, due_ms: int = 0) -> None:
        self.size = size
        """The item's size in the batch's plaintext, in bytes."""
        self.expires_ms = expires_ms
        """When the item expires, or 0 for never."""
        self.count = count
        """The number of messages in the item."""
        self.due_ms = due_ms
        """When the item may first be delivered, or 0 for at once."""
        self.group: BatchGroup[Any] | None = None
        """The future batch in which the item waits, or None while it is not in a `Batcher`."""


class BatchGroup[T: BatchItem]:
    """The items that will share a batch."""

    __slots__ = ("_due_first_ms", "_latest_ms", "count", "due_ms", "expires_ms", "items", "size")

    def __init__(self, first: T) -> None:
        self.items = [first]
        self.count = first.count
        self.size = HEAD_SIZE + first.size
        self.expires_ms = first.expires_ms
        """When the batch expires, or 0 for never. This is the earliest expiry among its messages,
        so that none lives too long.
        """
        self._latest_ms = first.expires_ms
        self.due_ms = self._due_first_ms = first.due_ms
        """When the batch is delivered, or 0 for at once. This is the latest due time among its
        messages, so that none arrives early.
        """

    def add(self, item: T, max_bytes: int, max_messages: int) -> bool:
        """Add `item` if its size, expiry and due time fit this batch. Return whether it was
        added.
        """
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
        """Extend the batch's delay to cover `due_ms`, and return whether that was possible.

        The due times must be close together, and the batch must be due before it expires.
        """
        first_ms, last_ms = min(self._due_first_ms, due_ms), max(self.due_ms, due_ms)
        if not first_ms or last_ms - first_ms > _DUE_GRAIN_MS or 0 < expires_ms <= last_ms:
            return False
        self._due_first_ms, self.due_ms = first_ms, last_ms
        return True


class Batcher[T: BatchItem]:
    """Splits messages into batches, in the order they arrive."""

    def __init__(
        self,
        max_bytes: int = limits.SEND_BATCH,
        max_messages: int = limits.MAX_BATCH_MESSAGES,
    ) -> None:
        """Create a batcher. A message larger than `max_bytes` gets a batch of its own."""
        self._max_bytes = max_bytes
        self._max_messages = max_messages
        self._full: deque[BatchGroup[T]] = deque()
        self._open: BatchGroup[T] | None = None
        self.size = 0
        """The number of bytes that are waiting."""
        self.count = 0
        """The number of messages that are waiting."""

    def add(self, item: T) -> None:
        """Add a message after all others."""
        group = self._open
        if group is None or not group.add(item, self._max_bytes, self._max_messages):
            if group is not None:
                self._full.append(group)
            group = self._open = BatchGroup(item)
        if item.size * 2 > self._max_bytes:
            # A message this large gains little from waiting for others, so we close its batch.
            self._full.append(group)
            self._open = None
        item.group = group
        self.size += item.size
        self.count += item.count

    def discard(self, item: T) -> bool:
        """Remove a message. Return False if `take` has already returned it in a batch."""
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
        """Remove and return the next batch, or None if no batch is ready.

        A full batch is always ready. A partial batch is ready once it has at least as many messages
        as are `unconfirmed`.
        """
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
