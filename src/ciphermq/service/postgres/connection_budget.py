"""Warns if a backlog could leave the application with too few connections to PostgreSQL."""

from __future__ import annotations

from typing import Any, Final, NamedTuple, Self

from ciphermq._common.telemetry import get_logger
from ciphermq.database.operations import Operation, Sql

_BESIDE_CALLS: Final = 4
"""The most database connections that a service with handlers opens for its own work, in addition to
those of the handler calls.
"""

_WITHOUT_HANDLERS: Final = 3
"""The most database connections that a service without handlers opens."""

_ROLE_LIMIT: Final = """
    SELECT rolname::text, rolconnlimit FROM pg_catalog.pg_roles
    WHERE rolname = session_user AND rolconnlimit >= 0 AND NOT rolsuper
"""
"""Selects the connection limit of the role that has logged in. PostgreSQL applies that role's limit
even after ``SET ROLE``, and applies none to a superuser.
"""

_log = get_logger("client")


class _LimitedRole(NamedTuple):
    """A row of `_ROLE_LIMIT`."""

    name: str
    connection_limit: int

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        return cls(*row)


def check_pool(most_calls: int, pool_size: float) -> None:
    """Warn if the service's calls can take more than half of the application's pool."""
    if 2 * most_calls > pool_size:
        _log.warning(
            "during a backlog, the service's calls can take more than half of the application's "
            "pool: if this process also serves requests, enlarge the pool or lower the handlers' "
            "`concurrency`",
            calls=most_calls,
            pool_size=pool_size,
        )


def check_role(most_calls: int) -> Operation[None]:
    """Warn if the service can take more than half of the connections that its role may have."""
    connections = most_calls + _BESIDE_CALLS if most_calls else _WITHOUT_HANDLERS
    for row in (yield Sql(_ROLE_LIMIT)):
        role = _LimitedRole.from_row(row)
        if 2 * connections > role.connection_limit:
            _log.warning(
                "during a backlog, the service can take more than half of its role's connection "
                "limit: if the application logs in with the same role, raise the limit, lower the "
                "handlers' `concurrency`, or give the service a role of its own",
                role=role.name,
                connections=connections,
                connection_limit=role.connection_limit,
            )
