"""Notices a second active relay, which works on a copy of the Outbox's database.

A database lets only one of its relays be active. A copy of the database has an active relay of its
own, which reads the same queue for receipts under the same consumer name. So the broker replaces
each relay's consumer with the other's, again and again.

A takeover or a failover replaces a consumer too, but doesn't do so repeatedly: a relay whose
consumer was replaced consumes again only once its database has confirmed that it is still active.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from ciphermq._common.telemetry import get_logger

_REPLACEMENTS: Final = 3
"""How often an active relay's consumer must be replaced within `_WINDOW` seconds. Once is not
enough, because a frozen relay may wake up and reconnect before it learns that it was deposed.
"""
_WINDOW: Final = 120.0
_REPEAT_AFTER: Final = 600.0

_log = get_logger("client")


class RivalWatch:
    """Logs an error if another process keeps replacing an active relay's consumer of receipts."""

    def __init__(self, client: str, place: str) -> None:
        self._client = client
        self._place = place
        self._replaced_at: deque[float] = deque([-math.inf] * _REPLACEMENTS, _REPLACEMENTS)
        self._quiet_until = -math.inf

    def note_replacement(self, now: float) -> None:
        """Note that the relay's consumer was replaced, although the relay is still active."""
        self._replaced_at.append(now)
        if now - self._replaced_at[0] <= _WINDOW and now >= self._quiet_until:
            self._quiet_until = now + _REPEAT_AFTER
            _log.error(
                "another process keeps taking this Outbox's receipts. It probably runs with the "
                "same identity on a second database, such as a copy of production's, so messages "
                "may take effect in the wrong database",
                client=self._client,
                outbox=self._place,
                remedy="stop the process on the copy, and give the copy its own broker and "
                "identities",
            )
