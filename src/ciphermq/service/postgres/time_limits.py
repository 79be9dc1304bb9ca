"""Increases PostgreSQL's transaction timeouts where a handler needs more time than they allow.

PostgreSQL can limit how long a transaction may last or be idle. Such a timeout must be increased to
fit the handler's timeout, but most databases set none. Without a prepared statement, planning the
SQL that increases the timeouts would take noticeable time for each message. So once a transaction
has found the timeouts switched off, later transactions only check that they are still off.
"""

from __future__ import annotations

from typing import Final

from ciphermq.database import timeouts
from ciphermq.database.operations import Operation, Sql

_READ: Final = (
    "concat(current_setting('idle_in_transaction_session_timeout'),"
    " current_setting('transaction_timeout', true))"
)
"""A result column with the values of both of PostgreSQL's transaction timeouts. It contains only
zeros if both are off.
"""


class TimeLimits:
    """Remembers whether the database has a timeout for transactions. Threads share this object
    without a lock, because a race at worst causes one extra SQL statement.
    """

    def __init__(self) -> None:
        self._are_on: bool | None = None
        """Whether any transaction has found one of PostgreSQL's transaction timeouts switched on,
        or None before the first transaction.
        """

    def columns(self, timeout: float) -> str:
        """Return SQL expressions to add as result columns to the insert of a message's Inbox row.

        The last expression reads PostgreSQL's transaction timeouts. Unless the timeouts are known
        to be off, earlier expressions increase them to fit the handler's `timeout`.
        """
        return _READ if self._are_on is False else f"{_raising(timeout)}, {_READ}"

    def check(self, columns: str, last_value: str, timeout: float) -> Operation[None]:
        """Note whether the database has a transaction timeout, and increase it if that is still
        needed.

        `columns` is the SQL that the method `columns` has returned, and `last_value` is the value
        of its last column. If somebody has switched a timeout on since the previous transaction,
        that SQL has only read the timeout. A separate statement then increases it.
        """
        if not last_value.strip("0"):
            self._are_on = bool(self._are_on)
            return
        self._are_on = True
        if columns == _READ:
            yield Sql(f"SELECT {_raising(timeout)}")


def _raising(timeout: float) -> str:
    return timeouts.raising_columns(timeouts.milliseconds(timeout))
