"""The PostgreSQL with a database for each service."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from typing import IO, Any, Final
from urllib.parse import quote

import asyncpg

from drill.waiting import TIMEOUT
from support.postgres import PASSWORD, USER, Postgres, required_binaries

UNAVAILABLE: Final = (
    OSError,
    asyncpg.InterfaceError,
    asyncpg.OperatorInterventionError,
    asyncpg.PostgresConnectionError,
)


class Database(Postgres):
    """A server on the drill's clock, since a relay's lease follows the database's time."""

    def __init__(self, clock: Mapping[str, str]) -> None:
        self._clock = clock
        super().__init__(required_binaries())

    def _options(self, output: IO[bytes] | int = subprocess.PIPE) -> dict[str, Any]:
        options = super()._options(output)
        return options | {"env": {**options["env"], **self._clock}}

    def url(self, name: str) -> str:
        """The address of a service's database."""
        return f"postgresql://{USER}:{quote(PASSWORD, safe='')}@127.0.0.1:{self.port}/{name}"

    async def query(self, name: str, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement that may be repeated. Wait while another event has the server down."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                with suppress(*UNAVAILABLE):
                    return await self.rows(statement, name)
                await asyncio.sleep(0.5)
