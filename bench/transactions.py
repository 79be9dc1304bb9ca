"""Outbox and Inbox in PostgreSQL, beside Procrastinate and beside transactions without them.

The first table follows orders to their invoices, with psycopg, receipts and one worker. A round has
a 1000th of --messages for each rate.

In the second, "drivers", one connection of psycopg, and one of asyncpg, inserts a row of 1 KiB for
each message: one a transaction, and a hundred. With the Outbox it also adds the messages; a relay
then sends them. With the Inbox it receives, verifies and opens them too. A round has a 250th of
--messages transactions of one message, and a 25th of --messages in transactions of a hundred.

PostgreSQL syncs each commit, and shares the cores with the clients and the broker.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, closing
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import asyncpg
import uvloop

import ciphermq
from bench import machine, orders, queue, v1
from bench.postgres import PASSWORD, USER
from ciphermq.testing.processes import TemporaryDeployment, free_port

DRIVERS: Final = ("psycopg", "asyncpg")
MANY: Final = 100
_RATES: Final = ("without", "with_outbox", "relay", "with_inbox")
_PARTS: Final = (*orders.SYSTEMS, "drivers")
_SETTINGS: Final = {"shared_preload_libraries": "pg_stat_statements", "max_connections": "100"}
"""Each of eight services has several connections."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add this topic's own options."""
    parser.add_argument(
        "--parts",
        type=_parts,
        default=_PARTS,
        metavar="NAME,…",
        help=f"of transactions: which of {', '.join(_PARTS)} (all)",
    )
    parser.add_argument(
        "--stored",
        type=int,
        default=1_000_000,
        help="of transactions: rows in each filled table (%(default)s)",
    )


def _parts(text: str) -> tuple[str, ...]:
    found = tuple(dict.fromkeys(text.split(",")))
    if unknown := set(found) - set(_PARTS):
        choices = ", ".join(_PARTS)
        raise argparse.ArgumentTypeError(f"no part {min(unknown)!r}: choose from {choices}")
    return found


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Return the measurements of `orders`, and rates for each driver and size of a transaction."""
    cores = machine.two_cores()
    counts = {1: max(1, options.messages // 250), MANY: max(1, options.messages // 25 // MANY)}
    rounds: dict[tuple[str, int], list[dict[str, float]]] = {}
    with (
        v1.database(**_SETTINGS) as postgres,
        TemporaryDeployment(directory / "stage", ["alice", "bob"], port=free_port()) as stage,
    ):
        stage.broker()
        login = f"{USER}:{quote(PASSWORD, safe='')}"
        server = f"postgresql://{login}@127.0.0.1:{postgres.port}"
        url = f"{server}/postgres"
        systems = orders.measure(postgres, server, stage, options)
        for _ in range(options.rounds if "drivers" in options.parts else 0):
            for driver in DRIVERS:
                for size, count in counts.items():
                    asyncio.run(postgres.execute(_EMPTY))
                    found = uvloop.run(_round(stage, url, driver, size, count))
                    rounds.setdefault((driver, size), []).append(found)
        on = {"filesystem": machine.filesystem(postgres.directory), "version": postgres.version}
    return {
        "measured": "messages a second on one connection: transactions that insert a row for each, "
        "the same with an Outbox, its relay, and the same with a receiver and its Inbox",
        "payload_bytes": queue.PAYLOAD,
        "cores_used": cores,
        "fdatasync_of_4096_bytes": machine.percentiles(machine.sync_times(directory)),
        "postgresql_on": on,
        "orders": systems,
        "results": [
            {
                "driver": driver,
                "messages_a_transaction": size,
                "messages": size * counts[size],
                **{name: round(statistics.median(each[name] for each in found)) for name in _RATES},
            }
            for (driver, size), found in rounds.items()
        ],
    }


def table(result: dict[str, Any]) -> str:
    """Format the measurements for people."""
    lines = orders.lines(result["orders"]) if result["orders"] else []
    if result["results"]:
        lines.append(f"{'1 KiB, messages a second':38}" + "".join(f"{n:>14}" for n in _RATES))
    for each in result["results"]:
        title = f"{each['driver']}, {each['messages_a_transaction']} a transaction"
        lines.append(f"{title:38}" + "".join(f"{each[name]:14,}" for name in _RATES))
    version, sync = result["postgresql_on"]["version"], result["fdatasync_of_4096_bytes"]
    return "\n".join([*lines, f"{version}; a sync of this disk takes {sync['p50_ms']} ms."])


_EMPTY: Final = """
    DROP SCHEMA public CASCADE; CREATE SCHEMA public;
    CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, what bytea NOT NULL);
    CHECKPOINT
"""


async def _round(
    stage: TemporaryDeployment, url: str, driver: str, size: int, count: int
) -> dict[str, float]:
    alice, bob = (stage.deployment.identity(name) for name in ("alice", "bob"))
    payloads = [os.urandom(queue.PAYLOAD) for _ in range(size)]
    connection, insert = await _connect(driver, url)
    transaction: Callable[[], AbstractAsyncContextManager[object]] = connection.transaction

    async def rate(work: Awaitable[object]) -> float:
        began = time.perf_counter()
        await work
        return size * count / (time.perf_counter() - began)

    async def write(outbox: ciphermq.PostgresOutbox | None) -> None:
        for _ in range(count):
            async with transaction():
                await insert(payloads)
                if outbox is not None:
                    await outbox.add_many_async(connection, payloads, to="bob")

    async def receive(client: ciphermq.Client, inbox: ciphermq.PostgresInbox) -> None:
        async with client.receiver(inbox=inbox, limit=size * count) as receiver:
            async for batch in receiver.batches():
                # What one call has added arrives as one batch.
                async with inbox.transaction(connection, batch):
                    await insert(batch.payloads)

    with (
        closing(ciphermq.PostgresOutbox(url, identity=alice)) as outbox,
        closing(ciphermq.PostgresInbox(url)) as inbox,
    ):
        outbox.create_tables()
        inbox.create_tables()
        async with (
            ciphermq.connect(identity=alice) as sender,
            ciphermq.connect(identity=bob) as receiver,
        ):
            await receiver.register_key()
            found = {
                "without": await rate(write(None)),
                "with_outbox": await rate(write(outbox)),
                "relay": await rate(sender.drain(outbox)),
                "with_inbox": await rate(receive(receiver, inbox)),
            }
    await connection.close()
    await _check_rows(url, 3 * size * count)
    return found


async def _connect(
    driver: str, url: str
) -> tuple[Any, Callable[[Sequence[bytes]], Awaitable[object]]]:
    """A connection, and the function that inserts rows with it."""
    insert = "INSERT INTO orders (what) SELECT unnest({}::bytea[])"
    if driver == "asyncpg":
        raw = await asyncpg.connect(url)
        return raw, lambda payloads: raw.execute(insert.format("$1"), payloads)
    import psycopg  # no other benchmark needs it

    connection = await psycopg.AsyncConnection.connect(url, autocommit=True)
    return connection, lambda payloads: connection.execute(insert.format("%b"), [list(payloads)])


async def _check_rows(url: str, expected: int) -> None:
    connection = await asyncpg.connect(url)
    found = await connection.fetchval("SELECT count(*) FROM orders")
    await connection.close()
    if found != expected:
        raise AssertionError(f"{found} rows were inserted, not {expected}")
