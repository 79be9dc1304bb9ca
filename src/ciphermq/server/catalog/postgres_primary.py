"""Finds the PostgreSQL host that takes writes, and notices when it no longer does.

One connection of its own checks the host every second. A connection of the pool would not do: a
busy pool would look like a lost database.

Nothing here promotes a standby or stops a former primary. The server stays with its host for as
long as that takes writes.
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
    asyncpg.InternalClientError,  # the server ends, and the connection has not noticed it yet
)
"""What asyncpg raises if the database fails."""

_CHECK_INTERVAL: Final = 1.0
"""Seconds between health checks. A failover takes several."""
_HEAD_START: Final = 1.0
"""Seconds after which the next host is tried too, so that one that hangs doesn't hide the rest."""


async def require_writable(connection: Connection) -> None:
    """Raise `asyncpg.ReadOnlySQLTransactionError` for a standby, or a primary set to read-only."""
    # Without arguments `execute` prepares no statement, which a pooler might not keep.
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
        """`connect` returns a writable connection.

        `on_lost` is called when the connections to `host` are useless, `on_change` after `host` has
        changed, or `failures` has become empty or stopped being so.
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
        """Why each host can't be used; empty while `host` can."""

    @property
    def hangs(self) -> bool:
        """Whether `host` has stopped answering, so that any request would time out."""
        return isinstance(self.failures.get(self.host), TimeoutError)

    async def start(self) -> None:
        """Look for a writable host. If there is one, `failures` is empty, and the checks begin."""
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
        # If a connection breaks while it is cancelled, asyncpg raises that error instead.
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
            self._disconnect()  # the pool's connections may be newer, and still work

    def _report(self, failures: dict[Address, Exception], *, moved: bool = False) -> None:
        changed = moved or bool(failures) != bool(self.failures)
        self.failures = failures
        if changed:
            self._on_change()

    async def _find(self) -> dict[Address, Exception]:
        """Connect to the first writable host, beginning with `host`; otherwise return why not."""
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
                    except (*FAILURES, ValueError) as error:  # the latter for a malformed name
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
