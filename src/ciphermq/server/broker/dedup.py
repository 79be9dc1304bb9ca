"""Deduplicates publishes.

Batches are remembered by (client, batch id) for a time window, with a fingerprint of their bytes.
The fingerprint distinguishes a duplicate from another batch with the same id. Batches are stored in
*slices* of up to a second or two. A slice expires as a whole, and is written to the journal again
as a whole before compaction deletes the journal segment that holds its records.

A slice stores its batches in rows of equal size, and an index leads to them::

    index   a bucket for each value of some bits of an id's hash, with an entry for each id: 16
            other bits, the row, and the number of the slice
    row     id, fingerprint, client

A checkpoint writes the slices to the disk, and their rows are then dropped from memory. Only the
index stays, with about ten bytes for each batch. The index alone recognises nearly all new ids as
new, so rows are read back only for a duplicate, and for one new id in 2,000.

An expired slice leaves its entries in the index. These stale entries are removed when the next
entry is added to the same bucket. Clients choose the ids, so the index uses Python's built-in hash
of bytes, which has a random key in each process. So no client can pick ids that all fall into one
bucket, or that each cause a read from disk.

`python -m bench tables` compares this design with hash tables in mapped files, SQLite and LMDB.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final, Protocol

import msgspec

from ciphermq.server.broker.records import DedupRecord

_SLICE_ENTRIES: Final = 1024
_SLICES: Final = 16
"""The deduplication table is divided into slices, which are groups of batch ids that expire
together. A full table has at least this many slices. An overflow drops the oldest slice, so it
forgets at most a sixteenth of the batches.
"""
_SLICE_MS: Final = 2000
_ID_SIZE: Final = 16
"""The size in bytes of an id, and of a fingerprint."""
_WHOLE: Final = 2 * _ID_SIZE
_ROW: Final = _WHOLE + 2
_FORGOTTEN: Final = b"\xff\xff"
"""Marks a row of the deduplication table as deleted. It replaces the row's client number."""
_MAX_ROWS: Final = 0xFFFF
"""The most rows that one slice (a part of the deduplication table) can have, because an index entry
has two bytes for the row. This also keeps the number of the slice's clients within two bytes.
"""

_INDEX: Final = Struct(">HHI")
"""The layout of an entry in the deduplication table's index: 16 bits of a batch id's hash (the
tag), the number of the batch's row, and the number of the `Slice` that contains the row.
"""
_ENTRY: Final = _INDEX.size
_TAG: Final = Struct(">H")
_TAG_SHIFT: Final = 40
"""Each entry in the index stores 16 bits of its batch id's hash (the tag). This is the position of
the tag's lowest bit in the hash. The bits that choose the entry's bucket all lie below it.
"""
_NUMBER: Final = 0xFFFFFFFF
_SHORT: Final = 8 * _ENTRY
"""When an entry is added to a bucket of the deduplication index, the bucket's expired entries are
removed first. That clean-up is skipped for a bucket of at most this many bytes.
"""
_BUCKET_ENTRIES: Final = 32
"""The approximate number of entries in a bucket of the index when the table is full."""

Ref = tuple[int, int, int, int]


class SliceStore(Protocol):
    """Stores completed parts of the deduplication table (`Slice` objects) on disk."""

    def write(self, data: bytes) -> Ref:
        """Store a `Slice`. This never fails: if the disk is full, the data stays in memory."""

    def read(self, ref: Ref) -> bytes:
        """Return a stored `Slice`. If this raises `Unavailable`, the broker must stop."""

    def free(self, ref: Ref) -> None:
        """Note that the broker no longer needs a stored `Slice`. A checkpoint may still need it."""


class Slice:
    """A part of the deduplication table: the batches published within a second or two."""

    __slots__ = ("clients", "count", "lsn", "newest_ms", "number", "oldest_ms", "ref", "rows")

    def __init__(self, number: int, lsn: int, now: int) -> None:
        self.number = number
        self.lsn = lsn
        """The number of the first journal record that contains any of the slice's batches."""
        self.oldest_ms = now
        self.newest_ms = now
        self.clients: dict[str, bytes] = {}
        """Maps each client's name to a two-byte number, counted from 0. The slice has a row for
        each batch, and the row stores this number in place of the name of the batch's sender.
        """
        self.rows = bytearray()
        self.count = 0
        """How many batches the slice contains, not counting those that `Dedup.forget` has removed.
        """
        self.ref: Ref | None = None
        """Where the slice is stored, or None if it is only in memory.

        Once the slice is stored, `clients` and `rows` are empty.
        """


