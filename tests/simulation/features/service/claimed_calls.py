"""Replicas of a `Service` share a SQLite file, and run jobs in a handler with `transaction=False`.

The jobs fail, outlast their timeout and outlast a claim, while the sender sends copies. An
application holds the write lock, a replica loses the database, and the replicas' clock jumps. The
checkers are in `_claimed_history.py`.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any, Final
from unittest.mock import patch

import ciphermq
from ciphermq.client.outbox import polling
from ciphermq.service.claims import holder, table
from ciphermq.service.claims.store import JobClaim
from ciphermq.service.claims.table import Claim
from ciphermq.service.sqlite.claims import SqliteClaims
from simulation.applications import Application
from simulation.features import Feature
from simulation.features.helpers._claimed_history import (
    MAX_TRIES,
    Call,
    ClaimedHistory,
    Disruption,
    Job,
    LostClaim,
    Outcome,
    Worker,
)
from simulation.features.service.services import HandlerBug, running
from simulation.plan import Fault, Plan
from simulation.runtime.process import Process, current
from simulation.runtime.shared_file import SharedFile
from simulation.runtime.threads import sleep
from simulation.world import World

SENDER: Final = "shop"
MAILER: Final = "mailer"
_SECONDS: Final = 8.0
_MOST_JOBS: Final = 8
_RELAY_POLLS: Final[dict[str, Any]] = {"OUTBOX_POLL": 0.5, "OUTBOX_BUSY_POLL": 0.1}
"""With their usual polls, the relays would take most of a run's CPU time."""

_CLAIM: Final = table.SERVICE_CLAIM / 15
_RENEWAL: Final = holder.SERVICE_CLAIM_RENEWAL / 15
"""Both times are shortened, so that a claim can expire several times in a short run."""
_LONGER_THAN_A_CLAIM: Final = 2 * _CLAIM
_RENEWAL_RETRY: Final = holder._RETRY_PAUSE / 15
_DURATIONS: Final = (0, 0.05, 0.5, 2, _LONGER_THAN_A_CLAIM)
_QUICK_DURATIONS: Final = (0, 0.005, 0.05) * 4


