"""Remembers a channel's last acked batches, to order later batches if the channel is lost."""

from __future__ import annotations

from collections import deque
from typing import Final

_MAX_SENDERS: Final = 1000


class AckedBatches:
    """The most recently acknowledged batches overall, and the last one of each sender."""

    def __init__(self, latest: int) -> None:
        """Keep the `latest` most recently acknowledged batches, from all senders together.

        `latest` should be at least the number of batches that RabbitMQ can redeliver after the node
        that delivered them was cut off from its cluster.
        """
        self._latest: deque[tuple[str, str]] = deque(maxlen=latest)
        self._last: dict[str, str] = {}
        """The id of each sender's last acknowledged batch, with the least recently active sender
        first. It is needed because the sender's next batch names this batch as its predecessor.
        """

    def add(self, batch: str, sender: str) -> None:
        """Record an acknowledged batch by its id."""
        self._latest.append((batch, sender))
        self._last.pop(sender, None)
        self._last[sender] = batch
        if len(self._last) > _MAX_SENDERS:
            del self._last[next(iter(self._last))]

    def senders(self) -> dict[str, str]:
        """Return the sender of each remembered batch, by batch id."""
        return {batch: sender for sender, batch in self._last.items()} | dict(self._latest)