class Dedup:
    """The deduplication table: the batches published within the last `window_ms`."""

    def __init__(self, window_ms: int, most: int) -> None:
        self._window = window_ms
        self._most = most
        self._slice_entries = min(_SLICE_ENTRIES, max(1, most // _SLICES))
        self._slices: deque[Slice] = deque()
        self._numbered: dict[int, Slice] = {}
        self._last_number = 0
        self._closed = True
        self._mask = (1 << max(4, (most // _BUCKET_ENTRIES).bit_length())) - 1
        self._index = [b""] * (self._mask + 1)
        self.store: SliceStore | None = None
        """Where parts of the table go on disk, or None if the whole table stays in memory."""
        self._last_read: tuple[Ref | None, list[str], bytes] = (None, [], b"")
        """The part of the table that was last read from disk. It is cached, because a client that
        resends its unconfirmed batches needs the same part many times.
        """
        self.overflow = 0
        """How many batches were forgotten before the window ended, because the table was full."""
        self.entries = 0
        self._offset_ms = 0
        """The time of day minus the monotonic time, see `set_offset`."""

    def set_offset(self, offset_ms: int) -> None:
        """Shift the stored times after the system clock has jumped, so that ages stay the same.

        `offset_ms` is the time of day minus the monotonic time. Callers pass monotonic times to the
        other methods, but the table stores times of day, because it outlives the process.
        """
        jump_ms, self._offset_ms = offset_ms - self._offset_ms, offset_ms
        for slice_ in self._slices:
            slice_.oldest_ms += jump_ms
            slice_.newest_ms += jump_ms

    # --- finding ------------------------------------------------------------------------------

    def find(self, client: str, batch_id: int) -> int | None:
        """Return the fingerprint of the client's batch with that id; None if not remembered."""
        key = batch_id.to_bytes(_ID_SIZE, "big")
        found = self._locate(client, key)
        if found is None:
            return None
        slice_, at = found
        return int.from_bytes(self._contents(slice_)[1][at + _ID_SIZE : at + _WHOLE], "big")

    def slice_of(self, client: str, batch_id: int) -> Slice | None:
        """Return the part of the table that has the client's batch; None if not remembered."""
        found = self._locate(client, batch_id.to_bytes(_ID_SIZE, "big"))
        return None if found is None else found[0]

    def _locate(self, client: str, key: bytes) -> tuple[Slice, int] | None:
        """Return the part of the table that has the batch id `key`, and the row's byte offset."""
        mixed = hash(key)
        bucket, tag = self._index[mixed & self._mask], _TAG.pack(mixed >> _TAG_SHIFT & _MAX_ROWS)
        at = bucket.find(tag)
        while at >= 0:
            if not at % _ENTRY:
                _, row, number = _INDEX.unpack_from(bucket, at)
                slice_ = self._numbered.get(number)
                if slice_ is not None and self._has(slice_, row * _ROW, client, key):
                    return slice_, row * _ROW
            at = bucket.find(tag, at + 1)
        return None

    def _has(self, slice_: Slice, at: int, client: str, key: bytes) -> bool:
        """Whether the row at byte offset `at` belongs to this client and batch id."""
        clients, rows = self._contents(slice_)
        if not rows.startswith(key, at):
            return False
        number = rows[at + _WHOLE : at + _ROW]
        if isinstance(clients, dict):
            return clients.get(client) == number
        return number != _FORGOTTEN and clients[int.from_bytes(number, "big")] == client

    def _contents(self, slice_: Slice) -> tuple[dict[str, bytes] | list[str], bytes | bytearray]:
        """Return the client names and the rows of a part of the table, from memory or disk.

        A stored slice keeps its clients in a list, in the order of their numbers: with a thousand
        clients, building a dict would take longer than the rest of the lookup.
        """
        if slice_.ref is None or self.store is None:
            return slice_.clients, slice_.rows
        if self._last_read[0] != slice_.ref:
            stored = _decode(self.store.read(slice_.ref))
            self._last_read = slice_.ref, stored.clients, stored.rows
        return self._last_read[1:]

    # --- coming and going ---------------------------------------------------------------------

    def add(self, client: str, batch_id: int, fingerprint: int, lsn: int, now: int) -> None:
        """Remember a batch that the journal record `lsn` has published."""
        now += self._offset_ms
        slice_ = self._slices[-1] if self._slices else None
        if (
            slice_ is None
            or self._closed
            or len(slice_.rows) >= self._slice_entries * _ROW
            or now - slice_.oldest_ms > _SLICE_MS
        ):
            slice_ = self._begin(lsn, now)
            self._closed = False
        self._put(
            slice_,
            client,
            batch_id.to_bytes(_ID_SIZE, "big"),
            fingerprint.to_bytes(_ID_SIZE, "big"),
        )
        slice_.newest_ms = max(slice_.newest_ms, now)
        while self.entries > self._most and len(self._slices) > 1:
            self.overflow += self._expire()

    def _begin(self, lsn: int, now: int) -> Slice:
        self._last_number = self._last_number + 1 & _NUMBER
        slice_ = Slice(self._last_number, lsn, now)
        self._slices.append(slice_)
        self._numbered[slice_.number] = slice_
        return slice_

    def _put(self, slice_: Slice, client: str, key: bytes, fingerprint: bytes) -> None:
        number = slice_.clients.get(client)
        if number is None:
            number = slice_.clients[client] = len(slice_.clients).to_bytes(2, "big")
        row = len(slice_.rows) // _ROW
        slice_.rows += key + fingerprint + number
        slice_.count += 1
        self.entries += 1
        self._add_to_index(key, row, slice_.number)

    def _add_to_index(self, key: bytes, row: int, number: int) -> None:
        """Add an index entry. If its bucket is long, first drop expired entries from the front."""
        mixed = hash(key)
        spot = mixed & self._mask
        bucket = self._index[spot]
        while len(bucket) > _SHORT and int.from_bytes(bucket[4:8], "big") not in self._numbered:
            bucket = bucket[_ENTRY:]
        self._index[spot] = bucket + _INDEX.pack(mixed >> _TAG_SHIFT & _MAX_ROWS, row, number)

    def _remove_from_index(self, key: bytes, row: int, number: int) -> None:
        """Remove an index entry.

        A sender resends a batch that was refused because the disk was full. If the index entries of
        refused batches stayed, each attempt would lengthen the search for that batch's id.
        """
        mixed = hash(key)
        spot = mixed & self._mask
        bucket = self._index[spot]
        entry = _INDEX.pack(mixed >> _TAG_SHIFT & _MAX_ROWS, row, number)
        for at in range(0, len(bucket), _ENTRY):
            if bucket.startswith(entry, at):
                self._index[spot] = bucket[:at] + bucket[at + _ENTRY :]
                break

    def forget(self, client: str, batch_id: int) -> None:
        """Remove a batch from the deduplication table, because storing the batch has failed."""
        key = batch_id.to_bytes(_ID_SIZE, "big")
        while (found := self._locate(client, key)) is not None:
            slice_, at = found
            if slice_.ref is not None:
                clients, rows = self._contents(slice_)
                slice_.clients = {
                    name: number.to_bytes(2, "big") for number, name in enumerate(clients)
                }
                slice_.rows = bytearray(rows)
                self._free(slice_)
            slice_.rows[at + _WHOLE : at + _ROW] = _FORGOTTEN
            self._remove_from_index(key, at // _ROW, slice_.number)
            slice_.count -= 1
            self.entries -= 1

    def _expire(self) -> int:
        """Forget the deduplication table's oldest slice; return how many batches it contained."""
        slice_ = self._slices.popleft()
        del self._numbered[slice_.number]
        self.entries -= slice_.count
        self._free(slice_)
        if not self._slices:
            self._index = [b""] * len(self._index)
        return slice_.count

    def _free(self, slice_: Slice) -> None:
        if slice_.ref is not None and self.store is not None:
            self.store.free(slice_.ref)
        slice_.ref = None

    def sweep(self, now: int) -> bool:
        """Forget the oldest group of batches if it has expired; return whether it had."""
        deadline = self.next_deadline()
        if deadline is None or deadline > now:
            return False
        self._expire()
        return True

    def next_deadline(self) -> int | None:
        """Return when `sweep` next has something to do."""
        return self._slices[0].newest_ms + self._window - self._offset_ms if self._slices else None

    # --- in the journal -----------------------------------------------------------------------

    def before(self, lsn: int) -> Iterator[Slice]:
        """Return the slices that may depend on a journal record from before the record `lsn`.

        A slice is a part of the deduplication table: a group of batch ids that expire together. No
        further batch is added to the returned slices.
        """
        # Compaction calls this at each of its steps, and takes more steps the more slices there
        # are. If every call closed the newest slice, each compaction would leave more slices for
        # the next one, and the table would break up into ever more and ever smaller slices.
        if self._slices and self._slices[-1].lsn < lsn:
            self._closed = True
        return (slice_ for slice_ in list(self._slices) if slice_.lsn < lsn and slice_.count)

    def record(self, slice_: Slice, without: Iterable[tuple[str, int]] = ()) -> DedupRecord:
        """Return a journal record with the batches that one part of the table remembers.

        `without` has the client and the id of each batch that the record must leave out.
        """
        left_out = {(client, batch_id.to_bytes(_ID_SIZE, "big")) for client, batch_id in without}
        numbered, rows = self._contents(slice_)
        clients, rows = list(numbered), bytes(rows)
        parts: dict[str, list[bytes]] = {}
        for at in range(0, len(rows), _ROW):
            number = rows[at + _WHOLE : at + _ROW]
            if number != _FORGOTTEN:
                client = clients[int.from_bytes(number, "big")]
                if not left_out or (client, rows[at : at + _ID_SIZE]) not in left_out:
                    parts.setdefault(client, []).append(rows[at : at + _WHOLE])
        return DedupRecord(
            slice_.newest_ms, {client: b"".join(each) for client, each in parts.items()}
        )

    def replay(self, record: DedupRecord, lsn: int) -> None:
        """Add the batches that a journal record of the deduplication table lists."""
        slice_ = self._begin(lsn, record.newest_ms)
        for client, packed in record.seen.items():
            for at in range(0, len(packed), _WHOLE):
                key = packed[at : at + _ID_SIZE]
                # The table may know the batch already. Compaction writes this record before it
                # deletes the batch's original record. If a crash came in between, the journal has
                # both.
                if self._locate(client, key) is None:
                    if len(slice_.rows) == _MAX_ROWS * _ROW:
                        slice_ = self._begin(lsn, record.newest_ms)
                    self._put(slice_, client, key, packed[at + _ID_SIZE : at + _WHOLE])
        self._closed = True

    def recovered(self, now: int) -> None:
        """After a replay, sort the remembered batches by time, and forget the expired ones."""
        # If the clock was ahead, a slice (a group of batch ids) may be dated in the future. Slices
        # expire in order, so that slice would delay the expiry of all later ones. So give it the
        # present time.
        for slice_ in self._slices:
            slice_.newest_ms = min(slice_.newest_ms, now + self._offset_ms)
        self._slices = deque(sorted(self._slices, key=lambda slice_: slice_.newest_ms))
        self._closed = True
        while self.sweep(now):
            pass

    # --- in checkpoints -----------------------------------------------------------------------

    def closed(self) -> list[Slice]:
        """Return the deduplication table's non-empty slices, for a checkpoint.

        Batches that are published after this call go into a new slice.
        """
        self._closed = True
        return [slice_ for slice_ in self._slices if slice_.count]

    def store_slice(self, slice_: Slice) -> Ref | None:
        """Move a part of the table to the disk, unless it is there already; return its location.

        The part must come from `closed`. Returns None if it has expired, or if there is no store.
        """
        if self.store is None or self._numbered.get(slice_.number) is not slice_:
            return None
        if slice_.ref is None:
            slice_.ref = self.store.write(
                _encode(_StoredSlice(list(slice_.clients), bytes(slice_.rows)))
            )
            slice_.clients, slice_.rows = {}, bytearray()
        return slice_.ref

    def restore(self, slice_: SavedSlice, data: bytes) -> None:
        """Restore a slice of the table from a checkpoint. `data` holds the slice's stored rows."""
        stored = _decode(data)
        restored = self._begin(slice_.lsn, slice_.oldest_ms)
        restored.newest_ms, restored.ref = slice_.newest_ms, slice_.ref
        rows = stored.rows
        # There may be a million rows, so `_add_to_index` is inlined here.
        index, mask, pack, number = self._index, self._mask, _INDEX.pack, restored.number
        for row, at in enumerate(range(0, len(rows), _ROW)):
            if rows.startswith(_FORGOTTEN, at + _WHOLE):
                continue
            mixed = hash(rows[at : at + _ID_SIZE])
            index[mixed & mask] += pack(mixed >> _TAG_SHIFT & _MAX_ROWS, row, number)
            restored.count += 1
        self.entries += restored.count
        self._closed = True


class SavedSlice(msgspec.Struct, frozen=True, array_like=True):
    """A checkpoint's description of a `Slice` of the deduplication table, with the same fields."""

    lsn: int
    oldest_ms: int
    newest_ms: int
    ref: Ref


class _StoredSlice(msgspec.Struct, frozen=True, array_like=True):
    clients: list[str]
    rows: bytes


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(_StoredSlice).decode
