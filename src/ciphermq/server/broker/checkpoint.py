"""Checkpoints: the broker's state after a certain record, so that a start replays only the rest.

The state is collected in small steps while the broker keeps running. It must still be the state of
a single moment, since the records after that moment are replayed on top of it. So this is
copy-on-write: before a batch changes, the broker passes it to the `Collector`, which saves the
batch unless it has done so already. Pages (runs of waiting batches that are stored on disk) need no
such care, because they never change on the disk.

Most batches in memory are in only one queue, still have all their messages, and have no delivery
history (see `Pager.is_whole`). The checkpoint writes these batches to pages of its own, even if
they are unacked at the moment. It saves each remaining batch as a COPY record, like those that
compaction writes, and restores the batch by replaying that record.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter
from typing import Final

import msgspec

from ciphermq.server.broker.dedup import SavedSlice
from ciphermq.server.broker.packing import TIME
from ciphermq.server.broker.page_format import PageRow, PageSummary
from ciphermq.server.broker.pages import Pager, between, row_of, summary_of
from ciphermq.server.broker.queues import Queue, QueueEntry, StoredBatch
from ciphermq.server.broker.records import CopiedEntry, CopyRecord, RecordKind, encode
from ciphermq.server.broker.recovery import Recovery, copy_of, crash_records
from ciphermq.server.broker.state import BrokerState
from ciphermq.server.broker.topology import Topology

_STEP: Final = 512
"""The number of batches that a checkpoint saves in one step, which takes about a millisecond."""


class SavedBatch(msgspec.Struct, frozen=True, array_like=True):
    """A batch that a checkpoint saves on its own, instead of as a row in a page of batches."""

    copy: bytes
    """The batch's encoded `CopyRecord`."""
    size: int
    place: bytes
    """The batch's location in the journal (`StoredBatch.place`), as little-endian bytes."""
    crashes: list[bytes]
    """The batch's encoded `CrashRecord` objects."""


class SavedState(msgspec.Struct, frozen=True, array_like=True):
    """The broker's state as it was after the journal record number `lsn`."""

    lsn: int
    topology: bytes
    """An encoded `TopologyRecord`."""
    pages: list[tuple[int, list[PageSummary]]]
    """Each queue's id, with a summary of each of its pages (runs of waiting batches on disk)."""
    batches: list[bytes]
    """The batches that the checkpoint saves individually, in encoded lists that `unpack_batches`
    decodes.
    """
    ended: list[tuple[str, int]]
    """The sender and id of each large payload that is about to be deleted, because no queue holds
    its manifest (the small message that represents the payload) any more.
    """
    seen: list[SavedSlice]
    """The parts of the deduplication table."""


_decode_batches: Final = msgspec.msgpack.Decoder(list[tuple[int, SavedBatch]]).decode


def unpack_batches(saved: SavedState) -> list[SavedBatch]:
    """Return the batches that were saved individually, sorted by sequence number."""
    found = [each for part in saved.batches for each in _decode_batches(part)]
    found.sort(key=itemgetter(0))
    return [batch for _, batch in found]