class ClaimedCalls(Feature):
    share = 0.03
    broker = "honest"
    only_with = ("quick-jobs",)
    faults = ("held-write-lock", "lost-database", "kill-replica")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        pick = self.choices.choice
        self.history = world.ledger.record(ClaimedHistory)
        self.file = world.directory / f"{MAILER}.db"
        self.replicas = [f"mailer-{each}" for each in range(pick((1, 2, 2, 2, 3)))]
        self.shared_file = SharedFile(world.scheduler, self.replicas)
        self.workers: dict[Process, Worker] = {}
        self.has_quick_jobs = "quick-jobs" in world.plan.features
        self.ordered_by = None if self.has_quick_jobs else pick((None, None, "handler", "sender"))
        self._clock_error = 0.0
        self.poison: set[int] = set()
        """The numbers of the jobs that always fail."""
        self.handler_options: dict[str, Any] = {
            "concurrency": pick((None, 2 if self.has_quick_jobs else 1, 3)),
            "timeout": pick((1.5, 60)),
            "backoff": pick((None, None, lambda _: 0.1, lambda failures: 2 * failures)),
            "key": (lambda text: self.job(text).key) if self.ordered_by == "handler" else None,
        }

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        def adapted(fault: Fault) -> Fault:
            fault = replace(fault, at=fault.at * _SECONDS / plan.seconds)
            # Replicas that share a file are on one machine, so their clocks must step together.
            if fault.kind == "clock-step":
                return replace(fault, kind="shared-clock-step", feature=cls.name)
            return fault

        return replace(
            plan,
            senders=(),
            receivers=(),
            seconds=_SECONDS,
            messages=min(plan.messages, _MOST_JOBS * (3 if "quick-jobs" in plan.features else 1)),
            faults=tuple(map(adapted, plan.faults)),
        )

    def job(self, text: str) -> Job:
        """Return the job whose message has this text."""
        return self.history.jobs[int(text)]

    def identities(self) -> Iterable[str]:
        return SENDER, MAILER

    def prepare(self) -> None:
        stack = ExitStack()
        self.world.operator.on_dispose.append(stack.close)
        stack.enter_context(patch.object(table, "SERVICE_CLAIM", _CLAIM))
        stack.enter_context(patch.object(holder, "SERVICE_CLAIM_RENEWAL", _RENEWAL))
        stack.enter_context(patch.object(holder, "_RETRY_PAUSE", _RENEWAL_RETRY))
        stack.enter_context(patch.multiple(polling, **_RELAY_POLLS))
        stack.enter_context(self.shared_file.installed())
        stack.enter_context(ClaimWatch(self).installed())

    async def set_up(self) -> None:
        async with Application(self.world, MAILER).connected() as client:
            await client.register_key()
            await client.update_queue(MAILER, max_tries=MAX_TRIES)
        self.world.queues.append(MAILER)

    def programs(self) -> Iterable[Application]:
        self._sender = JobSender(self)
        return self._sender, *(Replica(self, name) for name in self.replicas)

    def inject(self, kind: str, choices: random.Random) -> None:
        now = self.world.scheduler.now
        seconds = choices.choice((0.5, _LONGER_THAN_A_CLAIM, _LONGER_THAN_A_CLAIM))
        replica = choices.choice(self._replicas_in_a_call() or self.replicas)
        if kind == "held-write-lock":
            self.world.happened(f"FAULT {kind}", f"for {seconds} s")
            self.shared_file.locked_until = max(self.shared_file.locked_until, now + seconds)
        elif kind == "lost-database":
            self.world.happened(f"FAULT {kind}", f"{replica} for {seconds} s")
            lost_until = self.shared_file.lost_until
            lost_until[replica] = max(lost_until[replica], now + seconds)
            self.history.disruptions.append(Disruption(replica, now, now + seconds))
        elif kind == "kill-replica":
            self.world.happened(f"FAULT {kind}", replica)
            self.world.programs[replica].process.kill()
        else:
            self._set_clock_error(choices.choice((-1, 1)) * _LONGER_THAN_A_CLAIM)
            self.world.happened(f"FAULT {kind}", f"the replicas are {self._clock_error} s ahead")

    def _set_clock_error(self, seconds: float) -> None:
        now = self.world.scheduler.now
        for name in self.replicas:
            self.world.programs[name].machine.clock_error = seconds
            if seconds > self._clock_error:
                self.history.disruptions.append(Disruption(name, now, now))
        self._clock_error = seconds

    def _replicas_in_a_call(self) -> list[str]:
        now = self.world.scheduler.now
        calls = (call for job in self.history.jobs for call in job.calls)
        return [call.worker.name for call in calls if call.ran_until > now]

    def repair(self) -> None:
        self._set_clock_error(0)

    def allows(self, error: BaseException, machine: str) -> bool:
        return isinstance(error, HandlerBug)

    def unfinished(self) -> Iterable[str]:
        return [f"{name} is in a call" for name in self._replicas_in_a_call()]

    async def conclude(self) -> None:
        service = ciphermq.Service(SENDER, database=self._sender.file)
        for job, message_id in zip(self.history.jobs, self._sender.message_ids, strict=True):
            job.status = service.state(message_id).status
            self.world.timeline.counts[f"claimed jobs {job.status}"] += 1


