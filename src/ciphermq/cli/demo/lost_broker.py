"""Runs ``ciphermq demo --lose-broker``: kills every process, and deletes the broker's data twice.

A shop sends one order for each line of a text, and three workers store a payment for each order. At
the end, the demo compares the stored payments with the lines. It doesn't rely on what the Inbox or
the broker reports.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

import msgspec

import ciphermq
from ciphermq._common import disk
from ciphermq.cli.demo import services
from ciphermq.cli.demo.report import DemoReport, ReportRow
from ciphermq.cli.demo.run import progress_bar, real_lines
from ciphermq.cli.demo.services import BILLING, QUEUE, SHOP, ServiceDatabase
from ciphermq.deployment import ADMINISTRATOR
from ciphermq.errors import NotInstalled, Unfinished
from ciphermq.testing import postgres
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port

if TYPE_CHECKING:
    from rich.console import Console

MIN_MESSAGES: Final = 100
"""The fewest messages for this demo. With fewer, some steps would have no message."""

_BROKER: Final = "broker"
_WORKERS: Final = ("worker-1", "worker-2", "worker-3")
_IN_FLIGHT_FRACTION: Final = 0.05
"""The fraction of all orders that the shop may send ahead of the workers' payments. This ensures
that messages are in flight whenever a process is killed.
"""
_BACKLOG_FRACTION: Final = 0.1
"""The fraction of all orders that waits in the broker's queue when its data is deleted."""
_POLL_INTERVAL: Final = 0.02
_STALL_TIMEOUT: Final = 180.0
"""Seconds without any progress after which the demo fails. Slow machines need a long time."""


class PaymentCheck(msgspec.Struct, frozen=True):
    """How the payments compare with the orders."""

    payments: int
    lost: int
    twice: int
    wrong: int
    """The number of payments that match no order, or whose text differs from their order's."""
    by_worker: dict[str, int]


def check_payments(lines: Sequence[bytes], rows: Iterable[Sequence[Any]]) -> PaymentCheck:
    """Compare the payments, as rows of (order number, text, worker), with the orders' `lines`."""
    counts, by_worker, wrong = [0] * len(lines), Counter[str](), 0
    for number, line, worker in rows:
        by_worker[worker] += 1
        if 0 <= number < len(lines) and lines[number] == line:
            counts[number] += 1
        else:
            wrong += 1
    twice = sum(count - 1 for count in counts if count)
    return PaymentCheck(
        by_worker.total(), counts.count(0), twice, wrong, dict(sorted(by_worker.items()))
    )


def run_lost_broker_demo(
    directory: Path, *, messages: int, in_postgres: bool, keep: Path | None, console: Console
) -> DemoReport:
    """Run the demo in `directory`. `keep` is the value of ``--keep``."""
    lines, source = real_lines(messages)
    (directory / "sent.txt").write_bytes(b"".join(lines))
    with (
        _without_warnings(),
        _databases(directory, in_postgres=in_postgres) as databases,
        TemporaryDeployment(directory / "run", [SHOP, BILLING], port=free_port()) as deployment,
    ):
        run = LostBrokerRun(directory, deployment, databases, lines, console)
        where = "PostgreSQL" if in_postgres else "SQLite"
        run.say(f"{len(lines):,} orders, each a line of {source}")
        run.say(f"a shop has an Outbox, three workers share an Inbox; both in {where}")
        check = asyncio.run(run.run())
    counts = {
        "sent": len(lines),
        "kills": run.kills,
        "deletions": run.deletions,
        "deleted_messages": run.deleted_messages,
        "without_receipt": run.without_receipt,
        "messages_per_second": round(check.payments / run.seconds),
    }
    shares = " + ".join(f"{count:,}" for count in check.by_worker.values())
    rows = (
        ReportRow("orders committed", f"{len(lines):,}"),
        ReportRow("SIGKILLs", f"{run.kills}"),
        ReportRow("deletions of the broker's data", f"{run.deletions}"),
        ReportRow("confirmed messages deleted with it", f"{run.deleted_messages:,}"),
        ReportRow("payments committed", f"{check.payments:,}"),
        ReportRow("by each worker", shares),
        ReportRow("paid twice", f"{check.twice:,}", decisive=True),
        ReportRow("never paid", f"{check.lost:,}", decisive=True),
        ReportRow("paid with wrong content", f"{check.wrong:,}", decisive=True),
        ReportRow("without a signed receipt", f"{run.without_receipt:,}", decisive=True),
        ReportRow("messages a second, with restarts", f"{counts['messages_per_second']:,}"),
    )
    perfect = not (check.lost or check.twice or check.wrong or run.without_receipt)
    return DemoReport(perfect, counts | msgspec.structs.asdict(check), rows, _where_next(keep))