class Collector:
    """Collects the broker's state as it was when the collector was created.

    The broker must pass every batch to `keep` before it changes that batch.
    """

    def __init__(self, state: BrokerState, topology: Topology, pager: Pager, lsn: int) -> None:
        """Begin to collect the state after `lsn`, the last record that was appended."""
        self.lsn = lsn
        self.failed = False
        """Whether this checkpoint must be abandoned, because a batch changed before its journal
        record was on disk. That is rare, so the next checkpoint is likely to succeed.
        """
        self._state = state
        self._pager = pager
        self._settled = False
        self._topology = topology.snapshot()[1]
        self._pages = pager.summaries()
        self._ended = list(state.payloads.ended(state.durable))
        # The deduplication table is divided into slices, and each slice has the number (lsn) of the
        # journal record that stores it. Copy these numbers now. While the checkpoint is being made,
        # compaction may write a slice to the journal again, which changes its number. The
        # checkpoint must not refer to that newer record, because a crash could lose it.
        self._slices = [(slice_, slice_.lsn) for slice_ in state.dedup.closed()]
        self._left = dict(state.batches)
        self._rows: dict[Queue, list[PageRow]] = {}
        self._batches: list[tuple[int, SavedBatch]] = []
        self._packed: list[bytes] = []
        """The collected batches, encoded. Each step encodes its own batches, because encoding all
        of them at once would block the event loop.
        """
        self._seen: list[SavedSlice] = []

    def keep(self, batch: StoredBatch) -> None:
        """Save a batch for the checkpoint before it changes, unless it is saved already."""
        if self._left.pop(batch.seq, None) is None:
            return
        if not self._settled and (
            batch.seq > self._state.durable or batch.seq in self._pager.copying
        ):
            self.failed = True  # the batch's location in the journal is not known yet
        self._collect(batch)

    def _collect(self, batch: StoredBatch) -> None:
        entry = batch.entries
        if isinstance(entry, QueueEntry) and self._pager.is_whole(entry):
            self._rows.setdefault(entry.queue, []).append(row_of(batch))
            return
        place = batch.place
        saved = SavedBatch(
            encode(copy_of(batch)),
            batch.size,
            place.to_bytes((place.bit_length() + 7) // 8, "little"),
            [encode(record) for record in crash_records(batch)],
        )
        self._batches.append((batch.seq, saved))

    def steps(self) -> Iterator[None]:
        """Collect the state for the checkpoint, yielding after about a millisecond of work.

        Call this only once all records up to `lsn` are on the disk.
        """
        self._settled = True
        while self._left:
            for _ in range(min(_STEP, len(self._left))):
                self._collect(self._left.popitem()[1])
            self._pack()
            yield
        for queue, rows in self._rows.items():
            yield from self._make_pages(queue, rows)
        for slice_, lsn in self._slices:
            if (ref := self._state.dedup.store_slice(slice_)) is not None:
                self._seen.append(SavedSlice(lsn, slice_.oldest_ms, slice_.newest_ms, ref))
            if not len(self._seen) % 16:
                yield

    def _pack(self) -> None:
        if self._batches:
            self._packed.append(encode(self._batches))
            self._batches = []

    def _make_pages(self, queue: Queue, rows: list[PageRow]) -> Iterator[None]:
        """Write the batches `rows` to new pages on disk, which only the checkpoint uses."""
        left = {row[0]: row for row in rows}
        pages = self._pages.setdefault(queue, [])
        for run in list(between(sorted(left), pages, self._pager.most)):
            page = self._pager.page_of(queue, [left.pop(seq) for seq in run])
            pages.append(summary_of(page))
            self._pager.store.free(page.ref)
            yield
        pages.sort(key=itemgetter(0))
        # The batches in `left` went into no new page, because their queue positions fall within the
        # range of an existing page. Pages must not overlap, so these batches are saved
        # individually.
        self._batches += [(seq, _copy_of_row(queue, row)) for seq, row in left.items()]

    def saved(self) -> SavedState:
        """Return the whole state, after all `steps`."""
        self._pack()
        return SavedState(
            self.lsn,
            self._topology,
            [(queue.id, pages) for queue, pages in self._pages.items()],
            self._packed,
            self._ended,
            self._seen,
        )


def _copy_of_row(queue: Queue, row: PageRow) -> SavedBatch:
    seq, batch_id, packed, count, expires_ms, sender, key = row
    batch = StoredBatch(seq, batch_id, sender, key, count, expires_ms, packed)
    copy = CopyRecord(
        seq,
        sender,
        batch.batch_id,
        packed & TIME,
        expires_ms,
        count,
        key,
        [CopiedEntry(queue.id, seq, b"")],
    )
    return SavedBatch(encode(copy), batch.size, batch.place.to_bytes(14, "little"), [])


def restore(
    saved: SavedState, batches: list[SavedBatch], state: BrokerState, recovery: Recovery
) -> None:
    """Restore a saved state and its `batches`, before the records after `saved.lsn` are replayed.

    The caller must restore the deduplication table from `saved.seen` first.
    """
    pager = state.pager
    if pager is None:
        raise LookupError("a checkpoint has pages, and this broker has none")
    recovery.replay(saved.lsn, RecordKind.SNAPSHOT, saved.topology, 0, 0)
    for queue_id, pages in saved.pages:
        for summary in pages:
            pager.restore(state.queues_by_id[queue_id], summary)
    for batch in batches:
        place = int.from_bytes(batch.place, "little")
        recovery.replay(saved.lsn, RecordKind.COPY, batch.copy, batch.size, place)
        for crash in batch.crashes:
            recovery.replay(saved.lsn, RecordKind.ATTEMPT, crash, 0, 0)
    state.payloads.end(saved.ended)
