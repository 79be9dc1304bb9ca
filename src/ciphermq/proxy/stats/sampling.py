"""Samples the whole proxy's statistics from its workers' reports.

Workers are polled only while somebody is listening. All streams of snapshots share one poll per
period.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from ciphermq._common.background import restarting
from ciphermq._common.shielding import shield
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.errors import ProxyError
from ciphermq.proxy.messages import Report, SealingExpiry
from ciphermq.proxy.stats.counts import ProcessUsage, Snapshot, StatTotals

_log = get_logger("proxy.statistics")


class Sample(NamedTuple):
    """The sum of all workers' reports at one moment."""

    at: float
    tally: StatTotals
    process: ProcessUsage
    spilled: int
    pools: dict[int, tuple[int, int]]
    reports: Sequence[Report | None]
    """Each worker's report, by index; None for a worker that is restarting."""


class ProxyStatus(NamedTuple):
    """The data behind the metrics and the operators' page."""

    sample: Sample
    backends_up: Mapping[str, bool]
    worker_restarts: int
    log_lines_dropped: int
    statsd_lost: int
    opened: Mapping[str, Mapping[str, Mapping[str, int]]] = {}
    """Counts of deliveries by virtual host, queue and outcome, such as decrypted or refused."""
    expiries: Sequence[SealingExpiry] = ()
    """Each worker's report of when the certificate, CRLs and key records for encryption expire."""


class Sampler:
    """Sums the workers' reports, and keeps the counters of workers that have died."""

    def __init__(
        self,
        ask: Callable[[], Awaitable[Sequence[Report | None]]],
        own: Callable[[], ProcessUsage],
        period: float,
    ) -> None:
        """Prepare to poll the workers with `ask`.

        `own` returns the supervisor's own resource usage. `period` is the interval of `snapshots`,
        in seconds.
        """
        self._outage = OutageLog(_log, "the statistics are collected again")
        self._ask = ask
        self._own = own
        self._period = period
        self._loop = asyncio.get_running_loop()
        self._last: dict[int, Report] = {}
        self._deaths: Counter[int] = Counter()
        self._retired = StatTotals()
        self._spent = ProcessUsage()
        self._next: asyncio.Future[Snapshot] | None = None
        self._readers = 0
        self._ticker: asyncio.Task[None] | None = None

    def lost(self, worker: int) -> None:
        """Keep the counters from the last report of a worker that has died, so that totals don't
        fall.
        """
        self._deaths[worker] += 1
        report = self._last.pop(worker, None)
        if report is not None:
            self._retired.add(report.tally.without_gauges())
            self._spent.user += report.process.user
            self._spent.system += report.process.system

    async def sample(self) -> Sample:
        """Poll all workers now."""
        deaths = self._deaths.copy()
        reports = await self._ask()
        tally, process = StatTotals(), ProcessUsage()
        tally.add(self._retired)
        process.add(self._spent)
        process.add(self._own())
        spilled = 0
        pools: dict[int, tuple[int, int]] = {}
        for number, report in enumerate(reports):
            if report is None or self._deaths[number] != deaths[number]:
                # The worker has died, possibly during this poll. Keep counting its last report
                # until the method `lost` moves it into the totals of dead workers. Otherwise the
                # counters would fall and rise again, and a monitoring system would take that for a
                # counter reset followed by a burst of traffic.
                if (last := self._last.get(number)) is not None:
                    tally.add(last.tally.without_gauges())
                    process.add(ProcessUsage(last.process.user, last.process.system))
                continue
            self._last[number] = report
            tally.add(report.tally)
            process.add(report.process)
            spilled += report.spilled
            for size, (now, most) in report.pools.items():
                current, highest = pools.get(size, (0, 0))
                pools[size] = current + now, highest + most
        return Sample(self._loop.time(), tally, process, spilled, pools, reports)

    async def snapshots(self) -> AsyncGenerator[Snapshot]:
        """Yield one snapshot per period, until the iterator is closed."""
        self._readers += 1
        if self._ticker is None:
            self._ticker = self._loop.create_task(restarting(self._tick))
        try:
            while True:
                if self._next is None:
                    self._next = self._loop.create_future()
                yield await shield(self._next)
        finally:
            self._readers -= 1
            if not self._readers and self._ticker is not None:
                self._ticker.cancel()
                self._ticker = self._next = None

    async def _tick(self) -> None:
        before = await self._try_sample()
        due = self._loop.time()
        while True:
            due = max(due + self._period, self._loop.time())
            await asyncio.sleep(due - self._loop.time())
            now = await self._try_sample()
            if now is None:
                continue
            if before is not None and self._next is not None:
                waiting, self._next = self._next, None
                waiting.set_result(_between(before, now))
            before = now

    async def _try_sample(self) -> Sample | None:
        try:
            sample = await self.sample()
        except (ProxyError, OSError) as error:
            # A process without free descriptors can't even read its own usage. Log the error and
            # keep sampling, because all readers of the statistics wait for the next sample.
            self._outage.error("the statistics can't be collected", reason=str(error))
            return None
        self._outage.end()
        return sample


def _between(before: Sample, now: Sample) -> Snapshot:
    """Return the snapshot of the change between two samples."""
    seconds = max(now.at - before.at, 1e-3)
    return Snapshot(
        tally=now.tally.since(before.tally),
        cpu_user=max(0.0, now.process.user - before.process.user) / seconds,
        cpu_system=max(0.0, now.process.system - before.process.system) / seconds,
        rss_kb=now.process.rss_kb,
        spilled=now.spilled,
        pools=now.pools,
    )
