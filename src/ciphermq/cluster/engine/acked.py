"""Remembers the last batches that a reader has acknowledged, for the order after a lost channel."""

from __future__ import annotations

from collections import deque
from typing import Final

_MAX_SENDERS: Final = 1000


class AckedBatches:
    """The latest batches of all senders together, and the very last one of each."""

    def __init__(self, latest: int) -> None:
        """`latest`: the most batches that are redelivered if their node was cut off from the
        others."""
        self._latest: deque[tuple[str, str]] = deque(maxlen=latest)
        self._last: dict[str, str] = {}
        """The last batch of each sender, oldest first. The sender's next batch names it."""

    def add(self, batch: str, sender: str) -> None:
        """Note a batch by its id."""
        self._latest.append((batch, sender))
        self._last.pop(sender, None)
        self._last[sender] = batch
        if len(self._last) > _MAX_SENDERS:
            del self._last[next(iter(self._last))]

    def senders(self) -> dict[str, str]:
        """Return who has sent each batch, by its id."""
        return {batch: sender for sender, batch in self._last.items()} | dict(self._latest)
