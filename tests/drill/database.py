"""The PostgreSQL with a database for each service, and its synchronous standby."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import IO, Any, Final

import asyncpg

from drill.waiting import TIMEOUT
from support.sql.failover import Pair, Server, replicated

UNAVAILABLE: Final = (
    OSError,
    asyncpg.InterfaceError,
    asyncpg.OperatorInterventionError,
    asyncpg.PostgresConnectionError,
    asyncpg.ReadOnlySQLTransactionError,
)


class _ServerOnClock(Server):
    """A server on the drill's clock, since a relay's lease follows the database's time."""

    def __init__(self, clock: Mapping[str, str]) -> None:
        self._clock = clock
        super().__init__()
        # Each skip of the clock would look like a standby that has gone silent.
        self.configure(wal_sender_timeout="0", wal_receiver_timeout="0")
        self.configure(max_connections="200")  # a rolling deploy, with the handlers of --keys

    def _options(self, output: IO[bytes] | int = subprocess.PIPE) -> dict[str, Any]:
        options = super()._options(output)
        return options | {"env": {**options["env"], **self._clock}}


@contextmanager
def running_database(clock: Mapping[str, str]) -> Iterator[Pair]:
    """Run both servers."""
    with replicated(synchronous=True, new_server=lambda: _ServerOnClock(clock)) as pair:
        yield pair


async def query(pair: Pair, name: str, statement: str) -> list[tuple[Any, ...]]:
    """Run a statement that may be repeated. Wait while another event has the primary down."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            with suppress(*UNAVAILABLE):
                return await pair.primary.rows(statement, name)
            await asyncio.sleep(0.5)
