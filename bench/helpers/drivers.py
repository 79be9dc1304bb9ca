"""Transactions with and without Outbox and Inbox. Part of `bench.topics.transactions`.

One connection of psycopg, and one of asyncpg, inserts a row of 1 KiB for each message: one a
transaction, and a hundred. With the Outbox it also adds the messages; a relay then sends them. With
the Inbox it receives, verifies and opens them too. A round has a 250th of --messages transactions
of one message, and a 25th of --messages in transactions of a hundred.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, closing
from typing import Any, Final

import asyncpg
import uvloop

import ciphermq
from bench.helpers import markdown
from bench.helpers.payload_sizes import PAYLOAD
from bench.helpers.shops import Servers
from ciphermq.testing.processes import TemporaryDeployment

DRIVERS: Final = ("psycopg", "asyncpg")
MANY: Final = 100
_RATES: Final = ("without", "with_outbox", "relay", "with_inbox")


def measure(servers: Servers, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return the rates for each driver and size of a transaction."""
    counts = {1: max(1, options.messages // 250), MANY: max(1, options.messages // 25 // MANY)}
    rounds: dict[tuple[str, int], list[dict[str, float]]] = {}
    url = servers.url("postgres")
    for _ in range(options.rounds):
        for driver in DRIVERS:
            for size, count in counts.items():
                for statement in _EMPTY.split(";"):
                    servers.postgres.run(statement)
                found = uvloop.run(_round(servers.stage, url, driver, size, count))
                rounds.setdefault((driver, size), []).append(found)
    return [
        {
            "driver": driver,
            "messages_a_transaction": size,
            "messages": size * counts[size],
            **{name: round(statistics.median(each[name] for each in found)) for name in _RATES},
        }
        for (driver, size), found in rounds.items()
    ]


def table(results: list[dict[str, Any]]) -> str:
    """Format the measurements as a table."""
    return markdown.table(
        ["1 KiB, messages a second", *(name.replace("_", " ") for name in _RATES)],
        (
            [
                f"{each['driver']}, {each['messages_a_transaction']} a transaction",
                *(f"{each[name]:,}" for name in _RATES),
            ]
            for each in results
        ),
    )


_EMPTY: Final = """
    DROP SCHEMA public CASCADE; CREATE SCHEMA public;
    CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, what bytea NOT NULL);
    CHECKPOINT
"""


async def _round(
    stage: TemporaryDeployment, url: str, driver: str, size: int, count: int
) -> dict[str, float]:
    alice, bob = (stage.deployment.identity(name) for name in ("alice", "bob"))
    payloads = [os.urandom(PAYLOAD) for _ in range(size)]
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
        closing(ciphermq.PostgresOutbox(url, identity=alice, receipts=False)) as outbox,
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
    import psycopg  # most benchmarks don't need it

    connection = await psycopg.AsyncConnection.connect(url, autocommit=True)
    return connection, lambda payloads: connection.execute(insert.format("%b"), [list(payloads)])


async def _check_rows(url: str, expected: int) -> None:
    connection = await asyncpg.connect(url)
    found = await connection.fetchval("SELECT count(*) FROM orders")
    await connection.close()
    if found != expected:
        raise AssertionError(f"{found} rows were inserted, not {expected}")
