"""Remembers the batches that were most recently acknowledged on an AMQP channel.

If the channel is lost, the batches on the next channel may have to be put back in order (see
`order`). That needs to know which earlier batches have already been delivered.
"""

from __future__ import annotations

from collections import deque
from typing import Final

_MAX_SENDERS: Final = 1000


class AckedBatches:
    """The most recently acknowledged batches overall, and the last one of each sender."""

    def __init__(self, latest: int) -> None:
        """Create the record. `latest` is how many batches it keeps, from all senders together.

        If a node is cut off from its cluster, recent acks can be lost, and RabbitMQ then redelivers
        those batches. `latest` should be large enough to cover all of them.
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
