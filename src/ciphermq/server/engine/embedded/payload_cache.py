"""The sealed bytes of batches: recent ones in memory, others on disk.

Consumers that keep up are served from memory. A few threads read from disk. Each job covers several
payloads, since passing a job to a thread costs more than reading a small payload.
"""

from __future__ import annotations

import asyncio
import errno
from collections import OrderedDict
from typing import Final

from ciphermq._common import clock, limits
from ciphermq._common.process import threads
from ciphermq.errors import PayloadDamaged, SegmentDropped, Unavailable
from ciphermq.server.broker.queues import StoredBatch
from ciphermq.server.engine.delivery_queue import Callback
from ciphermq.server.engine.interface import Sealed
from ciphermq.server.journal import Journal, Location

_THREADS: Final = 4
_JOB_PAYLOADS: Final = 64
_JOB_BYTES: Final = limits.MIB
_GAP: Final = 64 * limits.KIB
"""Two payloads are read in one call if the gap between them is at most this many bytes. The gap
usually holds the headers and metadata with which each group of journal records begins.
"""
_MAX_JOINT_READ: Final = 256 * limits.KIB
_OVERHEAD: Final = 200
"""Memory in bytes that a cached payload takes in addition to its own size."""

_TRANSIENT: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN})
"""Errors of a machine that is briefly short of resources; they don't mean a damaged payload."""
_TRANSIENT_ATTEMPTS: Final = 100
_TRANSIENT_PAUSE: Final = 0.1

_Read = bytes | PayloadDamaged | SegmentDropped

_OFFSET_SHIFT: Final = 32
_SEGMENT_SHIFT: Final = 64
_U32: Final = 0xFFFFFFFF


def pack_place(location: Location) -> int:
    """Pack a batch's journal location into one number.

    The location's length is left out, because it equals the batch's size.
    """
    segment, offset, _, crc = location
    return segment << _SEGMENT_SHIFT | offset << _OFFSET_SHIFT | crc


def unpack_place(place: int, size: int) -> Location:
    """Unpack a number made by `pack_place`."""
    return Location(place >> _SEGMENT_SHIFT, place >> _OFFSET_SHIFT & _U32, size, place & _U32)


def segment_of(place: int) -> int:
    """Return the journal segment in a number made by `pack_place`, or 0 if `place` is 0."""
    return place >> _SEGMENT_SHIFT


