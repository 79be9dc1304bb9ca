"""Keeps the messages that `retry` or `resend` has put back from counting towards `max_messages`.

Such a *recovered* row looks like any other row, and a new column would need a migration. But an id
begins with its creation time. So we store the time of each route's newest recovered message, and
`capacity` counts only later messages.
"""

from __future__ import annotations

from collections.abc import Iterable

from ciphermq.client.outbox import marks
from ciphermq.database.operations import Operation
from ciphermq.protocol import ids


def note(rows: Iterable[tuple[bytes, int]]) -> Operation[None]:
    """Record that the rows with these ids and routes were put back for sending.

    The caller holds the relay's lock.
    """
    newest = {route: base for base, route in sorted(rows)}
    for route, base in newest.items():
        name = marks.RECOVERED.format(route)
        added_ms = ids.made_ms(base)
        if added_ms > ((yield from marks.read(name)) or 0):
            yield from marks.store(name, added_ms)


def counted_from(route: int) -> Operation[bytes]:
    """Return the lowest id that counts towards a route's `max_messages`.

    It is above the ids of all messages that were put back, and is empty if there are none.
    """
    added_ms = yield from marks.read(marks.RECOVERED.format(route))
    if not isinstance(added_ms, int) or not 0 < added_ms < ids.LAST_MS:
        return b""
    return ids.time_prefix(added_ms + 1)
