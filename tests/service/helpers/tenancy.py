"""A service with a role of its own, whose logins a test can limit, refuse and count."""

from __future__ import annotations

import asyncio
import json
import secrets
import selectors
import socket
import struct
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from types import SimpleNamespace

from ciphermq import Service
from service.helpers.handler_stacks import Stack
from support.queues.services import place
from support.sql.databases import url_of
from support.sql.postgres import PASSWORD
from support.waiting import TIMEOUT, until_async

SILENCE = b"\0"
"""An answer that never becomes a whole message."""

ALERT = b"\x15\x03\x03\x00\x02\x02"
"""A fatal alert of TLS, without its last byte (RFC 8446 section 6)."""


def refusal(sqlstate: str, text: str, severity: str = "FATAL") -> bytes:
    """PostgreSQL's ErrorResponse."""
    fields = f"S{severity}\0V{severity}\0C{sqlstate}\0M{text}\0\0".encode()
    return b"E" + struct.pack("!I", len(fields) + 4) + fields


class ProviderProxy:
    """Forwards to PostgreSQL. While it has an `answer`, it gives that to each login instead."""

    def __init__(self, target: int) -> None:
        self.answer: bytes | None = None
        self.refused = 0
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        with self._listener, suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError):
            if (answer := self.answer) is None:
                self._forward(client)
                return
            while len(client.recv(4096)) == 8:  # a request for TLS or GSS
                client.sendall(b"S" if answer.startswith(ALERT) else b"N")
            if answer is SILENCE:
                client.recv(1)
            else:
                client.sendall(answer)
            self.refused += 1

    def _forward(self, client: socket.socket) -> None:
        with (
            socket.create_connection(("127.0.0.1", self._target)) as server,
            selectors.DefaultSelector() as selector,  # `select` refuses descriptors from 1024 on
        ):
            peers = {client: server, server: client}
            for each in peers:
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(each, selectors.EVENT_READ)
            while True:
                for source in (key.fileobj for key, _ in selector.select()):
                    if not (data := source.recv(1 << 16)):
                        return
                    peers[source].sendall(data)


class Tenant:
    """The service `billing`, which stores each order's id."""

    def __init__(self, name, database, broker, shop, exits) -> None:
        self.stack = Stack(name)
        self.database = database
        self.role = f"role_{secrets.token_hex(6)}"
        self.proxy = ProviderProxy(database.server.port)
        self.service = Service("billing", database="unused.db", identity=broker.identity("billing"))
        self.calls: list[int] = []
        self.orders: list[int] = []
        self.failing = {0}
        """The orders whose first call fails."""
        self.statement = "SELECT 1"
        """What each call runs besides."""
        self._shop = shop
        self._exits = exits
        exits.callback(self.proxy.close)
        database.execute(
            f"CREATE ROLE {self.role} LOGIN PASSWORD $${PASSWORD}$$;"
            f" GRANT ALL ON SCHEMA public TO {self.role};"
            f" CREATE TABLE invoices (id integer); GRANT ALL ON invoices TO {self.role}"
        )

    def alter_role(self, change: str) -> None:
        self.database.execute(f"ALTER ROLE {self.role} {change}")

    async def start(self, *, handles: bool = True, **options) -> None:
        async def bill(payload, db, message):
            self.calls.append(number := json.loads(payload)["id"])
            await self.stack.execute(db, f"INSERT INTO invoices VALUES ({number})")
            await self.stack.execute(db, self.statement)
            assert number not in self.failing or self.calls.count(number) > 1

        if handles:
            self.service.handler(senders="shop", **options)(self.stack.handler(bill))
        url = url_of(self.database.name, self.proxy.port, user=self.role)
        given = await self.stack.database(SimpleNamespace(url=url), self._exits)
        if self.stack.words[:2] == ["pool", "psycopg"]:
            given.timeout = 0.5
        self.running = asyncio.create_task(self.service.run(database=given))
        self._exits.push_async_callback(self._stop)

    async def _stop(self) -> None:
        if not self.running.done():
            self.service.stop()
            await self.running

    async def until(self, condition, seconds: float = TIMEOUT) -> None:
        """Raises the error that has ended the service."""
        await until_async(lambda: self.running.done() or condition(), seconds=seconds)
        if self.running.done():
            await self.running

    async def ready(self) -> None:
        await self.until(lambda: self.service.why_not_ready() is None)

    async def order(self, *numbers: int) -> list[str]:
        self.orders += numbers
        return await asyncio.to_thread(place, self._shop, *numbers)

    async def billed(self, *numbers: int) -> None:
        await self.until(lambda: set(numbers) <= set(self.calls))  # this needs no query
        await self.until(lambda: len(self.invoices()) >= len(numbers))
        assert self.invoices() == list(numbers)

    async def all_billed(self) -> None:
        await self.billed(*sorted(self.orders))

    def invoices(self) -> list[int]:
        return [number for (number,) in self.database.rows("SELECT id FROM invoices ORDER BY id")]

    def connections(self, condition: str = "true") -> list[int]:
        """The server's processes for the service."""
        query = f"SELECT pid FROM pg_stat_activity WHERE usename = '{self.role}' AND {condition}"
        return [pid for (pid,) in self.database.rows(query)]


@asynccontextmanager
async def tenant_on(name, database, broker, shop):
    """`name` is that of a `Stack`."""
    async with AsyncExitStack() as exits:
        yield Tenant(name, database, broker, shop, exits)
