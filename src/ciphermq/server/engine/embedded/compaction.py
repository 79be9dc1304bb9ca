"""Compaction: deletes the oldest journal segment, after copying its live batches to the end.

A batch is live while any queue holds it. Compaction works in small steps and waits until each is
durable, so that publishes and deliveries go on meanwhile and get their share of the disk. A batch
that is acked during its copying is either not copied, or its ack comes after the copy in the log,
where a replay finds it.

On a full disk the copies use the journal's reserve of disk space. Compaction pauses whenever the
copies would use up the reserve, because the broker would then stop, and nobody could consume or
purge.

Waiting batches that have left memory for pages on disk are copied one page at a time, and then go
into a new page.

If a batch's bytes are damaged, only its metadata is copied. So the loss stays visible among the
dead letters, with the sender and the id. It is also logged and counted.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import JournalError, PayloadDamaged, Refused
from ciphermq.server.broker import Broker
from ciphermq.server.broker.queues import StoredBatch
from ciphermq.server.engine.embedded.payload_cache import PayloadCache, segment_of
from ciphermq.server.journal import Journal, Location

_STEP_BATCHES: Final = 256
_STEP_BYTES: Final = limits.MIB
_STEP_SLICES: Final = 16
_DEDUP_BYTES: Final = 40
"""The bytes that the journal needs to remember one batch for deduplication: the batch's id and
fingerprint, and a share of its sender's name.
"""

_log = get_logger("engine")


class Segments:
    """Where the log's segments begin, and how many batches have their bytes in each."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._starts: deque[int] = deque()
        self._live: Counter[int] = Counter()
        self._lost: dict[int, int] = {}

    def began(self, lsn: int) -> None:
        """Note that the record `lsn` is the first of a new segment."""
        self._starts.append(lsn)

    def end_of_oldest(self, last_lsn: int) -> int:
        """Return a record number that is higher than all those in the oldest segment."""
        return self._starts[1] if len(self._starts) > 1 else last_lsn + 1

    def dropped_oldest(self, segment: int) -> None:
        """Note that the oldest segment was deleted."""
        self._starts.popleft()
        self._live.pop(segment, None)

    def took(self, location: Location) -> None:
        """Note that a batch's bytes are stored at `location`."""
        self._live[location.segment] += 1

    def changed(self, segment: int, batches: int, size: int) -> None:
        """Change a segment's count of needed batches and bytes. Both numbers may be negative."""
        self._live[segment] += batches
        self._journal.count_live(segment, batches, size)

    def freed(self, location: Location) -> None:
        """Note that no batch needs the bytes at `location` any more."""
        self._live[location.segment] -= 1
        self._journal.release(location)

    def lost(self, seq: int, lsn: int) -> None:
        """Note that the batch `seq` has lost its bytes to damage.

        Only its metadata is left, in the journal record `lsn`.
        """
        self._lost[seq] = lsn

    def finished(self, seq: int, location: Location | None) -> None:
        """Note that a batch is no longer needed. `location` is where its bytes are, if anywhere."""
        if location is not None:
            self.freed(location)
        elif self._lost:
            self._lost.pop(seq, None)

    def live_in(self, segment: int) -> int:
        """Return how many batches have their bytes in a segment."""
        return self._live[segment]

    def batches_in(
        self, segment: int, end: int, batches: Iterator[StoredBatch], *, paged: int = 0
    ) -> list[int]:
        """Return the sequence numbers of the in-memory batches that are stored in a segment.

        `paged` says how many more batches the segment holds that are not in memory, because they
        have moved to pages on disk.

        The result also includes batches whose bytes were lost to damage, if their last record is
        before the record number `end`. `batches` is in the order of the log, where the oldest
        segment comes first, so the search is short.
        """
        found = [seq for seq, lsn in self._lost.items() if lsn < end]
        left = self._live[segment] - paged + len(found)
        while len(found) < left:
            batch = next(batches, None)
            if batch is None:
                break
            if segment_of(batch.place) == segment:
                found.append(batch.seq)
        return found


