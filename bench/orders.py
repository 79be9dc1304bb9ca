"""From an order's transaction to its invoice's, beside Procrastinate. Part of `bench.transactions`.

Each system has a database of its own, and runs alone. The systems take turns in each round, so that
a change in the machine's speed affects all of them. Times are PostgreSQL's, from the order's
``BEGIN`` to the invoice's ``INSERT``. Statements are counted by pg_stat_statements, which omits
those inside Procrastinate's functions and triggers.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final, NamedTuple

import ciphermq
from bench import machine, queue
from bench import orders_ends as ends
from bench.postgres import Postgres
from ciphermq.testing.processes import TemporaryDeployment, descendants

PACE: Final = 50
PRODUCERS: Final = 8
_STALLED: Final = 120.0
_FIRST_IDS: Final = itertools.count(step=1 << 32)
"""The systems share a queue, so a worker may get another's last message again."""

Role = Callable[[ends.Shop], Any]


class System(NamedTuple):
    """The roles of a system's processes."""

    about: str
    producer: Role
    worker: Role
    relay: Role | None = None
    running_producer: Role | None = None
    """The producer's role while messages are delivered, if that is another."""
    prepare: bool = False
    filled: bool = False


_OURS: Final = ends.outbox_producer, ends.inbox_worker, ends.relay
SYSTEMS: Final = {
    "service": System(
        "two of ciphermq.Service, each with a relay; the sender's runs in a producer's process",
        ends.service_producer,
        ends.service_worker,
        running_producer=partial(ends.service_producer, running=True),
    ),
    "relay": System("Outbox, Inbox, and a relay in a process of its own", *_OURS),
    "prepared": System("as relay, with prepare=True", *_OURS, prepare=True),
    "filled": System(
        "as relay, with --stored messages each done, receipted, and owed by another receiver",
        *_OURS,
        filled=True,
    ),
    "procrastinate": System(
        "a task queue in one database, without encryption; it uses NOTIFY and prepares statements",
        ends.procrastinate_producer,
        ends.procrastinate_worker,
    ),
}
_LINES: Final = {
    "p50_ms": f"order to invoice at {PACE}/s, p50, ms",
    "p99_ms": "  p99, ms",
    "statements": "  statements for one",
    "paced_cpu_us": "  CPU of all processes for one, µs",
    "one": "end to end, one producer, a second",
    "cpu_us": "  CPU of all processes for one, µs",
    "eight": "end to end, eight producers, a second",
    "one_alone": "one producer alone, a second",
    "alone_cpu_us": "  CPU of all processes for one, µs",
    "eight_alone": "eight producers alone, a second",
    "idle": "idle, statements a second",
}

_TABLES: Final = """
    CREATE EXTENSION pg_stat_statements; CREATE SCHEMA shop; CREATE SCHEMA billing;
    CREATE TABLE orders (id bigint PRIMARY KEY, at timestamptz DEFAULT now());
    CREATE TABLE invoices (id bigint PRIMARY KEY, at timestamptz DEFAULT clock_timestamp())
"""
_FILL: Final = """
    CREATE TEMPORARY VIEW old AS SELECT int8send(0) || int8send(n) AS id,
        (extract(epoch FROM now()) * 1000)::bigint AS ms FROM generate_series(1, {count}) n;
    INSERT INTO billing.ciphermq_inbox_done SELECT id, 'alice', 'bob', 0, '' FROM old;
    INSERT INTO shop.ciphermq_outbox_outcome (at_ms, done, id, bits, receipt)
        SELECT ms, 1, id, '\\x01', id FROM old;
    INSERT INTO shop.ciphermq_outbox_waiting (route, expires_ms, due_ms, sent_ms, again_ms, count,
        attempts, receipts, id, data_key, unsettled, body)
        SELECT 1, 0, 0, ms, ms + 3600000, 1, 1, 1, id, '', '\\x01', '' FROM old
"""
_STATEMENTS: Final = """
    SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query NOT LIKE '%FROM invoices%'
        AND query NOT LIKE '%pg_stat_statements%'
"""


