"""An encrypted Outbox in SQLite or PostgreSQL behind one interface, with its administrator."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Self

import pytest

import ciphermq
from ciphermq import Client, Identity, Inbox
from support.queues.deployment import Deployment


class AnyOutbox:
    """Each `add` is a transaction of its own."""

    def __init__(
        self, stack: ExitStack, where: Path | str, identity: Identity, **options: Any
    ) -> None:
        """`where`: a file, or the URL of PostgreSQL."""
        self.where = where
        self.outbox: Any
        self._connection: tuple[Any, ...] = ()
        if isinstance(where, Path):
            self.outbox = stack.enter_context(ciphermq.Outbox(where, identity=identity, **options))
            return
        import psycopg

        self.outbox = stack.enter_context(
            ciphermq.PostgresOutbox(where, identity=identity, **options)
        )
        self.outbox.create_tables()
        self._connection = (stack.enter_context(closing(psycopg.connect(where))),)

    def add(self, payload: bytes, to: str | list[str] = "bob", **options: Any) -> str:
        """Commit a message, and return its id."""
        return str(self._committed(self.outbox.add, payload, to=to, **options))

    def add_many(self, payloads: list[bytes], to: str = "bob") -> list[str]:
        """Commit messages, and return their ids."""
        message_ids: list[str] = []
        self._committed(self.outbox.add_many, payloads, to=to, message_ids=message_ids)
        return message_ids

    def _committed(self, add: Callable[..., Any], *args: Any, **options: Any) -> Any:
        with ExitStack() as stack:
            for connection in self._connection:
                stack.enter_context(connection.transaction())
            return add(*self._connection, *args, **options)

    def sql(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """Run a statement as the administrator. ``@`` stands for the tables' prefix."""
        statement = statement.replace("@", "ciphermq_outbox_")
        if isinstance(self.where, Path):
            with closing(sqlite3.connect(self.where)) as database, database:
                return database.execute(statement, values).fetchall()
        (connection,) = self._connection
        with connection.transaction():
            cursor = connection.execute(statement.replace("?", "%s"), values or None)
            return list(cursor.fetchall()) if cursor.description else []

    def codes(self) -> list[str]:
        """The codes of what has failed."""
        return [each.code for each in self.outbox.failed()]


MakeOutbox = Callable[..., AnyOutbox]


@pytest.fixture(params=["sqlite", "postgresql"])
def make_outbox(
    request: pytest.FixtureRequest, deployment: Deployment, tmp_path: Path
) -> Iterator[MakeOutbox]:
    """``make_outbox(receipts=True)``: alice's Outbox. Each call opens the same database."""
    in_file = request.param == "sqlite"
    where = tmp_path / "outbox.db" if in_file else request.getfixturevalue("database").url
    with ExitStack() as stack:
        yield lambda identity=None, **options: AnyOutbox(
            stack, where, identity or deployment.load("alice"), **options
        )


class Worker:
    """Handles a queue with an Inbox while its block runs, and rejects ``b"bad"``."""

    def __init__(
        self, client: Client, inbox: Inbox | None, queue: str | None = None, **options: Any
    ) -> None:
        self.handled: list[tuple[str, bytes]] = []
        """Ids and payloads."""
        self.places: dict[str, tuple[str | None, int | None]] = {}
        """By id: stream and number."""
        self._receiver = client.receiver(queue, inbox=inbox, **options)

    @property
    def payloads(self) -> list[bytes]:
        """What it has handled."""
        return [payload for _, payload in self.handled]

    def _handle(self, message: ciphermq.Message) -> None:
        if message.payload == b"bad":
            message.reject()
        else:
            self.handled.append((message.id, message.payload))
            self.places[message.id] = message.stream, message.number

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._receiver.run(self._handle))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._receiver.stop()
        await self._task
