"""The PostgreSQL that tests start for themselves, the benchmark's own, and PgBouncer before it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from bench.postgres import PASSWORD, USER, Postgres, binaries
from ciphermq.testing.processes import free_port

__all__ = [
    "PASSWORD",
    "USER",
    "DatabaseLink",
    "Postgres",
    "Standby",
    "database_link",
    "pgbouncer",
    "required_binaries",
]


class Standby(Postgres):
    """A hot standby that streams from a running `primary`, asynchronously."""

    def __init__(self, primary: Postgres) -> None:
        self._primary = primary
        super().__init__(required_binaries())

    def _initialise(self) -> None:
        source = f"host=127.0.0.1 port={self._primary.port} user={USER} password='{PASSWORD}'"
        words = ["--pgdata", str(self.data), "--dbname", source, "--write-recovery-conf"]
        command = self._command("pg_basebackup", *words, "--checkpoint=fast", "--no-sync")
        subprocess.run(command, check=True, **self._options())
        self.configure(port=str(self.port), unix_socket_directories=str(self.directory))

    async def catch_up(self) -> None:
        """Wait until it has replayed all that the primary has committed."""
        ((position,),) = await self._primary.rows("SELECT pg_current_wal_lsn()::text", "postgres")
        query = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
        async with asyncio.timeout(120):
            while await self.rows(query, "postgres") != [(True,)]:
                await asyncio.sleep(0.05)

    async def promote(self) -> None:
        """Make it a primary."""
        assert await self.rows("SELECT pg_promote(true, 120)", "postgres") == [(True,)]


def required_binaries() -> Path:
    """Where PostgreSQL is; without it the test is skipped, or fails where none may be skipped."""
    return binaries() or _missing("PostgreSQL", "postgresql")


def _missing(what: str, package: str) -> NoReturn:
    why = f"{what} is not installed (on Debian: apt install {package})"
    if os.environ.get("CI") == "true":
        pytest.fail(why)
    pytest.skip(why)


@contextlib.contextmanager
def pgbouncer(server: Postgres, mode: str, *more: str) -> Iterator[int]:
    """The port of a PgBouncer before `server` that pools by `mode`; `more` lines configure it."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    program = program or _missing("PgBouncer", "pgbouncer")
    port = free_port()
    directory = server.directory / f"pgbouncer-{port}"
    directory.mkdir()
    (directory / "users").write_text(f'"{USER}" "{PASSWORD}"\n')
    (directory / "pgbouncer.ini").write_text(
        "\n".join(
            (
                "[databases]",
                f"* = host=127.0.0.1 port={server.port}",
                "[pgbouncer]",
                "listen_addr = 127.0.0.1",
                f"listen_port = {port}",
                "unix_socket_dir =",
                "auth_type = scram-sha-256",
                f"auth_file = {directory}/users",
                f"pool_mode = {mode}",
                *more,
            )
        )
    )
    words = [program, "pgbouncer.ini"]
    if os.getuid() == 0:  # it refuses to run as root
        words = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", *words]
        for path in (directory, *directory.iterdir()):
            shutil.chown(path, "postgres", "postgres")
    with (directory / "pgbouncer.log").open("wb") as log:
        process = subprocess.Popen(words, cwd=directory, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 20
        while True:
            try:
                socket.create_connection(("127.0.0.1", port)).close()
                break
            except ConnectionRefusedError:
                said = (directory / "pgbouncer.log").read_text()
                assert process.poll() is None, said
                assert time.monotonic() < deadline, said
                time.sleep(0.02)
        yield port
    finally:
        process.terminate()
        process.wait(20)


class DatabaseLink:
    """A TCP forwarder before one server's database, as a balancer or a network is."""

    def __init__(self, target: int) -> None:
        self.target: int | None = target
        """The port that new connections go to; None: they are reset."""
        self.port = 0
        self.flowing = asyncio.Event()
        """While it is clear, connections stay and no byte passes."""
        self.flowing.set()
        self._tasks: set[asyncio.Task[None]] = set()

    def switch(self, target: int | None) -> None:
        """End all connections, and send new ones to `target`."""
        self.target = target
        for task in self._tasks:
            task.cancel()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.target is not None:
            with contextlib.suppress(OSError):
                answers, requests = await asyncio.open_connection("127.0.0.1", self.target)
                try:
                    await asyncio.gather(self._copy(reader, requests), self._copy(answers, writer))
                finally:
                    requests.transport.abort()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(65536):
                await self.flowing.wait()
                writer.write(data)
                await writer.drain()


@contextlib.asynccontextmanager
async def database_link(target: int) -> AsyncIterator[DatabaseLink]:
    """A `DatabaseLink` before the database on the port `target`."""
    link = DatabaseLink(target)
    listener = await asyncio.start_server(link._accept, "127.0.0.1", 0)
    link.port = listener.sockets[0].getsockname()[1]
    try:
        yield link
    finally:
        listener.close()
        link.switch(None)
        await asyncio.gather(*link._tasks, return_exceptions=True)