class ClaimWatch:
    """Notes in the history when a job is recorded as done, and when a worker loses its claim."""

    def __init__(self, feature: ClaimedCalls) -> None:
        self._feature = feature
        self._scheduler = feature.world.scheduler
        self._holders: dict[str, tuple[Worker, float]] = {}
        """The worker that relies on each claim, and when that worker took the claim."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Watch the product's transactions on claims during the block."""
        real_take, real_record = SqliteClaims.take, SqliteClaims.record
        real_release, real_take_all = SqliteClaims.release, SqliteClaims.take_all
        real_record_all, real_release_all = SqliteClaims.record_all, SqliteClaims.release_all

        def take(store: SqliteClaims, claim: Claim, message: ciphermq.Message) -> object:
            known = real_take(store, claim, message)
            if known is None:
                self._feature.world.timeline.counts["deliveries that met a claim"] += 1
            elif known == 0 and self._is_stored(claim):
                self._note_taken(claim, self._feature.job(message.text))
            return known

        def record(
            store: SqliteClaims, claim: Claim, message: ciphermq.Message, attempts_key: str | None
        ) -> bool:
            was_held = real_record(store, claim, message, attempts_key)
            self._note_recorded(claim, message)
            return was_held

        def release(store: SqliteClaims, claim: Claim) -> None:
            self._note_given_up(claim)
            real_release(store, claim)

        def take_all(store: SqliteClaims, jobs: Sequence[JobClaim]) -> set[Claim]:
            taken = real_take_all(store, jobs)
            for each in jobs:
                if each.claim in taken and self._is_stored(each.claim):
                    self._note_taken(each.claim, self._feature.job(each.message.text), ahead=True)
                    counts["jobs claimed ahead"] += 1
            return taken

        def record_all(store: SqliteClaims, jobs: Sequence[JobClaim]) -> list[bool]:
            were_held = real_record_all(store, jobs)
            for each in jobs:
                self._note_recorded(each.claim, each.message)
            counts["jobs recorded in groups"] += len(jobs)
            return were_held

        def release_all(store: SqliteClaims, jobs: Sequence[JobClaim]) -> None:
            for each in jobs:
                self._note_given_up(each.claim)
            real_release_all(store, jobs)
            counts["unused claims released"] += len(jobs)

        counts = self._feature.world.timeline.counts
        with (
            patch.multiple(SqliteClaims, take=take, record=record, release=release),
            patch.multiple(
                SqliteClaims, take_all=take_all, record_all=record_all, release_all=release_all
            ),
        ):
            yield

    def _worker(self) -> Worker:
        return self._feature.workers[current(self._scheduler)]

    def _is_stored(self, claim: Claim) -> bool:
        query = "SELECT 1 FROM ciphermq_claims WHERE message = ? AND holder = ?"
        with closing(sqlite3.connect(self._feature.file)) as db:
            return bool(db.execute(query, claim).fetchall())

    def _note_recorded(self, claim: Claim, message: ciphermq.Message) -> None:
        job = self._feature.job(message.text)
        job.recorded = min(job.recorded, self._scheduler.now)
        self._feature.world.timeline.note("records a job", message.text)
        self._note_given_up(claim)

    def _note_taken(self, claim: Claim, job: Job, *, ahead: bool = False) -> None:
        now = self._scheduler.now
        job.claimed_ahead[self._worker()] = now if ahead else None
        if claim.message in self._holders:
            former, taken = self._holders[claim.message]
            if former.died > now:
                job.lost_claims.append(LostClaim(former, taken, now))
                self._feature.world.happened("takes a live worker's claim", f"job {job.number}")
            else:
                self._feature.world.happened("takes a dead worker's claim", f"job {job.number}")
        self._holders[claim.message] = self._worker(), now

    def _note_given_up(self, claim: Claim) -> None:
        if claim.message in self._holders and self._holders[claim.message][0] is self._worker():
            del self._holders[claim.message]


