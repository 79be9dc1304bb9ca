"""Keeps the messages that `retry` or `resend` has brought back from filling an Outbox.

Such a row looks like any other, and a column would need a migration. But an id begins with its
time, so each route has a mark: the time of its newest recovered message. `capacity` counts only
later ones.
"""

from __future__ import annotations

from collections.abc import Iterable

from ciphermq.client.database.operations import Operation
from ciphermq.client.outbox import marks


def note(rows: Iterable[tuple[bytes, int]]) -> Operation[None]:
    """The rows with these ids and routes wait again. The caller has the relay's lock."""
    newest = {route: base for base, route in sorted(rows)}
    for route, base in newest.items():
        name = marks.RECOVERED.format(route)
        added_ms = int.from_bytes(base[:6], "big")
        if added_ms > ((yield from marks.read(name)) or 0):
            yield from marks.store(name, added_ms)


def counted_from(route: int) -> Operation[bytes]:
    """A bound above the ids of a route's recovered messages; empty if it has had none."""
    added_ms = yield from marks.read(marks.RECOVERED.format(route))
    if not isinstance(added_ms, int) or not 0 < added_ms < 2**48 - 1:
        return b""
    return (added_ms + 1).to_bytes(6, "big")