def _where_next(keep: Path | None) -> str:
    if keep is not None:
        return f"The logs of all processes are in {keep / 'run'}."
    return """Where to look next:
  docs/start/guarantees.md                says why nothing was lost
  docs/runbooks/broker-data.md            says what an operator does after such a loss
  ciphermq demo --lose-broker --keep DIR  keeps the logs, and SQLite's databases"""


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Suppress the warnings of the demo's own client during the block.

    Each time the broker's data is deleted, the client would warn that the broker has a new audit
    trail. The services' logs already have that warning.
    """
    logger = logging.getLogger("ciphermq")
    before = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(before)


@contextmanager
def _databases(directory: Path, *, in_postgres: bool) -> Iterator[dict[str, str]]:
    """Yield the file or the URL of each service's empty database."""
    if not in_postgres:
        yield {name: str(directory / f"{name}.sqlite") for name in (SHOP, BILLING)}
        return
    if (binaries := postgres.binaries()) is None:
        raise NotInstalled("--postgres needs PostgreSQL's programs: apt install postgresql")
    with postgres.PostgresServer(binaries) as server:
        login = f"{postgres.USER}:{quote(server.password, safe='')}"
        url = f"postgresql://{login}@127.0.0.1:{server.port}"

        async def create() -> None:
            async with services.opened(f"{url}/postgres") as database:
                for name in (SHOP, BILLING):
                    await database.rows(f"CREATE DATABASE {name}")

        asyncio.run(create())
        yield {name: f"{url}/{name}" for name in (SHOP, BILLING)}