class PayloadCache:
    """The sealed bytes of all batches."""

    def __init__(self, journal: Journal, loop: asyncio.AbstractEventLoop, most: int) -> None:
        self._journal = journal
        self._loop = loop
        self._most = most
        self._fresh: OrderedDict[int, Sealed] = OrderedDict()
        """The cached bytes by the batch's sequence number, oldest first. This is an `OrderedDict`,
        because a plain dict would have to skip over deleted entries to find its oldest key.
        """
        self._fresh_bytes = 0
        self._wanted: list[tuple[StoredBatch, Callback]] = []
        self._executor = threads.standard_pool(_THREADS, "ciphermq-read")
        self._closed = False
        self.reads = 0
        """Payloads read from disk."""

    @property
    def fresh_bytes(self) -> int:
        """Bytes kept in memory."""
        return self._fresh_bytes

    # --- in memory ----------------------------------------------------------------------------

    def keep(self, seq: int, sealed: Sealed) -> None:
        """Cache a batch that was just published, evicting the oldest ones if necessary."""
        self._fresh[seq] = sealed
        self._fresh_bytes += len(sealed) + _OVERHEAD
        while self._fresh_bytes > self._most:
            self.forget(next(iter(self._fresh)))

    def forget(self, seq: int) -> None:
        """Drop a batch's bytes from memory."""
        sealed = self._fresh.pop(seq, None)
        if sealed is not None:
            self._fresh_bytes -= len(sealed) + _OVERHEAD

    def fresh(self, seq: int) -> Sealed | None:
        """Return a batch's bytes if they are in memory."""
        return self._fresh.get(seq)

    # --- from disk ----------------------------------------------------------------------------

    def load(self, batch: StoredBatch) -> asyncio.Future[Sealed]:
        """Return a batch's bytes from memory or disk; raise `PayloadDamaged` if that fails."""
        future: asyncio.Future[Sealed] = self._loop.create_future()

        def done(result: Sealed | PayloadDamaged | Unavailable) -> None:
            if future.done():
                return
            if isinstance(result, PayloadDamaged | Unavailable):
                future.set_exception(result)
                future.exception()  # mark as retrieved: the caller may have stopped waiting
            else:
                future.set_result(result)

        sealed = self._fresh.get(batch.seq)
        if sealed is not None:
            future.set_result(sealed)
        else:
            self.read(batch, done)
        return future

    def read(self, batch: StoredBatch, callback: Callback) -> None:
        """Read a batch from disk; the callback is called later, on the event loop."""
        if not self._wanted:
            self._loop.call_soon(self._begin_jobs)
        self._wanted.append((batch, callback))

    def _begin_jobs(self) -> None:
        wanted, self._wanted = self._wanted, []
        job: list[tuple[StoredBatch, Callback]] = []
        size = 0
        for each in wanted:
            job.append(each)
            size += each[0].size
            if size >= _JOB_BYTES or len(job) >= _JOB_PAYLOADS:
                self._begin_job(job)
                job, size = [], 0
        if job:
            self._begin_job(job)

    def _begin_job(self, job: list[tuple[StoredBatch, Callback]]) -> None:
        places = [batch.place for batch, _ in job]
        locations = [
            unpack_place(place, batch.size) if place else None
            for place, (batch, _) in zip(places, job, strict=True)
        ]
        if self._closed:
            self._cancel_job(job)
            return
        running = self._loop.run_in_executor(self._executor, self._read_all, locations)

        def done(future: asyncio.Future[list[_Read]]) -> None:
            if future.cancelled():
                self._cancel_job(job)
            else:
                self._end_job(job, places, future.result())

        running.add_done_callback(done)

    def _read_all(self, locations: list[Location | None]) -> list[_Read]:
        """Read payloads, in a thread of the pool.

        After each read the thread has to wait for the GIL, which costs more than the read itself.
        So payloads that are near each other in the journal are read together.
        """
        results: list[_Read] = []
        run: list[Location] = []
        for location in locations:
            if location is None or (run and not _is_near(run, location)):
                results += self._read_run(run)
                run = []
            if location is None:
                results.append(
                    PayloadDamaged("its bytes were damaged before: only its name is left")
                )
            else:
                run.append(location)
        return results + self._read_run(run)

    def _read_run(self, run: list[Location]) -> list[_Read]:
        together = self._journal.read_together(run) if len(run) > 1 else None
        return list(together or map(self._read, run))

    def _read(self, location: Location) -> _Read:
        for _ in range(_TRANSIENT_ATTEMPTS):
            try:
                return self._journal.read(location)
            except SegmentDropped as error:
                return error
            except PayloadDamaged as error:
                problem = error
                cause = error.__cause__
                if not isinstance(cause, OSError) or cause.errno not in _TRANSIENT:
                    break
            clock.source.sleep(_TRANSIENT_PAUSE)
        return problem

    def _end_job(
        self, job: list[tuple[StoredBatch, Callback]], places: list[int], results: list[_Read]
    ) -> None:
        for (batch, callback), place, result in zip(job, places, results, strict=True):
            self.reads += 1
            if not isinstance(result, SegmentDropped):
                callback(result)
            elif batch.place != place:
                # Compaction has copied the batch meanwhile, and deleted its old segment: read the
                # copy.
                self.read(batch, callback)
            else:
                lost = f"{result}, but this batch was not copied, so its payload is lost"
                callback(PayloadDamaged(lost))

    def _cancel_job(self, job: list[tuple[StoredBatch, Callback]]) -> None:
        for _, callback in job:
            callback(Unavailable("the broker is stopping: nothing is read any more"))

    def close(self) -> None:
        """Wait for running reads and refuse new ones. Must not run on the event loop's thread."""
        self._closed = True
        self._executor.shutdown(wait=True, cancel_futures=True)


def _is_near(run: list[Location], location: Location) -> bool:
    """Whether the payload at `location` is close enough after `run` to be read with it."""
    last = run[-1]
    gap = location.offset - last.offset - last.length
    size = location.offset + location.length - run[0].offset
    return location.segment == last.segment and 0 <= gap <= _GAP and size <= _MAX_JOINT_READ