class _Run:
    """The measurements of one system."""

    def __init__(
        self, db: Any, system: System, shop: ends.Shop, processes: Sequence[queue.Process]
    ) -> None:
        self._db = db
        self._system = system
        self._shop = shop
        self._worker, self._relay, *self._producers = self._processes = processes
        self._orders = range(0)
        """The ids of the latest orders."""

    def delivered(self, count: int) -> dict[str, float]:
        """Measure while relay and worker run."""
        system = self._system
        self._enter(system.worker, self._worker)
        if system.relay is not None:
            self._enter(system.relay, self._relay)
        self._enter(system.running_producer or system.producer, self._producers[0])
        self.end_to_end(PRODUCERS)  # the first messages open keys and check tables
        found = {"idle": self.idle(min(2.0, count / 500))} | self.paced(max(2, count // 8))
        cpu = _cpu()
        found |= {"one": self.end_to_end(count), "cpu_us": _cpu_us_since(cpu) / count}
        self._enter(system.running_producer or system.producer, *self._producers[1:])
        self.end_to_end(PRODUCERS, PRODUCERS)
        found["eight"] = self.end_to_end(count, PRODUCERS)
        self._leave()
        return found

    def alone(self, count: int) -> dict[str, float]:
        """Measure while nothing takes the messages."""
        self._enter(self._system.producer, *self._producers)
        self.produce(PRODUCERS, PRODUCERS)
        cpu = _cpu()
        found = {
            "one_alone": self.produce(count),
            "alone_cpu_us": _cpu_us_since(cpu) / count,
            "eight_alone": self.produce(count, PRODUCERS),
        }
        self._leave()
        return found

    def _enter(self, role: Role, *processes: queue.Process) -> None:
        for each in processes:
            each.ask("enter", role, self._shop)

    def _leave(self) -> None:
        for each in self._processes:
            each.ask("leave")

    def paced(self, count: int) -> dict[str, float]:
        """Measure messages that travel alone."""
        statements, cpu = self._number(_STATEMENTS), _cpu()
        self.end_to_end(count, rate=PACE)
        found = {
            "paced_cpu_us": _cpu_us_since(cpu) / count,
            "statements": (self._number(_STATEMENTS) - statements) / count,
        }
        times = self._db.execute(f"SELECT extract(epoch FROM i.at - o.at) {self._invoiced}")
        return found | machine.percentiles([float(row[0]) for row in times])

    def idle(self, seconds: float) -> float:
        """Statements a second, once the last receipts are through."""
        time.sleep(seconds / 2)
        before = self._number(_STATEMENTS)
        time.sleep(seconds)
        return (self._number(_STATEMENTS) - before) / seconds

    def produce(self, count: int, producers: int = 1, rate: int = 0) -> float:
        """Commit orders, and return how many a second."""
        first = next(_FIRST_IDS)
        orders = self._orders = range(first, first + count)

        def share(number: int) -> None:
            self._producers[number].ask("produce", orders[number::producers], rate)

        began = time.perf_counter()
        with ThreadPoolExecutor(producers) as threads:
            list(threads.map(share, range(producers)))
        return count / (time.perf_counter() - began)

    def end_to_end(self, count: int, producers: int = 1, rate: int = 0) -> float:
        """Commit orders, wait for their invoices, and return how many a second."""
        self.produce(count, producers, rate)
        deadline = time.monotonic() + _STALLED
        while (done := self._number(f"SELECT count(*) {self._invoiced}")) < count:
            if time.monotonic() > deadline:
                raise AssertionError(f"only {done:g} of {count} orders have an invoice")
            time.sleep(0.1)
        span = f"SELECT extract(epoch FROM max(i.at) - min(o.at)) {self._invoiced}"
        return count / self._number(span)

    @property
    def _invoiced(self) -> str:
        return f"FROM invoices i JOIN orders o USING (id) WHERE id >= {self._orders.start}"

    def _number(self, query: str) -> float:
        return float(self._db.execute(query).fetchone()[0])


def _cpu() -> dict[int, float]:
    found = {}
    for pid in descendants(os.getpid()):
        with suppress(OSError):  # it has ended
            found[pid] = machine.cpu_seconds(pid)
    return found


def _cpu_us_since(before: dict[int, float]) -> float:
    return sum(seconds - before.get(pid, 0) for pid, seconds in _cpu().items()) * 1e6


def measure(
    postgres: Postgres, server: str, stage: TemporaryDeployment, options: argparse.Namespace
) -> dict[str, dict[str, float]]:
    """Return each system's medians. `server` is the URL of `postgres`, without a database."""
    import psycopg  # no other benchmark needs it

    alice, bob = (stage.deployment.identity(name) for name in ("alice", "bob"))
    stage.register("bob")
    count = max(PRODUCERS, options.messages // 1000)
    with ExitStack() as stack:
        processes = [queue.Process(ends.serve) for _ in range(PRODUCERS + 2)]
        for each in processes:
            stack.callback(each.kill)
        runs = {}
        for name in filter(SYSTEMS.__contains__, options.parts):
            system = SYSTEMS[name]
            asyncio.run(postgres.execute(f"CREATE DATABASE {name}"))
            stack.callback(_drop, postgres, name)
            settings = {"prepare": True} if system.prepare else {}
            shop = ends.Shop(f"{server}/{name}", alice, bob, settings)
            db = stack.enter_context(psycopg.connect(shop.database, autocommit=True))
            _create_tables(db, shop, options.stored if system.filled else 0)
            runs[name] = _Run(db, system, shop, processes)
        rounds: dict[str, list[dict[str, float]]] = {name: [] for name in runs}
        # `alone` comes last, since it leaves its messages waiting.
        for step in (_Run.delivered, _Run.alone):
            for _, name in itertools.product(range(options.rounds), runs):
                rounds[name].append(step(runs[name], count))
    return {
        name: {
            line: round(statistics.median(each[line] for each in found if line in each), 1)
            for line in _LINES
        }
        for name, found in rounds.items()
    }


def _drop(postgres: Postgres, database: str) -> None:
    asyncio.run(postgres.execute(f"DROP DATABASE {database} WITH (FORCE)"))


def _create_tables(db: Any, shop: ends.Shop, stored: int) -> None:
    db.execute(_TABLES)
    with shop.outbox() as outbox, ciphermq.PostgresInbox(shop.url("billing")) as inbox:
        outbox.create_tables()
        inbox.create_tables()
    if stored:
        db.execute(_FILL.format(count=stored))
        db.execute("VACUUM ANALYZE")  # or autovacuum would, during the measurements
    db.execute("CHECKPOINT")


def lines(found: dict[str, dict[str, float]]) -> list[str]:
    """Format the measurements for people."""
    rows = [(f"{ends.PAYLOAD} bytes, one a transaction", list(found))]
    for line, title in _LINES.items():
        values = [each[line] for each in found.values()]
        rows.append((title, [f"{value:,.{int(value < 100)}f}" for value in values]))
    table = [f"{title:38}" + "".join(cell.rjust(14) for cell in cells) for title, cells in rows]
    return [*table, "", *(f"{name}: {SYSTEMS[name].about}" for name in found), ""]
