"""PostgreSQL for tests: the process's shared server, private ones, a standby and PgBouncer.

Use `shared_postgres` unless a test stops, freezes or reconfigures the server.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import secrets
import shutil
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from functools import cache
from pathlib import Path
from typing import NoReturn

import pytest

from ciphermq._common import system
from ciphermq.testing.processes import free_port
from support.sql.postgres_control import PASSWORD, USER, ControlledPostgres, binaries
from support.suite import leftovers
from support.waiting import TIMEOUT

__all__ = [
    "PASSWORD",
    "USER",
    "DatabaseLink",
    "Postgres",
    "Standby",
    "database_link",
    "pgbouncer",
    "required_binaries",
    "shared_postgres",
]

_EMPTY_SCHEMA = """
    DROP SCHEMA public CASCADE; CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC
"""

_LEFTOVERS = """
    SELECT 'the setting ' || name FROM pg_file_settings WHERE sourcefile LIKE '%.auto.conf'
    UNION ALL SELECT 'the setting ' || unnest(setconfig) FROM pg_db_role_setting
        WHERE setrole IN (0, to_regrole(current_user))
    UNION ALL SELECT 'the replication slot ' || slot_name FROM pg_replication_slots
    UNION ALL SELECT 'the prepared transaction ' || gid FROM pg_prepared_xacts
    UNION ALL SELECT 'the closed database ' || datname FROM pg_database
        WHERE NOT datistemplate AND (NOT datallowconn OR datconnlimit <> -1)
"""
"""What would reach a later test although its database has been emptied."""


class _Template(ControlledPostgres):
    """A data directory that is never started, only copied: initdb takes a second of CPU time."""

    def _create_data(self, authentication: str = "md5") -> None:
        # Passwords are still checked, but SCRAM's key stretching would outlast most tests.
        super()._create_data(authentication)
        self.configure(max_connections="200", autovacuum="off")


@cache
def _template(programs: Path) -> _Template:
    template = _Template(programs)
    atexit.register(shutil.rmtree, template.directory, ignore_errors=True)
    return template


class Postgres(ControlledPostgres):
    """A private server, which runs until its block ends."""

    _has_scratch_database = False
    _reported: frozenset[str] = frozenset()

    def _create_data(self, authentication: str = "md5") -> None:
        source = _template(self._binaries).data
        subprocess.run(["cp", "--archive", source, self.data], check=True)

    async def new_database(self) -> str:
        """Create a database, and return its name."""
        name = f"test_{secrets.token_hex(8)}"
        await self.execute(f"CREATE DATABASE {name}")
        return name

    async def scratch_database(self) -> str:
        """Return the name of an empty database, whose contents the next call drops.

        That is several times faster than `new_database`.
        """
        if not self._has_scratch_database:
            await self.execute("CREATE DATABASE scratch")
            self._has_scratch_database = True
        await self.execute(_EMPTY_SCHEMA, "scratch")
        return "scratch"

    def new_leftovers(self) -> list[str]:
        """Name the changes to the whole server that the last call has not found."""
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            rows = runner.run(self.rows(_LEFTOVERS, "postgres"))
        before, self._reported = self._reported, frozenset(name for (name,) in rows)
        return sorted(self._reported - before)


class _PostgresOnLinux(Postgres):
    """A server that `make test-windows` runs on Linux. Tests can query it, but not control it."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.password = PASSWORD


def shared_postgres() -> Postgres:
    """Return the running server that the tests of this process share, each in its own database."""
    server = _start_shared()
    leftovers.check_after_this_test(server.new_leftovers)
    return server


@cache
def _start_shared() -> Postgres:
    if ports := os.environ.get("TESTED_POSTGRES_PORTS", "").split():
        # Each worker has its own server. A worker that replaces a crashed one has a higher number.
        worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
        return _PostgresOnLinux(int(ports[worker % len(ports)]))
    stack = contextlib.ExitStack()
    atexit.register(stack.close)
    return stack.enter_context(Postgres(required_binaries()))


class Standby(Postgres):
    """A hot standby that streams from a running `primary`, asynchronously."""

    def __init__(self, primary: Postgres) -> None:
        self._primary = primary
        super().__init__(required_binaries())

    def _create_data(self, authentication: str = "md5") -> None:
        source = f"host=127.0.0.1 port={self._primary.port} user={USER} password='{PASSWORD}'"
        words = ["--pgdata", str(self.data), "--dbname", source, "--write-recovery-conf"]
        command = self._command("pg_basebackup", *words, "--checkpoint=fast", "--no-sync")
        subprocess.run(command, check=True, **self._options())

    async def catch_up(self) -> None:
        """Wait until it has replayed all that the primary has committed."""
        ((position,),) = await self._primary.rows("SELECT pg_current_wal_lsn()::text", "postgres")
        query = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
        async with asyncio.timeout(TIMEOUT):
            while await self.rows(query, "postgres") != [(True,)]:
                await asyncio.sleep(0.05)

    async def promote(self) -> None:
        """Make it a primary."""
        assert await self.rows("SELECT pg_promote(true, 120)", "postgres") == [(True,)]


def required_binaries() -> Path:
    """Return the folder of PostgreSQL's programs. Without them, skip the test; in CI, fail it."""
    if system.WINDOWS:
        pytest.skip("tests can't start PostgreSQL on Windows")
    if prefix := os.environ.get("TESTED_POSTGRES"):  # as `make test-postgres` sets it
        return Path(prefix, "bin")
    return binaries() or _missing("PostgreSQL", "postgresql")


def _missing(what: str, package: str) -> NoReturn:
    why = f"{what} is not installed (on Debian: apt install {package})"
    if os.environ.get("CI") == "true":
        pytest.fail(why)
    pytest.skip(why)


@contextlib.contextmanager
def pgbouncer(server: Postgres, mode: str, *more: str) -> Iterator[int]:
    """Run a PgBouncer for `server` with this pool `mode` and `more` settings; yield its port."""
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
                "auth_type = md5",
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
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                socket.create_connection(("127.0.0.1", port)).close()
                break
            except ConnectionRefusedError:
                logged = (directory / "pgbouncer.log").read_text()
                assert process.poll() is None, logged
                assert time.monotonic() < deadline, logged
                time.sleep(0.02)
        yield port
    finally:
        process.terminate()
        process.wait(TIMEOUT)


class DatabaseLink:
    """A TCP forwarder between a server and its database, in the role of a load balancer."""

    def __init__(self, target: int) -> None:
        self.target: int | None = target
        """The port that new connections go to. If it is None, they are reset."""
        self.port = 0
        self.flowing = asyncio.Event()
        """While this is clear, connections stay open but no bytes pass."""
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
    """Run a `DatabaseLink` to the database on the port `target`."""
    link = DatabaseLink(target)
    listener = await asyncio.start_server(link._accept, "127.0.0.1", 0)
    link.port = listener.sockets[0].getsockname()[1]
    try:
        yield link
    finally:
        listener.close()
        link.switch(None)
        await asyncio.gather(*link._tasks, return_exceptions=True)
