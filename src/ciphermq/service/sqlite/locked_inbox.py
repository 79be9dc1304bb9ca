"""An Inbox in SQLite that the threads of a handler with `transaction=False` can share."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Sequence

from ciphermq.client.inbox.sqlite_inbox import Inbox
from ciphermq.client.receiving.acks import AckFlusher, BatchAcks
from ciphermq.client.receiving.messages import Batch, Message
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.client.receiving.seen_numbers import SeenStreams, Sighting
from ciphermq.protocol.bitmap import Bitmap


class LockedInbox(Inbox):
    """An Inbox whose SQLite connection several threads can share. The methods that a receiver calls
    take a lock, so that one thread at a time uses the connection.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection_lock = threading.RLock()
        super().__init__(connection)

    def is_thread_safe(self) -> bool:
        return True

    def admit(self, arrivals: Sequence[UnsealedBatch], flusher: AckFlusher) -> list[Batch]:
        with self._connection_lock:
            return super().admit(arrivals, flusher)

    def knows(self, arrival: UnsealedBatch) -> bool:
        with self._connection_lock:
            return super().knows(arrival)

    def has_done(self, message: Message) -> bool:
        with self._connection_lock:
            return super().has_done(message)

    def finish(
        self, done: Sequence[tuple[BatchAcks, Bitmap]], sightings: Sequence[Sighting] = ()
    ) -> None:
        with self._connection_lock:
            super().finish(done, sightings)

    def review[T](
        self, queue: str, sightings: Sequence[Sighting], change: Callable[[SeenStreams], T]
    ) -> T:
        with self._connection_lock:
            return super().review(queue, sightings, change)
