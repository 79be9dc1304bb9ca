"""Turns a failure of the database into an error that a client may see."""

from __future__ import annotations

import time
from collections.abc import Awaitable
from functools import lru_cache
from typing import Final, TypeVar

from asyncpg import DiskFullError

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import CatalogError, NoSpace, Unavailable

_log = get_logger("engine")

T = TypeVar("T")

_LOG_INTERVAL: Final = 10.0
"""Seconds within which a repeated failure of the database is logged only once."""


async def available(work: Awaitable[T]) -> T:
    """Await a request to the catalog, and turn its failure into `Unavailable` or `NoSpace`.

    Clients retry after `Unavailable`.
    """
    try:
        return await work
    except CatalogError as error:
        # The error's text goes only to the log, because clients must not learn the database's
        # address and user name.
        _log_failure(str(error), time.monotonic() // _LOG_INTERVAL)
        if isinstance(error.__cause__, DiskFullError):
            raise NoSpace("the disk of the broker's database is full") from error
        raise Unavailable(
            "the broker can't use its database for this; its log has the reason"
        ) from error


@lru_cache(maxsize=1)
def _log_failure(reason: str, _when: float) -> None:
    """Log why the database can't be used.

    `_when` numbers the current interval of time. Because of `lru_cache`, a call logs nothing if
    the previous call had the same reason and was in the same interval.
    """
    _log.error("the database can't be used", reason=reason)
