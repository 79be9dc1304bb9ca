"""Turns a failure of the database into an error that a client may see."""

from __future__ import annotations

from collections.abc import Awaitable

from asyncpg import DiskFullError

from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.errors import CatalogError, NoSpace, Unavailable

_log = get_logger("engine")


_outage = OutageLog(_log, "the database can be used again")


async def available[T](work: Awaitable[T]) -> T:
    """Await a request to the catalog, and turn its failure into `Unavailable` or `NoSpace`.

    Clients retry after `Unavailable`.
    """
    try:
        result = await work
    except CatalogError as error:
        # The error's text goes only to the log, because clients must not learn the database's
        # address and user name.
        _outage.error("the database can't be used", reason=str(error))
        if isinstance(error.__cause__, DiskFullError):
            raise NoSpace("the disk of the broker's database is full") from error
        raise Unavailable(
            "the broker can't use its database for this; its log has the reason"
        ) from error
    _outage.end()
    return result
