"""Warns when a handler's `batch` option has no effect, because its calls keep being committed one
by one although none fails.
"""

from __future__ import annotations

from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.calls import shared_transactions

_IN_A_ROW: Final = 5
"""How many transactions in a row must commit only one message, for the same reason, before we warn
that the handler's `batch` option has no effect. A few such transactions are normal: a shared
transaction ends early the first time that a call changes a PostgreSQL setting, and a handler's
first calls are slow.
"""

_SLOW: Final = "each call takes too long to share its locks: raise `concurrency` instead"

_log = get_logger("client")


class SharingWatch:
    """Warns, once for each reason, that `batch` has no effect. Threads share this object without a
    lock, since a lost count only delays the warning.
    """

    def __init__(self, handler: str) -> None:
        self._handler = handler
        self._counts: dict[str, int] = {}
        self._warned: set[str] = set()

    def shared_call_ended(self, calls: int, ends_because: str) -> None:
        """Note the end of a transaction that was meant to handle several messages.

        `calls` is the number of messages that it did handle. `ends_because` says why the
        transaction could take no further message, and is empty if nothing prevented that.
        """
        if calls > 1:
            self._counts.clear()
        elif ends_because:
            self._count(ends_because)

    def single_call_ended(self, seconds: float) -> None:
        """Note a call that had a transaction of its own, and took `seconds`.

        The scheduler doesn't let slow calls share a transaction. So repeated slow calls lead to the
        warning that `batch` has no effect.
        """
        if seconds > shared_transactions.SHARED_TRANSACTION_TIME:
            self._count(_SLOW)
        else:
            self._counts.pop(_SLOW, None)

    def _count(self, reason: str) -> None:
        count = self._counts.get(reason, 0) + 1
        self._counts[reason] = count
        if count >= _IN_A_ROW and reason not in self._warned:
            self._warned.add(reason)
            _log.warning(
                "a handler's calls share no transaction, so `batch` has no effect",
                handler=self._handler,
                reason=reason,
            )
