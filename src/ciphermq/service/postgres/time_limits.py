"""Remembers whether PostgreSQL limits how long a service's transactions may last or be idle.

Such a limit must be raised to fit the handler's timeout, but most databases set none. Without a
prepared statement, planning the SQL that raises the limits would take noticeable time for each
message. So once a transaction has found the limits off, later transactions only read them.
"""

from __future__ import annotations

from typing import Final

from ciphermq.client.database import timeouts
from ciphermq.client.database.operations import Operation, Sql

_READ: Final = (
    "concat(current_setting('idle_in_transaction_session_timeout'),"
    " current_setting('transaction_timeout', true))"
)
"""A result column with the values of both of PostgreSQL's transaction timeouts. It contains only
zeros if both are off.
"""


class TimeLimits:
    """Remembers whether the database has a timeout for transactions. Threads share this object
    without a lock, since a race costs only one further statement.
    """

    def __init__(self) -> None:
        self._are_on: bool | None = None
        """Whether any transaction has found one of PostgreSQL's transaction timeouts switched on,
        or None before the first transaction.
        """

    def columns(self, timeout: float) -> str:
        """Return SQL columns to add to the statement that inserts a message's Inbox row. They read
        PostgreSQL's transaction timeouts. Unless those are known to be off, the columns first raise
        them to fit the handler's `timeout`.
        """
        return _READ if self._are_on is False else f"{_raising(timeout)}, {_READ}"

    def check(self, columns: str, last_value: str, timeout: float) -> Operation[None]:
        """Note whether the database has a transaction timeout. `last_value` is the result of the
        last of `columns`. If somebody has switched a timeout on since the previous transaction,
        `columns` has not raised it, so raise it with a separate statement.
        """
        if not last_value.strip("0"):
            self._are_on = bool(self._are_on)
            return
        self._are_on = True
        if columns == _READ:
            yield Sql(f"SELECT {_raising(timeout)}")


def _raising(timeout: float) -> str:
    return timeouts.raising_columns(timeouts.milliseconds(timeout))
