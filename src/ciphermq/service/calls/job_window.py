"""Owns the claimed and unrecorded jobs of one handler with `transaction=False`.

A job needs a transaction before its call, which takes its claim, and another after the call, which
records it as done. For a quick job, those two cost more than all the rest. So in a backlog of quick
jobs, one transaction claims many jobs *ahead*, and one transaction records many finished jobs::

    CLAIMING -> CLAIMED -> RUNNING -> FINISHED -> RECORDING
        |          |
        +-> STALE <+      (STALE <-> RELEASING, until the release has worked)

Every other job is only ever `RUNNING`: its own call takes its claim, and writes its record.

A claim ahead is the same row as any other claim, and the same look-up in the Inbox follows it. The
job's message stays in the receiver's buffer, which may requeue or drop it at any time. So a claim
that no call has used within `SERVICE_CLAIM_AHEAD_AGE` is released, whatever the reason.

A finished job keeps its claim, and waits inside an open `TransactionWork`, which holds back its ack
and its receipt until the record is committed.

A crash hits every job in the window, and must not make any of them a dead letter. So a job is
claimed ahead only at its first delivery, and only if no attempt is on record. After a crash it
takes the usual path, so that the window adds at most one crash to a job's count.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final, Protocol, cast

from ciphermq._common import clock
from ciphermq._common.background import surviving
from ciphermq._common.process import threads
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.client.receiving.inbox_base import TransactionWork
from ciphermq.client.receiving.messages import Message
from ciphermq.database import failures
from ciphermq.errors import InboxError
from ciphermq.protocol import ids
from ciphermq.service.calls.admission import CallAdmission
from ciphermq.service.calls.call_records import CallRecords, CallSource
from ciphermq.service.claims.holder import ClaimHolder
from ciphermq.service.claims.store import JobClaim
from ciphermq.service.claims.table import Claim

SERVICE_QUICK_JOB: Final = 0.02  # limit
"""The longest call of a handler with `transaction=False` that counts as quick. In a backlog, quick
jobs share the transactions that claim them and that record them as done.
"""

SERVICE_CLAIMS_AHEAD: Final = 64  # limit
"""How many quick jobs a handler may have claimed before their calls begin. If the worker dies,
those jobs wait until their claims expire.
"""

SERVICE_CLAIM_AHEAD_AGE: Final = 0.5  # limit
"""How long a quick job's call may begin after the job was claimed. The claim is then released."""

SERVICE_UNRECORDED: Final = 64  # limit
"""How many quick jobs of a handler may wait to be recorded as done while further calls begin. If
the worker dies, those jobs run again.
"""

SERVICE_QUICK_JOB_TRIES: Final = 4  # limit
"""The lowest `max_tries` of a queue whose quick jobs share transactions. With a lower limit, one
crash would make a job that has never started a poison-message candidate, or a dead letter.
"""

_QUICK_CALLS_FIRST: Final = 8
"""How many quick calls come before the first claims ahead."""
_SLOWEST_CLAIM: Final = SERVICE_CLAIM_AHEAD_AGE / 5
"""Nothing is claimed ahead while a call's own claim takes longer than this. With so distant a
database, a group's claims would be stale before their calls, and releasing them would cost more.
"""
_SMALLEST_GROUP: Final = 2
_LINGER: Final = 0.01
"""The most seconds for which a finished job waits for others to share its record."""

_log = get_logger("client")


class JobState(enum.IntEnum):
    """How far a job in the window has got."""

    CLAIMING = enum.auto()
    """The transaction that claims the job ahead is under way."""
    CLAIMED = enum.auto()
    """The job is claimed ahead, and waits for its call."""
    STALE = enum.auto()
    """The job's claim may be stored, but no call may use it any more."""
    RELEASING = enum.auto()
    """The transaction that releases a stale claim is under way."""
    RUNNING = enum.auto()
    """The job's call has the claim."""
    FINISHED = enum.auto()
    """The function has returned, and the job waits for others to share its record."""
    RECORDING = enum.auto()
    """The job is being recorded as done, in a group or, after the group's failure, alone."""


_UNSTARTED: Final = (JobState.CLAIMING, JobState.CLAIMED, JobState.STALE, JobState.RELEASING)
_UNRECORDED: Final = (JobState.FINISHED, JobState.RECORDING)


@dataclass(eq=False, slots=True)
class ClaimedJob:
    """A message on which this worker holds a claim, or is taking one."""

    claim: Claim
    state: JobState
    ahead: JobClaim | None = None
    """What was stored ahead of the job's call, or None if the call must take the claim itself."""
    usable_until: float = math.inf
    call: HandlerCall | None = None
    """The call of a job that is finished. `work` then holds back the job's ack."""
    work: TransactionWork | None = None


