"""A bounded buffer of metadata that is not yet written.

The event loop adds to the buffer, and the catalog takes groups of rows from it. All of a batch's
events within one flush interval become one row. That often covers the batch's whole life.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple

import msgspec

from ciphermq._common import limits
from ciphermq.protocol.v1_format import is_internal_id
from ciphermq.server.catalog.interface import CatalogExtension, Publication


class BatchRow(msgspec.Struct):
    """Changes to a batch's row, in the order of the columns. A field that is None is unchanged."""

    batch_id: bytes
    client: str | None = None
    exchange: str | None = None
    routing_key: str | None = None
    messages: int | None = None
    size: int | None = None
    published_ms: int | None = None
    delivered: int = 0
    first_delivered_ms: int | None = None
    last_delivered_ms: int | None = None
    acked: int = 0
    first_acked_ms: int | None = None
    last_acked_ms: int | None = None
    dead: int = 0
    first_dead_ms: int | None = None
    last_dead_ms: int | None = None
    conflicts: int = 0
    noted_ms: int = 0


class PendingRows(NamedTuple):
    """A group of rows that are written together."""

    batches: list[BatchRow]
    messages: list[Any]
    """The rows for messages of CipherMQ 1.x clients. Only the extension for 1.x knows their format.
    """

    @property
    def rows(self) -> int:
        """The number of rows, for batches and for 1.x messages together."""
        return len(self.batches) + len(self.messages)


class PendingMetadata:
    """Collects changes to at most `capacity` rows; further ones are dropped and counted."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._batches: dict[bytes, BatchRow] = {}
        self._messages: dict[bytes, Any] = {}
        self._in_flight = 0
        self.lock = threading.Lock()
        """Held while a row is changed, because the catalog's thread may take the row at any
        time.
        """
        self.dropped = 0

    def __len__(self) -> int:
        """The number of rows that are buffered, or taken and not yet written."""
        return len(self._batches) + len(self._messages) + self._in_flight

    def publish(self, publication: Publication) -> None:
        """Record who published a batch. If several clients use one batch id, the first is recorded.

        Only a malicious client would reuse another client's id, so that is counted as a conflict.
        """
        with self.lock:
            row = self._batch(publication.batch_id, publication.published_ms)
            if row is None:
                return
            if row.client is not None:
                row.conflicts += row.client != publication.client
                return
            row.client = publication.client
            row.exchange = publication.exchange
            row.routing_key = publication.routing_key
            row.messages = publication.messages
            row.size = publication.size
            row.published_ms = publication.published_ms

    def event(self, event: str, batch_id: bytes, messages: int, at_ms: int) -> None:
        """Record an engine's event; ignore kinds that have no column."""
        with self.lock:
            if event == "delivered":
                if row := self._batch(batch_id, at_ms):
                    row.delivered += messages
                    row.first_delivered_ms = row.first_delivered_ms or at_ms
                    row.last_delivered_ms = at_ms
            elif event == "acked":
                if row := self._batch(batch_id, at_ms):
                    row.acked += messages
                    row.first_acked_ms = row.first_acked_ms or at_ms
                    row.last_acked_ms = at_ms
            elif event == "dead" and (row := self._batch(batch_id, at_ms)):
                row.dead += messages
                row.first_dead_ms = row.first_dead_ms or at_ms
                row.last_dead_ms = at_ms

    def message_row[R](self, internal_id: bytes, new_row: Callable[[bytes], R]) -> R | None:
        """Return a 1.x message's row, which is added if necessary; None if the buffer is full.

        The caller holds `lock`.
        """
        row: R | None = self._messages.get(internal_id)
        if row is None and self._admit():
            row = self._messages[internal_id] = new_row(internal_id)
        return row

    def restore_message_row[R](self, internal_id: bytes, taken: R) -> R:
        """Put a row that `take` has removed back into the buffer; return the row now buffered.

        The row describes a message of a CipherMQ 1.x client. If the buffer has a newer row for the
        same message, that row is returned, and the caller must merge `taken` into it. The caller
        must hold `lock`.
        """
        self._in_flight -= 1
        row: R = self._messages.setdefault(internal_id, taken)
        return row

    def take(self, limit: int | None = None) -> PendingRows:
        """Take the oldest rows, at most `limit`; the caller must call `done` after writing them."""
        with self.lock:
            if limit is None or len(self._batches) + len(self._messages) <= limit:
                group = PendingRows(list(self._batches.values()), list(self._messages.values()))
                self._batches, self._messages = {}, {}
            else:
                batches = _pop_oldest(self._batches, limit)
                group = PendingRows(batches, _pop_oldest(self._messages, limit - len(batches)))
            self._in_flight += group.rows
        return group

    def done(self, rows: int) -> None:
        """Note that some rows from `take` were written or discarded. `rows` is how many."""
        with self.lock:
            self._in_flight -= rows

    def _admit(self) -> bool:
        """Return whether another row fits. If it doesn't, count the row as dropped."""
        if len(self._batches) + len(self._messages) + self._in_flight < self._capacity:
            return True
        self.dropped += 1
        return False

    def _batch(self, batch_id: bytes, at_ms: int) -> BatchRow | None:
        row = self._batches.get(batch_id)
        if row is None:
            if not self._admit():
                return None
            row = self._batches[batch_id] = BatchRow(batch_id)
        row.noted_ms = max(row.noted_ms, at_ms)
        return row


class MetadataNotes:
    """The base class of all catalogs. It buffers metadata, unless the retention is 0 days."""

    extension: CatalogExtension | None

    def __init__(self, metadata_days: float, max_pending: int) -> None:
        self.retention_ms = int(metadata_days * limits.DAY * 1000)
        self.pending = PendingMetadata(max_pending)

    def note_published(self, publication: Publication) -> None:
        """Record who published a batch; the row is written later."""
        if self.retention_ms:
            self.pending.publish(publication)

    def note_event(self, event: str, batch_id: bytes, messages: int, at_ms: int) -> None:
        """Record a batch's event. An event of a 1.x message goes to the extension instead."""
        if not self.retention_ms:
            return
        if not is_internal_id(batch_id):
            self.pending.event(event, batch_id, messages, at_ms)
        elif self.extension is not None:
            self.extension.note_event(event, batch_id, at_ms)

    def spool_notes(self) -> None:
        """Make the extension's metadata survive a kill of the server."""
        if self.extension is not None:
            self.extension.spool_notes()


def _pop_oldest[R](rows: dict[bytes, R], limit: int) -> list[R]:
    return [rows.pop(name) for name in list(islice(rows, limit))]