class JobSender(Application):
    """Sends the jobs, and sends copies of a job until it has the receipt."""

    def __init__(self, feature: ClaimedCalls) -> None:
        super().__init__(feature.world, SENDER)
        self.file = feature.world.directory / f"{SENDER}.db"
        self.message_ids: list[str] = []
        self._feature = feature
        self._keys = self.choices.choice((1, 2, 3))
        self._resend_after = self.choices.choice((0.4, 2))

    def unfinished(self) -> str | None:
        query = "SELECT 1 FROM ciphermq_outbox_waiting LIMIT 1"
        if self.message_ids and self._reader.execute(query).fetchall():
            return f"{self.name} lacks receipts"
        return None

    @cached_property
    def _reader(self) -> sqlite3.Connection:
        """A connection that stays open, because `unfinished` is called often."""
        connection = sqlite3.connect(self.file)
        self.world.operator.on_dispose.append(connection.close)
        return connection

    async def work(self) -> None:
        receipts = ciphermq.Receipts(resend_after=self._resend_after, max_attempts=None)
        service = ciphermq.Service(SENDER, database=self.file, receipts=receipts)
        async with running(self, service):
            while self.world.busy and len(self.message_ids) < self.world.plan.messages:
                count = self.choices.choice(
                    (1, 4, 10) if self._feature.has_quick_jobs else (1, 1, 3)
                )
                for _ in range(count):
                    self._send_job(service)
                await self.pause(count)

    def _send_job(self, service: ciphermq.Service) -> None:
        feature = self._feature
        key = None if feature.ordered_by is None else self.choices.randrange(self._keys)
        job = Job(len(self.message_ids), key)
        senders_key = str(key) if feature.ordered_by == "sender" else None
        with closing(sqlite3.connect(self.file)) as db, db:
            # A poisoned job is rejected, and nobody here redrives or cancels it. By default, it
            # would block its key for ever, which the feature `rejected-messages` tests.
            self.message_ids.append(
                service.send(db, str(job.number), to=MAILER, key=senders_key, on_reject="continue")
            )
        feature.history.jobs.append(job)
        if self.choices.random() < 0.07:
            feature.poison.add(job.number)
        self.world.timeline.note("sends a job", f"{job.number} with the key {key}")


class Replica(Application):
    """Runs the jobs, with a plain function in some lives and an async function in others."""

    def __init__(self, feature: ClaimedCalls, name: str) -> None:
        super().__init__(feature.world, name, MAILER)
        self._feature = feature

    async def work(self) -> None:
        worker = self._new_worker()

        def plain(text: str) -> None:
            with self._calling(worker, text) as seconds:
                sleep(self.world.scheduler, seconds)

        async def coroutine(text: str) -> None:
            with self._calling(worker, text) as seconds:
                await asyncio.sleep(seconds)

        service = ciphermq.Service(MAILER, database=self._feature.file)
        handler = service.handler(
            senders=SENDER, transaction=False, **self._feature.handler_options
        )
        handler(self.choices.choice((plain, plain, coroutine)))
        async with running(self, service):
            pass

    def _new_worker(self) -> Worker:
        feature, scheduler = self._feature, self.world.scheduler
        process = current(scheduler)
        worker = feature.workers[process] = Worker(self.name)
        feature.history.workers.append(worker)

        def note_death(_power_cut: bool) -> None:
            worker.died = scheduler.now
            feature.shared_file.release_locks_of(process)

        process.on_kill.append(note_death)
        return worker

    @contextmanager
    def _calling(self, worker: Worker, text: str) -> Iterator[float]:
        """Note a call in the history, yield how long it takes, and then perhaps let it fail."""
        world, job = self.world, self._feature.job(text)
        call = Call(worker, world.scheduler.now, claimed_ahead=job.claimed_ahead.get(worker))
        job.calls.append(call)
        durations = _DURATIONS + (_QUICK_DURATIONS if self._feature.has_quick_jobs else ())
        seconds = self.choices.choice(durations) if world.busy else 0
        luck = self.choices.random() if world.busy else 1
        world.happened("calls a claimed job", f"{text} for {seconds} s")
        try:
            yield seconds
            if luck < 0.05:
                raise ciphermq.Requeue("an outage")
            if luck < 0.2 or job.number in self._feature.poison:
                raise HandlerBug
        except Exception, asyncio.CancelledError:
            self._note_end(call, text, "failed")
            raise
        self._note_end(call, text, "returned")
        if seconds > self._feature.handler_options["timeout"]:
            world.timeline.counts["claimed jobs that returned late"] += 1

    def _note_end(self, call: Call, text: str, outcome: Outcome) -> None:
        call.ended = self.world.scheduler.now
        call.outcome = outcome
        self.world.timeline.note(f"a claimed job has {outcome}", text)
