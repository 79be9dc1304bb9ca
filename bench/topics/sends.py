"""The CPU time of `Service.send`: many sends in one transaction, large typed ones, and inline ones.

Each measurement has a new process and a new database, and counts only that process's CPU time, and
not PostgreSQL's. No broker runs. ``--beside SRC`` measures another release in alternating rounds:

    git archive --prefix=build/old/ COMMIT src | tar -x
    python -m bench sends --beside build/old/src --uses sqlite,dicts
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from itertools import count as numbers
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic import BaseModel

from bench.helpers import machine, markdown
from ciphermq import Service
from ciphermq.testing import InlineBroker
from ciphermq.testing.postgres import USER, PostgresServer, binaries
from ciphermq.testing.processes import TemporaryDeployment, free_port

_PAYLOAD: Final = b"x" * 100
_RECORDS: Final = 12_000
"""The number of records in a large payload, which then has about 900 KB of JSON."""


@dataclass
class _Line:
    id: int
    name: str
    price: float
    is_paid: bool


@dataclass
class _Order:
    id: int
    lines: list[_Line]


class _LineModel(BaseModel):
    id: int
    name: str
    price: float
    is_paid: bool


class _OrderModel(BaseModel):
    id: int
    lines: list[_LineModel]


def _send_many(service: Service, count: int, payload: object = _PAYLOAD) -> float:
    """Return the CPU seconds of one transaction with `count` sends."""

    def send(times: int) -> float:
        began = time.process_time()
        with service.transaction() as db:
            for _ in range(times):
                service.send(db, payload, to="billing")
        return time.process_time() - began

    send(1)  # The first send creates the tables and opens the identity.
    return send(count)


def _send_many_async(service: Service, count: int) -> float:
    async def send(times: int) -> float:
        began = time.process_time()
        async with service.transaction() as db:
            for _ in range(times):
                await service.send_async(db, _PAYLOAD, to="billing")
        return time.process_time() - began

    with asyncio.Runner() as runner:
        runner.run(send(1))
        return runner.run(send(count))


def _send_large(convert: Callable[[_Order], object], service: Service, count: int) -> float:
    lines = [_Line(n, f"article number {n:05}", n / 4, n % 2 == 0) for n in range(_RECORDS)]
    return _send_many(service, count, convert(_Order(1, lines)))


def _as_model(order: _Order) -> _OrderModel:
    return _OrderModel.model_validate(asdict(order))


def _handle_inline(service: Service, count: int) -> float:
    """Return the CPU seconds to send `count` messages, each in a transaction, and handle them."""
    handled = []

    @service.handler(senders="shop")
    def job(payload: bytes, db: object) -> None:
        handled.append(payload)

    def send_and_handle(inline: InlineBroker, times: int) -> float:
        began = time.process_time()
        for _ in range(times):
            with service.transaction() as db:
                service.send(db, _PAYLOAD, to="shop")
        inline.run_until_idle(service)
        return time.process_time() - began

    with InlineBroker() as inline:
        send_and_handle(inline, 1)
        seconds = send_and_handle(inline, count)
    assert len(handled) == 1 + count
    return seconds


class _Use(NamedTuple):
    """One row of the table."""

    title: str
    most: int
    """The number of messages, unless --messages is lower."""
    run: Callable[[Service, int], float]
    is_on_postgres: bool = False


_USES: Final = {
    "sqlite": _Use("one transaction, SQLite", 10_000, _send_many),
    "plain": _Use("one transaction, PostgreSQL, plain", 10_000, _send_many, True),
    "async": _Use("one transaction, PostgreSQL, async", 10_000, _send_many_async, True),
    "dataclasses": _Use("900 KB of dataclasses", 10, partial(_send_large, lambda order: order)),
    "pydantic": _Use("900 KB of Pydantic models", 10, partial(_send_large, _as_model)),
    "dicts": _Use("900 KB of dicts", 10, partial(_send_large, asdict)),
    "inline": _Use("`InlineBroker` on a SQLite path, sent and handled", 1_000, _handle_inline),
}


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the option that only this topic reads."""
    parser.add_argument(
        "--uses", type=_uses, default=list(_USES), help=f"of {','.join(_USES)}; all by default"
    )


def _uses(text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in _USES]:
        raise argparse.ArgumentTypeError(f"no use {unknown[0]!r}: choose from {', '.join(_USES)}")
    return names


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Measure each use with each release, in each round. PostgreSQL's uses need it installed."""
    releases: dict[str, dict[str, str]] = {"this release": {}}
    if options.beside is not None:
        releases[str(options.beside)] = {"PYTHONPATH": str(options.beside.absolute())}
    stage = TemporaryDeployment(directory / "stage", ["shop"], port=free_port())
    identity = stage.deployment.identity("shop")
    results = []
    for name in options.uses:
        use = _USES[name]
        if use.is_on_postgres and binaries() is None:
            continue
        count = min(options.messages, use.most)
        with _postgres() if use.is_on_postgres else _sqlite(directory / name) as new_database:
            rounds = [
                [_run(name, count, new_database(), identity, each) for each in releases.values()]
                for _ in range(options.rounds)
            ]
        medians = [round(statistics.median(each), 6) for each in zip(*rounds, strict=True)]
        results.append({"use": name, "messages": count, "cpu_seconds": medians})
    return {"measured": "CPU seconds of sends", "releases": list(releases), "results": results}


def table(result: dict[str, Any]) -> str:
    """Format the measurements."""

    def row(each: dict[str, Any]) -> list[str]:
        ours, *others = seconds = each["cpu_seconds"]
        times = (f"{markdown.number(cpu * 1000, 3)} ms" for cpu in seconds)
        ratios = (f"{other / ours:.1f}" for other in others)
        return [_USES[each["use"]].title, f"{each['messages']:,}", *times, *ratios]

    head = ["CPU time", "messages", "this release"]
    if len(result["releases"]) > 1:
        head += ["the other release", "times as fast"]
    return markdown.table(head, map(row, result["results"]))


@contextmanager
def _sqlite(directory: Path) -> Iterator[Callable[[], str]]:
    """Yield a function that returns the path of a new database."""
    directory.mkdir(exist_ok=True)
    serial = numbers()
    yield lambda: str(directory / f"{next(serial)}.db")


@contextmanager
def _postgres() -> Iterator[Callable[[], str]]:
    """Start a server, and yield a function that returns the URL of a new database."""
    import psycopg  # Most benchmarks don't need it.

    found, serial = binaries(), numbers()
    assert found is not None
    with PostgresServer(found) as server:
        url = f"postgresql://{USER}:{server.password}@127.0.0.1:{server.port}"

        def new_database() -> str:
            name = f"shop_{next(serial)}"
            with psycopg.connect(f"{url}/postgres", autocommit=True) as db:
                db.execute(f"CREATE DATABASE {name}")
            return f"{url}/{name}"

        yield new_database


def _run(use: str, count: int, database: str, identity: Path, environment: dict[str, str]) -> float:
    """Measure one use in a process of its own, and return its CPU seconds."""
    command = [sys.executable, "-m", __name__, use, str(count), database, str(identity)]
    output = subprocess.check_output(command, cwd=machine.ROOT, env=os.environ | environment)
    return float(output.split()[-1])


def _main(use: str, count: str, database: str, identity: str) -> None:
    print(_USES[use].run(Service("shop", database=database, identity=identity), int(count)))


if __name__ == "__main__":
    _main(*sys.argv[1:])