class Compactor:
    """Compacts the journal while there is a segment to drop."""

    def __init__(
        self,
        broker: Broker,
        journal: Journal,
        payloads: PayloadCache,
        segments: Segments,
        copies: dict[int, int],
        *,
        synced: Callable[[], Awaitable[None]],
        last_lsn: Callable[[], int],
        now: Callable[[], int],
    ) -> None:
        self._broker = broker
        self._journal = journal
        self._payloads = payloads
        self._segments = segments
        self._copies = copies
        self._synced = synced
        self._last_lsn = last_lsn
        self._now = now
        self._task: asyncio.Task[None] | None = None
        self._stopped = False
        self.copied = 0
        """Batches that compaction has copied since the broker's start."""
        self.dropped = 0
        """Segments that compaction has deleted since the broker's start."""

    def consider(self) -> None:
        """Start compacting if a segment should be dropped and no compaction is running."""
        if self._task is None and not self._stopped and self._due() is not None:
            self._task = asyncio.get_running_loop().create_task(self._run())

    def _due(self) -> int | None:
        """Return the segment that should be dropped now, or None."""
        journal = self._journal
        journal.rotate_if_due()
        segment = journal.oldest_due()
        if segment is not None and journal.full:
            # Before a segment is deleted, the deduplication entries that depend on it must be
            # written to the journal again. If the full disk has no space for them, postpone the
            # compaction until enough of them have expired.
            end = self._segments.end_of_oldest(self._last_lsn())
            recent = sum(slice_.count for slice_ in self._broker.state.dedup.before(end))
            if recent * _DEDUP_BYTES > journal.available:
                return None
        return segment

    async def stop(self) -> None:
        """Stop compacting. A half-copied segment is compacted again after the next start."""
        self._stopped = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        try:
            while not self._stopped and (segment := self._due()) is not None:
                await self._drop(segment)
        except (JournalError, Refused) as error:
            # The journal has failed or is closing; its own callbacks report that.
            self._stopped = True
            _log.error("compaction stopped", error=str(error))
        except Exception:
            # Stop compacting, but keep the broker running. The log will then keep growing, but its
            # messages are safe and are still delivered.
            self._stopped = True
            _log.exception("compaction was stopped by an internal error")
            raise
        finally:
            self._task = None

    async def _drop(self, segment: int) -> None:
        end = self._segments.end_of_oldest(self._last_lsn())
        await self._synced()
        while self._broker.copy_dedup(end, _STEP_SLICES):
            await self._synced()
        while await self._copy_some(segment, end):
            if not self._journal.can_compact(segment):
                return
        if left := self._segments.live_in(segment):
            raise RuntimeError(f"segment {segment} still has {left} batches: it stays")
        await asyncio.wrap_future(self._journal.drop_oldest(segment))
        self._segments.dropped_oldest(segment)
        self.dropped += 1
        _log.debug("dropped a segment", segment=segment)

    async def _copy_some(self, segment: int, end: int) -> bool:
        """Copy some of the batches that a segment still holds; return False if none is left.

        A batch's metadata is either in memory or in a page (a run of waiting batches on disk). One
        call copies the segment's batches that are in memory or, if there are none, its batches in
        one page. The caller must repeat the call until it returns False, because further batches
        may have been read into memory in the meantime.
        """
        state = self._broker.state
        paged, page = (0, None) if state.pager is None else state.pager.in_segment(segment)
        batches = iter(state.batches.values())
        found = deque(self._segments.batches_in(segment, end, batches, paged=paged))
        if found:
            while found and self._journal.can_compact(segment):
                await self._step(segment, found)
        elif page is not None and state.pager is not None:
            opened = state.pager.open(page)
            found.extend(entry.pos for entry in opened if segment_of(entry.batch.place) == segment)
            while found and self._journal.can_compact(segment):
                await self._step(segment, found)
            state.pager.close(page)
        else:
            return False
        await self._synced()
        return True

    async def _step(self, segment: int, found: deque[int]) -> None:
        """Copy some batches, and wait until the copies are durable."""
        reading: list[tuple[StoredBatch, asyncio.Future[bytes | bytearray | memoryview]]] = []
        size = 0
        while found and len(reading) < _STEP_BATCHES and size < _STEP_BYTES:
            batch = self._broker.state.batches.get(found.popleft())
            if batch is not None:
                reading.append((batch, self._payloads.load(batch)))
                size += batch.size
        await asyncio.gather(*(future for _, future in reading), return_exceptions=True)
        for batch, future in reading:
            # Skip a batch that was acked while its bytes were read, or that an earlier, interrupted
            # compaction has already copied.
            if self._broker.state.batches.get(batch.seq) is not batch or (
                segment_of(batch.place) not in (segment, 0)
            ):
                continue
            error = future.exception()
            if isinstance(error, PayloadDamaged):
                if batch.place:
                    self._damaged(batch, error)
                lsn = self._broker.copy(batch, None)
            else:
                lsn = self._broker.copy(batch, future.result())
            self._copies[lsn] = batch.seq
            self.copied += 1
        await self._synced()

    def _damaged(self, batch: StoredBatch, error: PayloadDamaged) -> None:
        _log.error(
            "a stored batch is damaged: only its id is kept, as a dead letter",
            batch_id=batch.batch_id,
            sender=batch.sender,
            error=str(error),
        )
        self._broker.batch_damaged(batch, str(error), self._now())
