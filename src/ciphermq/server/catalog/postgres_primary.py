"""Finds the PostgreSQL host that takes writes, and notices when it no longer does.

A dedicated connection checks the host every second. A connection from the pool can't be used for
this, because a busy pool would look like a lost database.

Nothing here promotes a standby or stops a former primary. The server stays with its host for as
long as that host takes writes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import asyncpg

from ciphermq._common.background import restarting
from ciphermq.server.settings.values import Address

Connection = Any
"""An asyncpg connection; asyncpg has no type hints."""

FAILURES: Final = (
    OSError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    # asyncpg raises this if the database server has stopped, and the connection has not noticed
    # yet.
    asyncpg.InternalClientError,
)
"""What asyncpg raises if the database fails."""

_CHECK_INTERVAL: Final = 1.0
"""Seconds between health checks. A failover takes several seconds."""
_HEAD_START: Final = 1.0
"""When searching for the writable database host, the seconds after which the next host is tried in
parallel. So a hanging host doesn't block the search.
"""


async def require_writable(connection: Connection) -> None:
    """Raise `asyncpg.ReadOnlySQLTransactionError` for a standby, or a primary set to read-only."""
    # Use `execute` without arguments, because then asyncpg prepares no statement. A pooler such as
    # PgBouncer might lose a prepared statement.
    found = await connection.execute("SELECT WHERE current_setting('transaction_read_only') = 'on'")
    if found != "SELECT 0":
        raise asyncpg.ReadOnlySQLTransactionError("the session is read-only")


class PrimaryMonitor:
    """Tracks which of the database's hosts is writable, or why none is."""

    def __init__(
        self,
        hosts: Sequence[Address],
        connect: Callable[[Address], Awaitable[Connection]],
        *,
        on_lost: Callable[[], None],
        on_change: Callable[[], None],
    ) -> None:
        """Create the monitor. `connect` must return a writable connection to a host, or raise.

        `on_lost` is called when the connections to `host` have become useless. `on_change` is
        called when `host` has changed, and when an outage begins or ends.
        """
        self._hosts = hosts
        self._connect = connect
        self._on_lost = on_lost
        self._on_change = on_change
        self._connection: Connection | None = None
        self._task: asyncio.Task[None] | None = None
        self.host = hosts[0]
        """The host that was writable last."""
        self.failures: dict[Address, Exception] = {}
        """Why each host can't be used. Empty while `host` is usable."""

    @property
    def hangs(self) -> bool:
        """Whether `host` has stopped answering, so that any request would time out."""
        return isinstance(self.failures.get(self.host), TimeoutError)

    async def start(self) -> None:
        """Look for a writable host. If one is found, clear `failures` and begin the checks."""
        self.failures = await self._find()
        if not self.failures:
            self._task = asyncio.get_running_loop().create_task(restarting(self._run))

    async def stop(self) -> None:
        """Stop the checks. May be called again."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        self._disconnect()

    async def _run(self) -> None:
        # Don't rely on cancellation to end the loop: if a connection breaks during the
        # cancellation, asyncpg raises that error instead.
        while self._task is not None:
            await asyncio.sleep(_CHECK_INTERVAL)
            if self._connection is not None:
                await self._check(self._connection)
            if self._connection is None and self._task is not None:
                before = self.host
                failures = await self._find()
                if self.host != before:
                    self._on_lost()
                self._report(failures, moved=self.host != before)

    async def _check(self, connection: Connection) -> None:
        try:
            await require_writable(connection)
        except (TimeoutError, asyncpg.ReadOnlySQLTransactionError) as error:
            self._disconnect()
            self._report({self.host: error})
            self._on_lost()
        except FAILURES:
            # Only the connection for health checks is known to be broken. Leave the pool's
            # connections alone: they may be newer, and still work.
            self._disconnect()

    def _report(self, failures: dict[Address, Exception], *, moved: bool = False) -> None:
        changed = moved or bool(failures) != bool(self.failures)
        self.failures = failures
        if changed:
            self._on_change()

    async def _find(self) -> dict[Address, Exception]:
        """Connect to the first writable host, trying `host` first.

        Returns an empty dict on success, and otherwise each host's error.
        """
        untried = sorted(self._hosts, key=lambda host: host != self.host)
        attempts: dict[asyncio.Future[Connection], Address] = {}
        failures: dict[Address, Exception] = {}
        try:
            while untried or attempts:
                if untried:
                    host = untried.pop(0)
                    attempts[asyncio.ensure_future(self._connect(host))] = host
                await asyncio.wait(
                    attempts,
                    timeout=_HEAD_START if untried else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for attempt in [each for each in attempts if each.done()]:
                    host = attempts.pop(attempt)
                    try:
                        self._connection = attempt.result()
                    except (*FAILURES, ValueError) as error:  # ValueError: a malformed host name
                        failures[host] = error
                    else:
                        self.host = host
                        return {}
        finally:
            for attempt in attempts:
                attempt.cancel()
                attempt.add_done_callback(_discard)
        return {host: failures[host] for host in self._hosts}

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()


def _discard(attempt: asyncio.Future[Connection]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().terminate()
