"""Remembers whether PostgreSQL limits the time of a service's transactions.

Most databases set no such limit. Without a prepared statement, the SQL that raises the limits would
cost them noticeable time to plan for each message. So once a transaction has found the limits off,
later transactions only read them.
"""

from __future__ import annotations

from typing import Final

from ciphermq.client.database import timeouts
from ciphermq.client.database.operations import Operation, Sql

_READ: Final = (
    "concat(current_setting('idle_in_transaction_session_timeout'),"
    " current_setting('transaction_timeout', true))"
)
"""A result column that has only zeros if both limits are off."""


class TimeLimits:
    """What a service knows of its database's limits. Threads share this object without a lock,
    since a race costs only one further statement.
    """

    def __init__(self) -> None:
        self._are_on: bool | None = None
        """Whether any transaction has had a limit, or None before the first transaction."""

    def columns(self, timeout: float) -> str:
        """Return the result columns to add to the statement that writes the Inbox's entry."""
        return _READ if self._are_on is False else f"{_raising(timeout)}, {_READ}"

    def check(self, columns: str, last_value: str, timeout: float) -> Operation[None]:
        """Note the value of the last of `columns`. If somebody has switched a limit on since the
        previous transaction, raise that limit with a statement of its own.
        """
        if not last_value.strip("0"):
            self._are_on = bool(self._are_on)
            return
        self._are_on = True
        if columns == _READ:
            yield Sql(f"SELECT {_raising(timeout)}")


def _raising(timeout: float) -> str:
    return timeouts.raising_columns(timeouts.milliseconds(timeout))