class JobRecorder(Protocol):
    """Records a finished job as its own call would have done."""

    def record_alone(self, claim: Claim, message: Message) -> bool:
        """Keep trying to record a job as done, and return whether its claim was still ours."""

    def note_recorded(self, message: Message, *, was_held: bool) -> None:
        """Update the log and the metrics for a job that is recorded as done."""


class JobWindow:
    """The jobs of one handler, from their claim to their record. Threads may share this object.

    A background thread writes the groups' records and releases stale claims.
    """

    def __init__(
        self,
        holder: ClaimHolder,
        records: CallRecords,
        admission: CallAdmission,
        recorder: JobRecorder,
        *,
        keeps_order: bool,
    ) -> None:
        """If the handler `keeps_order`, nothing is claimed ahead, because later messages would
        overtake those that a dead worker has claimed.
        """
        self._holder = holder
        self._store = holder.store
        self._records = records
        self._admission = admission
        self._recorder = recorder
        self._keeps_order = keeps_order
        self._changed = threads.Condition()
        self._jobs: dict[Claim, ClaimedJob] = {}
        self._counts = dict.fromkeys(JobState, 0)
        self._has_writer = False
        self._quick_calls = 0
        """The number of recent quick calls, which is also how many jobs may be claimed ahead."""
        self._is_database_slow = False
        self._has_more = False
        """Whether the receiver had more waiting messages than the last group could take."""

    # --- a call ---------------------------------------------------------------------------------

    @contextmanager
    def holding(self, source: CallSource, message: Message) -> Iterator[ClaimedJob | None]:
        """Yield the message's job, whose claim is renewed during the block, or None if this service
        is already handling the message. Raises `Requeue` if the database is unavailable.
        """
        claim = self._holder.claim_on(message)
        if (size := self._group_size()) and _may_go_ahead(message) and self._runs_low(claim, size):
            self._claim_ahead(source, message, size)
        job = self._start(claim, message)
        try:
            yield job
        finally:
            if job is not None and job.state is JobState.RUNNING:
                self._remove([job])

    def note_claim(self, seconds: float) -> None:
        """Note how long a call has needed to take its own claim."""
        self._is_database_slow = seconds > _SLOWEST_CLAIM

    def note_call(self, seconds: float) -> None:
        """Allow one more claim ahead after a quick call, and half as many after any other."""
        if seconds <= SERVICE_QUICK_JOB:
            self._quick_calls = min(self._quick_calls + 1, SERVICE_CLAIMS_AHEAD)
        else:
            self._quick_calls //= 2

    def record_later(
        self, job: ClaimedJob, source: CallSource, call: HandlerCall, seconds: float
    ) -> bool:
        """Take over a job whose function has returned after `seconds`, and return True. Return
        False if the call itself must record the job.
        """
        # A request's thread sends the reply, which must follow the record.
        is_quick = seconds <= SERVICE_QUICK_JOB and not call.timed_out
        if job.ahead is None or not is_quick or call.message.wants_reply:
            return False
        work = TransactionWork(source.inbox, [call.message])
        work.include_all()
        work.begin()
        with self._changed:
            if self._count(_UNRECORDED) < SERVICE_UNRECORDED and self._start_writer():
                job.call = call
                job.work = work
                self._move(job, JobState.FINISHED)
                if self._has_full_group():
                    self._changed.notify_all()
                return True
        work.end(committed=False)
        return False

    def _start(self, claim: Claim, message: Message) -> ClaimedJob | None:
        with self._changed:
            self._changed.wait_for(lambda: not self._is_in_transaction(claim))
            job = self._jobs.get(claim)
            if job is None:
                return self._add(ClaimedJob(claim, JobState.RUNNING))
            if job.state not in _UNSTARTED:
                return None
            # Another delivery of the message may be a copy or a retry, for which other rules apply.
            if self._is_usable(job) and _ahead(job).message.settling is message.settling:
                self._move(job, JobState.RUNNING)
                return job
            self._move(job, JobState.RELEASING)
        with self._records.pausing_in_outages():
            try:
                self._release([job])
            except InboxError as error:
                if failures.is_locked(error):
                    return None
                raise
        return self._start(claim, message)

    def _is_in_transaction(self, claim: Claim) -> bool:
        job = self._jobs.get(claim)
        return job is not None and job.state in (JobState.CLAIMING, JobState.RELEASING)

    # --- claiming ahead -------------------------------------------------------------------------

    def _group_size(self) -> int:
        return 0 if self._keeps_order or not self._may_start() else self._earned_size()

    def _earned_size(self) -> int:
        is_earned = self._quick_calls >= _QUICK_CALLS_FIRST and not self._is_database_slow
        return self._quick_calls if is_earned else 0

    def _runs_low(self, claim: Claim, size: int) -> bool:
        return claim not in self._jobs or (self._has_more and 2 * self._count(_UNSTARTED) <= size)

    def _may_start(self) -> bool:
        return not (self._admission.is_stopping or self._records.database_failed)

    def _is_usable(self, job: ClaimedJob) -> bool:
        # The time is checked at the call too, because the whole process may have been frozen.
        is_recent = clock.source.monotonic() < job.usable_until
        return job.state is JobState.CLAIMED and is_recent and self._may_start()

    def _claim_ahead(self, source: CallSource, message: Message, size: int) -> None:
        """Claim `message` and the messages behind it, until `size` jobs wait for their calls."""
        upcoming = source.upcoming(size)
        self._has_more = len(upcoming) == size
        wanted = [message, *filter(_may_go_ahead, upcoming)]
        if len(wanted) < _SMALLEST_GROUP:
            return
        if (source.max_tries.recent() or 0) < SERVICE_QUICK_JOB_TRIES:
            self._quick_calls = 0
            return
        if not (group := self._new_group(wanted, size)):
            return
        taken: set[Claim] | None = None
        try:
            taken = self._store.take_all([_ahead(job) for job in group])
        except InboxError:
            pass  # each call meets the error again, if the error is its own
        finally:
            self._end_claiming(group, taken)

    def _new_group(self, wanted: Sequence[Message], size: int) -> list[ClaimedJob]:
        usable_until = clock.source.monotonic() + SERVICE_CLAIM_AHEAD_AGE
        claims = {self._holder.claim_on(each): each for each in wanted}
        with self._changed:
            new = [claim for claim in claims if claim not in self._jobs]
            new = new[: max(size - self._count(_UNSTARTED), 0)]
            if len(new) < _SMALLEST_GROUP or not self._start_writer():
                return []
            aheads = (self._records.job_claim(claim, claims[claim]) for claim in new)
            jobs = (
                ClaimedJob(each.claim, JobState.CLAIMING, each, usable_until) for each in aheads
            )
            return [job for job in jobs if self._add(job)]

    def _end_claiming(self, group: Sequence[ClaimedJob], taken: set[Claim] | None) -> None:
        """Note which of a group's claims were stored. `taken` is None after an error."""
        with self._changed:
            for job in group:
                # A transaction that has failed may still have committed, if its answer was lost.
                self._move(job, JobState.STALE if taken is None else JobState.CLAIMED)
            if taken is None:
                self._quick_calls = 0
            elif len(taken) < len(group):
                self._quick_calls //= 2
                self._remove([job for job in group if job.claim not in taken])
            self._changed.notify_all()

    def _release(self, jobs: Sequence[ClaimedJob]) -> None:
        """Release the claims of jobs that are `RELEASING`. Raises `InboxError`."""
        self._quick_calls = 0
        try:
            self._store.release_all([_ahead(job) for job in jobs])
        except BaseException:
            with self._changed:
                if self._is_last_release():
                    self._remove(jobs)  # the claims expire by themselves
                else:
                    for job in jobs:
                        self._move(job, JobState.STALE)
                self._changed.notify_all()
            raise
        self._remove(jobs)

    def _is_last_release(self) -> bool:
        """Return whether a stop waits for nothing but the release of unused claims.

        In an outage, a stop waits for calls and their records, but not for a release. So we keep
        trying to release the claims until those records are written, and then try once more.
        """
        return self._admission.is_stopping and self._count(_UNSTARTED) == len(self._jobs)

    # --- the background thread ------------------------------------------------------------------

    def _start_writer(self) -> bool:
        """Start the background thread if needed, and return whether it runs. Hold the lock."""
        self._has_writer = self._has_writer or _start_thread(self._write_while_needed)
        return self._has_writer

    def _has_full_group(self) -> bool:
        return 2 * self._counts[JobState.FINISHED] >= SERVICE_UNRECORDED

    def _write_while_needed(self) -> None:
        pauses = Backoff()
        release_at = 0.0
        while True:
            with self._changed:
                if not self._count((*_UNSTARTED, JobState.FINISHED)):
                    self._has_writer = False
                    return
                self._changed.wait_for(self._has_full_group, _LINGER)
                finished = self._move_all(JobState.FINISHED, JobState.RECORDING)
                for job in self._jobs_in(JobState.CLAIMED):
                    if not self._is_usable(job):
                        self._move(job, JobState.STALE)
                may_release = self._is_last_release() or clock.source.monotonic() >= release_at
                stale = self._move_all(JobState.STALE, JobState.RELEASING) if may_release else []
            if finished:
                with surviving(self._record):
                    self._record(finished)
            if stale:
                release_at = clock.source.monotonic() + pauses.next()
                with surviving(self._release), suppress(InboxError):
                    self._release(stale)
                    pauses.reset()
                    release_at = 0.0

    def _record(self, jobs: Sequence[ClaimedJob]) -> None:
        try:
            were_held = self._store.record_all([_ahead(job) for job in jobs])
        except Exception:  # noqa: BLE001 - the job at fault meets the error again
            # Each job gets a thread, so that an error or a locked row holds up only its own job.
            for job in jobs:
                if not _start_thread(self._record_alone, job):
                    self._record_alone(job)
        else:
            self._end_recorded(jobs, were_held)

    def _record_alone(self, job: ClaimedJob) -> None:
        message = _ahead(job).message
        try:
            was_held = self._recorder.record_alone(job.claim, message)
        except Exception as error:  # noqa: BLE001 - no other thread would see it
            _log.error(
                "a handler has returned, but its message can't be recorded as done, so the handler "
                "will run again",
                **self._records.names(message),
                exc_info=error,
            )
            try:
                _work(job).end(committed=False)
                with suppress(InboxError):
                    self._store.release(job.claim)
                message.release()
            finally:
                self._remove([job])
        else:
            self._end_recorded([job], [was_held])

    def _end_recorded(self, jobs: Sequence[ClaimedJob], were_held: Sequence[bool]) -> None:
        try:
            # We mark all jobs as committed first, so that their acks share a frame.
            for job in jobs:
                message = _ahead(job).message
                message.settling.committed |= message.bits
            for job, was_held in zip(jobs, were_held, strict=True):
                self._recorder.note_recorded(_ahead(job).message, was_held=was_held)
            for job in jobs:
                _work(job).end(committed=True)
        finally:
            self._remove(jobs)

    # --- what the worker asks -------------------------------------------------------------------

    def unrecorded_calls(self) -> list[HandlerCall]:
        """Return the calls that have ended, and whose jobs are not recorded as done yet."""
        with self._changed:
            return [job.call for job in self._jobs.values() if job.call is not None]

    def drain(self) -> None:
        """Wait until the finished jobs are recorded. If the service is stopping, also wait until
        the unused claims are released.
        """
        states = _UNRECORDED + _UNSTARTED if self._admission.is_stopping else _UNRECORDED
        with self._changed:
            self._changed.wait_for(lambda: not self._count(states))

    # --- the table of jobs, which the lock guards -----------------------------------------------

    def _count(self, states: Sequence[JobState]) -> int:
        return sum(map(self._counts.__getitem__, states))

    def _jobs_in(self, state: JobState) -> list[ClaimedJob]:
        return [job for job in self._jobs.values() if job.state is state]

    def _add(self, job: ClaimedJob) -> ClaimedJob | None:
        """Add a job and return it, or return None if another handler holds its claim."""
        if not self._holder.hold(job.claim):
            return None
        self._jobs[job.claim] = job
        self._counts[job.state] += 1
        return job

    def _move(self, job: ClaimedJob, state: JobState) -> None:
        self._counts[job.state] -= 1
        self._counts[state] += 1
        job.state = state

    def _move_all(self, old: JobState, new: JobState) -> list[ClaimedJob]:
        for job in (jobs := self._jobs_in(old)):
            self._move(job, new)
        return jobs

    def _remove(self, jobs: Sequence[ClaimedJob]) -> None:
        with self._changed:
            for job in jobs:
                del self._jobs[job.claim]
                self._counts[job.state] -= 1
                self._holder.drop(job.claim)
            self._changed.notify_all()


def _may_go_ahead(message: Message) -> bool:
    """Return whether a message may be claimed ahead. A message with a sender's `key` may not,
    because the next message with that key waits for its receipt.
    """
    origin = message.origin
    return not (origin.redeliveries or (origin.receipts and ids.is_keyed(origin.batch_id)))


def _ahead(job: ClaimedJob) -> JobClaim:
    return cast("JobClaim", job.ahead)


def _work(job: ClaimedJob) -> TransactionWork:
    return cast("TransactionWork", job.work)


def _start_thread(target: Callable[..., None], *arguments: object) -> bool:
    """Start a thread and return True, or return False if the process can have no more threads."""
    try:
        threads.Thread(target=target, args=arguments, name="ciphermq jobs", daemon=True).start()
    except RuntimeError:
        return False
    return True
