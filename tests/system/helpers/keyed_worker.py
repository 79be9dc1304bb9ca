"""A worker that fills the table `effects`. It takes ``async|blocking BROKER DATABASE``."""

from __future__ import annotations

import asyncio
import math
import sys
from typing import Final

import psycopg

import ciphermq
from ciphermq import sync

KEYS: Final = 50
TABLE: Final = "CREATE TABLE effects (place serial PRIMARY KEY, number int, worker text)"
_INSERT: Final = "INSERT INTO effects (number, worker) VALUES (%s, %s)"
_SLOTS: Final = 4
_failed: set[int] = set()


def key(message: ciphermq.Message) -> int:
    return int(message.text) % KEYS


def fail_sometimes(number: int) -> None:
    """One message in a hundred fails once in each process. The keys take turns."""
    if number % 100 == number // 100 % 100 and number not in _failed:
        _failed.add(number)
        raise RuntimeError("a planned failure")


def run_blocking(broker: str, database: str, inbox: ciphermq.PostgresInbox) -> None:
    free = [psycopg.connect(database) for _ in range(_SLOTS)]

    def handle(message: ciphermq.Message) -> None:
        db = free.pop()
        try:
            with inbox.transaction(db, message):
                db.execute(_INSERT, (int(message.text), "blocking"))
                fail_sometimes(int(message.text))
        finally:
            free.append(db)

    with sync.connect(broker, wait=math.inf) as client:
        client.receiver(inbox=inbox, exclusive=True).run(handle, concurrency=_SLOTS, key=key)


async def run_async(broker: str, database: str, inbox: ciphermq.PostgresInbox) -> None:
    free = [await psycopg.AsyncConnection.connect(database) for _ in range(_SLOTS)]

    async def handle(message: ciphermq.Message) -> None:
        db = free.pop()
        try:
            async with inbox.transaction(db, message):
                await db.execute(_INSERT, (int(message.text), "async"))
                fail_sometimes(int(message.text))
        finally:
            free.append(db)

    async with ciphermq.connect(broker, wait=math.inf) as client:
        await client.receiver(inbox=inbox, exclusive=True).run(handle, concurrency=_SLOTS, key=key)


def main(kind: str, broker: str, database: str) -> None:
    with ciphermq.PostgresInbox(database) as inbox:
        if kind == "blocking":
            run_blocking(broker, database, inbox)
        else:
            asyncio.run(run_async(broker, database, inbox))


if __name__ == "__main__":
    main(*sys.argv[1:])
