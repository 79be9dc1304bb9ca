"""Buffers the metadata of 1.x messages in memory, until it is written to the catalog's database."""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec

from ciphermq.protocol.v1_format import internal_id
from ciphermq.server.catalog.pending import PendingMetadata
from ciphermq.v1.catalog.interface import V1Publication


class MessageRow(msgspec.Struct):
    """Buffered changes to a 1.x message's row. None means that a column doesn't change.

    The fields are in the order of the table's columns.
    """

    internal_id: bytes
    message_id: str | None = None
    client: str | None = None
    exchange: str | None = None
    routing_key: str | None = None
    sent_ms: int | None = None
    delivered_ms: int | None = None
    """The time of the first delivery."""
    acked_ms: int | None = None
    """The time of the last ack."""
    noted_ms: int = 0
    missed_at: float | None = None
    """When a flush first found that this message has no row in the database. Not a column."""
    duplicate: bool = False
    """Whether the broker had already stored the message before this publish. Not a column."""


class PendingV1Rows:
    """Merges the publish, deliveries and acks of each message into one buffered row."""

    def __init__(self, pending: PendingMetadata) -> None:
        self._pending = pending

    def publish(self, publication: V1Publication) -> bool:
        """Record who published a message, and return whether that was recorded.

        It is not recorded if the buffer is full, or already has a publish with the same id.
        """
        with self._pending.lock:
            row = self._row(internal_id(publication.message_id), publication.published_ms)
            if row is None or row.message_id is not None:
                return False
            row.message_id = publication.message_id
            row.client = publication.client
            row.exchange = publication.exchange
            row.routing_key = publication.routing_key
            row.sent_ms = publication.published_ms
            row.duplicate = publication.duplicate
            return True

    def event(self, event: str, message: bytes, at_ms: int) -> bool:
        """Record a delivery or an ack. Return False for other events, or if the buffer is full."""
        with self._pending.lock:
            if event == "delivered":
                if row := self._row(message, at_ms):
                    row.delivered_ms = row.delivered_ms or at_ms
                    return True
            elif event == "acked" and (row := self._row(message, at_ms)):
                row.acked_ms = at_ms
                return True
            return False

    def restore(self, rows: list[MessageRow]) -> None:
        """Buffer deliveries and acks again whose messages have no row in the database yet."""
        with self._pending.lock:
            for old in rows:
                row = self._pending.restore_message_row(old.internal_id, old)
                row.delivered_ms = old.delivered_ms or row.delivered_ms
                row.acked_ms = row.acked_ms or old.acked_ms
                row.missed_at = old.missed_at

    def _row(self, message: bytes, at_ms: int) -> MessageRow | None:
        row = self._pending.message_row(message, MessageRow)
        if row is not None:
            row.noted_ms = max(row.noted_ms, at_ms)
        return row


def timestamp(at_ms: int | None) -> str | None:
    """Format a time as 1.x stores it: RFC 3339 in UTC, which sorts by time as text."""
    if at_ms is None:
        return None
    return datetime.fromtimestamp(at_ms / 1000, UTC).isoformat(timespec="milliseconds")
