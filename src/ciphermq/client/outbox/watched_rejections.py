"""Lists, retries and cancels the rejected messages of an Outbox without explicit `receipts`.

`watched_rows` keeps these messages, and `rejected_messages` keeps those of all other Outboxes. Each
function here covers both kinds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from functools import reduce
from operator import or_

from ciphermq.client.outbox import outcomes, rejected_messages, watched_rows
from ciphermq.client.outbox.order import key_order
from ciphermq.client.outbox.outcomes.statements import LOCK
from ciphermq.client.outbox.rejected_messages import RejectedMessage
from ciphermq.client.outbox.watched_rows import WatchedEntry
from ciphermq.client.sending.sealing import Route
from ciphermq.database.operations import Operation, Sql
from ciphermq.protocol import bitmap, ids
from ciphermq.protocol.bitmap import Bitmap

_Found = tuple[list[WatchedEntry], dict[int, Route]]


def listed(now_ms: int) -> Operation[list[RejectedMessage]]:
    """Return the rejected messages that can be resent, oldest first."""
    found = yield from rejected_messages.listed(now_ms)
    entries, routes = yield from _read_rejected(now_ms)
    for entry in entries:
        route = routes[entry.route]
        for queue, bits in entry.rejections(route).items():
            to = tuple(route.to) if route.routing_key else (queue,)
            found += [
                RejectedMessage(ids.message_id(entry.base, index), to, queue, entry.since_ms, False)
                for index in bitmap.indices(bits)
            ]
    return found


def count(now_ms: int) -> Operation[int]:
    """Return how many messages `listed` would return."""
    entries, _ = yield from _read_rejected(now_ms)
    watched = sum(entry.rejected.bit_count() for entry in entries)
    return watched + (yield from rejected_messages.count(now_ms))


def retry(
    asked: Iterable[tuple[bytes, Bitmap]], now_ms: int, only: Container[int] | None = None
) -> Operation[int]:
    """Resend rejected messages, and return their number. `only` names the routes, if not all."""
    wanted = dict(asked)
    retried = yield from outcomes.retry_rejected(wanted.items(), now_ms, only)
    entries, routes = yield from _read(wanted, only)
    again = [
        (entry, bits)
        for entry in entries
        if (bits := wanted[entry.base] & _rejected(entry, routes))
    ]
    if not again:
        return retried
    yield from watched_rows.put_back(again, now_ms, keep_places=False)
    changed = [
        entry._replace(rejected=entry.rejected & ~entry.in_all_queues(bits, routes[entry.route]))
        for entry, bits in again
    ]
    yield from watched_rows.store_outcomes(changed, routes)
    return retried + sum(bits.bit_count() for _, bits in again)


def cancel(
    asked: Mapping[bytes, Bitmap], now_ms: int, only: Container[int] | None = None
) -> Operation[outcomes.CancelledMessages]:
    """Do what `outcomes.cancel` does, and stop watching the messages.

    A confirmed message that nobody has rejected doesn't count as cancelled, because the broker will
    deliver it. But it is no longer resent after a broker's loss.
    """
    yield Sql(LOCK)
    entries, routes = yield from _read(asked, only)
    rejected: defaultdict[bytes, dict[int, Bitmap]] = defaultdict(dict)
    changed = []
    for entry in entries:
        rejected[entry.base][entry.route] = _rejected(entry, routes)
        done = entry.done | entry.in_all_queues(asked[entry.base], routes[entry.route])
        changed.append(entry._replace(done=done))
    yield from watched_rows.store_outcomes(changed, routes)
    return (yield from outcomes.cancel(asked, now_ms, only, rejected))


def copies(
    bases: Iterable[bytes] = (), on_routes: Iterable[int] = ()
) -> Operation[list[tuple[bytes, int, Bitmap, Bitmap]]]:
    """Return the watched rows that have one of these ids or routes.

    Each item has the row's id, its route, the messages that it owes, and the rejected messages.
    """
    entries, routes = yield from _read(bases, None)
    if routes and on_routes:
        entries += yield from watched_rows.on_routes(on_routes)
    return [(*it.key, it.owed(routes), _rejected(it, routes)) for it in entries if it.confirmed]


def _rejected(entry: WatchedEntry, routes: Mapping[int, Route]) -> Bitmap:
    """Return the entry's messages that any queue's receiver has rejected."""
    return reduce(or_, entry.rejections(routes[entry.route]).values())


def _read(bases: Iterable[bytes], only: Container[int] | None) -> Operation[_Found]:
    if not (yield from watched_rows.is_usable()):
        return [], {}
    routes, entries = (yield from watched_rows.read_routes()), []
    for some in key_order.pages(list(bases)):
        entries += yield from watched_rows.with_ids(some)
    return [
        it for it in entries if it.route in routes and (only is None or it.route in only)
    ], routes


def _read_rejected(now_ms: int) -> Operation[_Found]:
    if not (yield from watched_rows.is_usable(to_write=False)):
        return [], {}
    entries = yield from watched_rows.with_rejections(now_ms)
    routes = (yield from watched_rows.read_routes()) if entries else {}
    return [entry for entry in entries if entry.route in routes], routes
