"""Runs plans in forked processes, so that a run which hangs or crashes is just one more failure."""

from __future__ import annotations

import faulthandler
import gc
import multiprocessing
import signal
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Final, NamedTuple

from simulation.checkers import Violation
from simulation.deployments import copy_of_deployment
from simulation.plan import RECEIVERS, SENDERS, Plan
from simulation.run import run
from simulation.runtime.scratch import scratch_directory

ENDS: Final = "the_run_ends"
"""The promise that a run breaks if it hangs or crashes."""
TIMEOUT: Final = 100.0
"""CPU seconds after which a run counts as hung."""
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_BLOCKED: Final = 900.0
"""Seconds on the real clock, besides its timeout, after which a run counts as blocked."""
_MOST_RUNS: Final = 100
"""Runs after which a worker is replaced, with whatever they have leaked."""


class Report(NamedTuple):
    """What a worker says about a run."""

    plan: Plan
    violations: list[Violation]
    digest: str
    entries: int
    """The length of its timeline."""
    counts: Counter[str]
    cpu_seconds: float


class WorkerPool:
    """Processes that are started as they are needed."""

    def __init__(self, jobs: int, timeout: float, directory: Path) -> None:
        self.jobs = jobs
        self.timeout = timeout
        """The CPU seconds of each run that begins from now on."""
        self._directory = directory
        self._workers: list[_Worker] = []

    def reports(self, plans: Iterable[Plan]) -> Iterator[Report]:
        """Run the plans, and yield their reports as they end."""
        for plan in plans:
            idle = next((each for each in self._workers if each.plan is None), None)
            (idle or self._start()).begin(plan, self.timeout)
            if len(self._busy()) == self.jobs:
                yield self._next_report()
        while self._busy():
            yield self._next_report()

    def stop(self) -> None:
        """End all processes, and the runs in them."""
        while self._workers:
            self._workers.pop().stop()

    def _busy(self) -> list[_Worker]:
        return [each for each in self._workers if each.plan is not None]

    def _start(self) -> _Worker:
        with _uninterrupted():
            others = [each.pipe for each in self._workers]
            self._workers.append(_Worker(self._directory, others))
        return self._workers[-1]

    def _next_report(self) -> Report:
        ready = wait([each.pipe for each in self._busy()])
        worker = next(each for each in self._workers if each.pipe in ready)
        report = worker.report()
        if worker.runs >= _MOST_RUNS or any(each.promise == ENDS for each in report.violations):
            worker.stop()
            self._workers.remove(worker)
        return report


@contextmanager
def worker_pool(jobs: int, timeout: float = TIMEOUT) -> Iterator[WorkerPool]:
    """A pool that leaves no process and no file behind."""
    with scratch_directory() as directory:
        # Workers inherit what is made here, and their collections of garbage skip it.
        copy_of_deployment(directory, SENDERS + RECEIVERS)
        gc.freeze()
        pool = WorkerPool(jobs, timeout, directory)
        try:
            yield pool
        finally:
            with _uninterrupted():
                pool.stop()


@contextmanager
def _uninterrupted() -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _unfinished(plan: Plan, how: str, cpu_seconds: float) -> Report:
    return Report(plan, [Violation(ENDS, how)], "unknown", 0, Counter(), cpu_seconds)


class _Worker:
    """One process, as its parent sees it."""

    def __init__(self, directory: Path, others: list[Connection]) -> None:
        self.plan: Plan | None = None
        """What it runs now."""
        self.runs = 0
        self.pipe, theirs = multiprocessing.Pipe()
        self._timeout = 0.0
        self._stack = directory / f"stack-{self.pipe.fileno()}"
        self._process = multiprocessing.get_context("fork").Process(
            target=_work, args=(theirs, [self.pipe, *others], self._stack)
        )
        self._process.start()
        theirs.close()

    def begin(self, plan: Plan, timeout: float) -> None:
        self.plan, self._timeout = plan, timeout
        self.runs += 1
        with suppress(OSError):  # it was killed, as `report` will say
            self.pipe.send((plan, timeout))

    def report(self) -> Report:
        plan, self.plan = self.plan, None
        assert plan is not None
        with suppress(EOFError, OSError):
            return self.pipe.recv()  # type: ignore[no-any-return]
        self._process.join()
        code = self._process.exitcode or 0
        stack = self._stack.read_text() if self._stack.exists() else ""
        if code == -signal.SIGPROF:
            how = f"it hangs, after {self._timeout:g} s of CPU time"
            return _unfinished(plan, f"{how}\n{stack}", self._timeout)
        if stack.startswith("Timeout"):
            how = "it is blocked"
        else:
            how = f"its process has ended with {signal.Signals(-code).name if code < 0 else code}"
        return _unfinished(plan, f"{how}\n{stack}", 0)

    def stop(self) -> None:
        self._process.kill()
        self._process.join()
        self.pipe.close()


def _work(pipe: Connection, parents: list[Connection], stack: Path) -> None:
    """Run plans until the parent has gone."""
    for each in parents:
        each.close()
    # Ctrl-C reaches all processes, and is the parent's business.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    gc.disable()  # one collection after each run is enough
    with stack.open("w") as dump, suppress(EOFError, ConnectionError):
        faulthandler.enable(dump)
        faulthandler.register(signal.SIGPROF, dump, chain=True)  # the signal then ends the process
        while True:
            plan, timeout = pipe.recv()
            signal.setitimer(signal.ITIMER_PROF, timeout)
            faulthandler.dump_traceback_later(timeout + _BLOCKED, file=dump, exit=True)
            began = time.process_time()
            report = _report_of(plan)
            gc.collect()
            gc.freeze()  # modules and caches that the run has added
            faulthandler.cancel_dump_traceback_later()
            pipe.send(report._replace(cpu_seconds=time.process_time() - began))


def _report_of(plan: Plan) -> Report:
    try:
        result = run(plan)
    except BaseException:  # noqa: BLE001 - reported as a failure
        return _unfinished(plan, traceback.format_exc(), 0)
    timeline = result.timeline
    return Report(
        plan, result.violations, timeline.digest(), len(timeline.entries), timeline.counts, 0
    )