class LostBrokerRun:
    """One run of the demo, in which a shop sends orders and workers store payments for them.

    At fixed points of the workers' progress, the run kills a process or deletes the broker's data.
    """

    def __init__(
        self,
        directory: Path,
        deployment: TemporaryDeployment,
        databases: dict[str, str],
        lines: list[bytes],
        console: Console,
    ) -> None:
        self._directory = directory
        self._deployment = deployment
        self._databases = databases
        self._lines = lines
        self._console = console
        self._processes: dict[str, CommandProcess] = {}
        self._demand = 0
        self.kills = self.deletions = self.deleted_messages = self.without_receipt = 0
        self.seconds = 0.0

    async def run(self) -> PaymentCheck:
        """Start the processes, inject all faults, and then compare the payments with the orders."""
        async with (
            services.opened(self._databases[SHOP]) as shop,
            services.opened(self._databases[BILLING]) as billing,
        ):
            await shop.create_tables(SHOP)
            await billing.create_tables(BILLING)
            self._allow_orders(0)
            self._start(_BROKER, *_WORKERS)
            await self._until_workers_consume()
            self._start(SHOP)
            began = time.monotonic()
            await self._inject_faults(billing)
            self.seconds = time.monotonic() - began
            for name in (*_WORKERS, _BROKER):
                self._processes[name].stop()
            with shop.outbox(self._deployment.deployment.identity(SHOP)) as outbox:
                self.without_receipt = outbox.promised + sum(1 for _ in outbox.failed())
            rows = await billing.rows("SELECT number, line, worker FROM payments")
        return check_payments(self._lines, rows)

    async def _inject_faults(self, billing: ServiceDatabase) -> None:
        steps: dict[float, Callable[[], Awaitable[None]]] = {
            0.1: partial(self._restart, _WORKERS[0]),
            0.2: partial(self._restart, SHOP),
            0.3: partial(self._restart, _BROKER),
            0.4: partial(self._lose_broker, also=()),
            0.6: partial(self._restart, _WORKERS[1]),
            0.7: partial(self._restart, _WORKERS[2]),
            0.8: partial(self._lose_broker, also=(SHOP, *_WORKERS)),
        }
        total = len(self._lines)
        with progress_bar(self._console) as progress:
            bar = progress.add_task("paid", total=total)

            async def paid() -> int:
                ((count,),) = await billing.rows("SELECT count(*) FROM payments")
                progress.update(bar, completed=count)
                return int(count)

            for share, step in steps.items():
                self._allow_orders(round((share + _IN_FLIGHT_FRACTION) * total))
                await self._until(paid, partial(int.__le__, round(share * total)), "payments")
                await step()
            self._allow_orders(total)
            # Wait until the shop exits, which it does when every order has its receipt. Don't wait
            # for a number of payments, because that number is what the demo checks.
            await self._until(paid, lambda _: not self._processes[SHOP].running, "payments")
            await paid()

    # --- the steps ------------------------------------------------------------------------------

    async def _restart(self, name: str) -> None:
        self._kill(name)
        who = name if name in _WORKERS else f"the {name}"
        self.say(f"{who} is killed with SIGKILL, and started again")
        self._start(name)
        await self._until_workers_consume()

    async def _lose_broker(self, also: Sequence[str]) -> None:
        """Kill the broker and the processes in `also`, delete the broker's data, and restart them.

        The workers are suspended first, so that confirmed messages pile up and are deleted too.
        """
        self._signal_workers(signal.SIGSTOP)
        piled_up = round(_BACKLOG_FRACTION * len(self._lines))
        self._allow_orders(self._demand + piled_up)
        async with self._administrator() as client:

            async def waiting() -> int:
                info = await client.queue_info(QUEUE)
                return int(info["messages_ready"] + info["messages_unacked"])

            held = await self._until(waiting, lambda count: count >= piled_up, "waiting messages")
        self._kill(_BROKER, *also)
        server = self._deployment.deployment.config.parent
        shutil.rmtree(server / "data")
        self.deletions += 1
        self.deleted_messages += held
        self.say(f"{'every process' if also else 'the broker'} is killed with SIGKILL")
        self.say(f"[bold]the broker's data is deleted[/bold], with {held:,} confirmed messages")
        command = self._deployment.start("operator", "journal", "start-empty", str(server))
        if command.wait(_STALL_TIMEOUT):
            raise Unfinished(f"`ciphermq journal start-empty` has failed: {command.output}")
        self._start(_BROKER, *also)
        self._signal_workers(signal.SIGCONT)
        await self._until_workers_consume()
        self.say("an empty broker starts; the clients bring back keys, queue and messages")

    # --- processes ------------------------------------------------------------------------------

    def _start(self, *names: str) -> None:
        for name in names:
            if name == _BROKER:
                self._processes[name] = self._deployment.broker()
                continue
            service = SHOP if name == SHOP else BILLING
            self._processes[name] = self._deployment.start(
                name,
                name,
                str(self._directory),
                identity=service,
                settings={services.DATABASE_VARIABLE: self._databases[service]},
                module=services.__name__,
            )

    def _kill(self, *names: str) -> None:
        for name in names:
            self._processes[name].kill()
            self.kills += 1

    def _signal_workers(self, number: signal.Signals) -> None:
        for name in _WORKERS:
            if (process := self._processes[name]).running:
                os.kill(process.pid, number)

    def _allow_orders(self, orders: int) -> None:
        self._demand = orders
        disk.write_file(self._directory / "demand", b"%d" % orders, replace=True)

    # --- watching -------------------------------------------------------------------------------

    def _administrator(self) -> Any:
        # Pass the URL and the passphrase explicitly, so that the user's environment variables can't
        # override them.
        identity = self._deployment.deployment.identity(ADMINISTRATOR)
        return ciphermq.connect(
            self._deployment.url, identity=identity, passphrase="", wait=_STALL_TIMEOUT
        )

    async def _until_workers_consume(self) -> None:
        async with self._administrator() as client:

            async def consumers() -> int:
                return len([row async for row in client.rows("consumers") if row["queue"] == QUEUE])

            await self._until(consumers, lambda count: count == len(_WORKERS), "consumers")

    async def _until(
        self, count: Callable[[], Awaitable[int]], enough: Callable[[int], bool], what: str
    ) -> int:
        """Wait until `enough` accepts the count. Fail if the count stalls or a process fails."""
        before, changed = -1, time.monotonic()
        while True:
            for name, process in self._processes.items():
                if not process.running and (name != SHOP or process.wait()):
                    raise Unfinished(f"{name} ended by itself: {process.output}")
            if enough(now := await count()):
                return now
            if now != before:
                before, changed = now, time.monotonic()
            elif time.monotonic() - changed > _STALL_TIMEOUT:
                raise Unfinished(
                    f"there have been {now:,} {what} for {_STALL_TIMEOUT:g} s; with --keep DIR the "
                    "logs are left in DIR/run"
                )
            await asyncio.sleep(_POLL_INTERVAL)

    def say(self, sentence: str) -> None:
        """Print a step."""
        self._console.print(f"[dim]·[/dim] {sentence}", highlight=False)
