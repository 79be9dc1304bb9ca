"""Logs why a handler with `batch` keeps committing its calls one by one, though nothing fails."""

from __future__ import annotations

from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.calls import shared_transactions

_IN_A_ROW: Final = 5
"""How often a reason must occur in a row before it is logged. A few are normal: the first change of
a setting ends a transaction, and a handler's first calls are slow.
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
        """Note a transaction that was begun for several messages."""
        if calls > 1:
            self._counts.clear()
        elif ends_because:
            self._count(ends_because)

    def single_call_ended(self, seconds: float) -> None:
        """Note a call that had a transaction of its own. Slow calls are counted, because the
        scheduler doesn't let them share.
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
