"""Takes messages out of waiting rows and failed entries, and deletes those that become empty.

A row or an entry can hold several messages, and has a bitmap of those that still belong to it. Bit
*i* stands for the message whose id is the row's id (its `base`) with the index *i*.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from ciphermq.client.outbox.retained import failed_payloads
from ciphermq.database.index_hints import and_among
from ciphermq.database.operations import Operation, Sql, for_any, for_rows, together
from ciphermq.protocol import ids
from ciphermq.protocol.bitmap import Bitmap

# ruff: noqa: S608 - only constants are put into statements


def encode_bits(bits: Bitmap) -> bytes:
    """Encode a bitmap so that it can be decoded without knowing the row's message count."""
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def decode_bits(data: bytes) -> Bitmap:
    """Decode a stored bitmap. Unlike in `protocol.bitmap`, empty bytes mean no message."""
    return int.from_bytes(data, "little")


def by_row(message_ids: Iterable[str]) -> dict[bytes, Bitmap]:
    """Group message ids by row: return a bitmap of the named messages for each row id."""
    asked: defaultdict[bytes, Bitmap] = defaultdict(int)
    for base, index in map(ids.parse_message_id, message_ids):
        asked[base] |= 1 << index
    return asked


class Remainders:
    """Collects changes to waiting rows and failed entries, and writes them all at once."""

    def __init__(self) -> None:
        self._emptied_waiting: list[int] = []
        self._waiting: list[tuple[int, bytes, int]] = []
        self._emptied_failed: dict[int, bytes] = {}
        self._failed: list[tuple[int, bytes, int]] = []

    def of_waiting(self, seq: int, count: int, bits: Bitmap, size: int) -> None:
        """Note that only the messages in `bits` still wait in a row of `count` messages.

        `size` is the length of the row's stored bitmap, in bytes.
        """
        if bits:
            # Keep the bitmap's length, so that SQLite need not rewrite the row's body.
            settled = max(0, count - bits.bit_count())
            self._waiting.append((seq, bits.to_bytes(size, "little"), settled))
        else:
            self._emptied_waiting.append(seq)

    def of_failed(self, seq: int, base: bytes, bits: Bitmap) -> None:
        """Note that only the messages `bits` remain in a failed entry."""
        if bits:
            self._failed.append((seq, encode_bits(bits), bits.bit_count()))
        else:
            self._emptied_failed[seq] = base

    def store(self, *other_writes: Sql | None) -> Operation[None]:
        """Update the rows, delete those without remaining messages, and run `other_writes` too."""
        among = "WHERE seq = ANY ($1::bigint[])"
        each = (
            "FROM unnest($1::bigint[], $2::bytea[], $3::bigint[]) AS t (its_seq, rest, number)"
            " WHERE seq = its_seq" + and_among("seq", "$1::bigint[]")
        )
        yield from together(
            for_any(f"DELETE FROM ciphermq_outbox_waiting {among}", self._emptied_waiting),
            for_any(f"DELETE FROM ciphermq_outbox_failed {among}", list(self._emptied_failed)),
            for_rows(
                f"UPDATE ciphermq_outbox_waiting SET unsettled = rest, settled = number {each}",
                self._waiting,
            ),
            for_rows(
                f"UPDATE ciphermq_outbox_failed SET bits = rest, count = number {each}",
                self._failed,
            ),
            *other_writes,
        )
        if self._emptied_failed:
            yield from failed_payloads.release(list(self._emptied_failed.values()))
