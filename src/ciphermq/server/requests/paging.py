"""Finds the rows of one page of a listing, without visiting those of other pages or clients.

The objects are sorted by name already. A client may see few of them, so the search covers only the
*spans* of names in which the client may have a right: what it owns, its groups, and what its access
rules match. The spans only narrow the search. The access policy still decides about each name.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from ciphermq._common import limits
from ciphermq.protocol.cmq2.frames import List
from ciphermq.server.access.policy import BROKER, Action, Resource
from ciphermq.server.broker.sorted_keys import Key, SortedKeys, after_prefix, just_after
from ciphermq.server.context import ServerContext

Row = dict[str, Any]

Span = tuple[str, str]
"""The names from the first up to, but without, the second."""


class Listing(NamedTuple):
    """One kind of object that LIST returns."""

    keys: SortedKeys
    kind: str
    """What the names are names of: a ``queue``, an ``exchange`` or a ``client``."""
    resource: Callable[[str], Resource]
    """Describes a name for the access check."""
    row: Callable[[Key], Row | None]
    """Returns a key's row, or None if the object is gone or not yet to be listed."""
    more: tuple[str, ...] = ()
    """Sorted names that are listed too, although they are not in `keys`."""


async def find_page(
    context: ServerContext, client: str, frame: List, listing: Listing
) -> list[Row]:
    """Return the rows that `frame` asks for, of those that `client` may see."""
    end = just_after(frame.prefix) if frame.exact else after_prefix(frame.prefix)
    sees_all = context.access.is_administrator(client) or (
        listing.kind == "client" and context.access.decide(client, Action.SEE, BROKER)
    )
    start, skip = _start(frame, listing, sees_all=sees_all)
    if start is None:
        return []
    spans: Iterable[Span] = [(frame.prefix, end)]
    if not (sees_all or frame.exact):
        spans = _spans(context, client, listing.kind, (start[0], end))
    more = ((name,) for name in listing.more if start <= (name,) < (end,))
    keys = heapq.merge(_within(listing.keys, spans, start, end), more)
    rows: list[Row] = []
    name, is_visible = None, False
    for count, key in enumerate(keys, 1):
        if key[0] != name:
            name = key[0]
            is_visible = context.access.decide(client, Action.SEE, listing.resource(key[0]))
        if is_visible and skip:
            skip -= 1
        elif is_visible and (row := listing.row(key)) is not None:
            rows.append(row)
            if len(rows) == limits.MAX_LISTING:
                break
        # The search is long after a large offset, or for a rule that begins with
        # `*`, so let other work run. But a client that asks for sealing times deletes keys by the
        # answer, and must not miss a dead-letter queue that is created meanwhile.
        if count % limits.MAX_LISTING == 0 and frame.sealed_since_ms is None:
            await asyncio.sleep(0)
            name = None  # the name may have another owner by now
    return rows


def _start(frame: List, listing: Listing, *, sees_all: bool) -> tuple[Key | None, int]:
    """Return the key at which the search begins, and how many visible rows it must still skip.

    The key is None if the page lies beyond the last key.
    """
    keys, first = listing.keys, (frame.prefix,)
    if frame.after is not None:
        name, listed = frame.after
        following = (just_after(name),)
        key = keys.at(keys.position((name,)) + max(0, listed))
        return max(first, following if key is None else min(key, following)), 0
    if frame.offset > 0 and sees_all and not listing.more:
        return keys.at(keys.position(first) + frame.offset), 0
    return first, max(0, frame.offset)


def _within(keys: SortedKeys, spans: Iterable[Span], start: Key, end: str) -> Iterator[Key]:
    """Yield the keys from `start` to `end` that lie in any of the sorted `spans`, once each."""
    for low, high in spans:
        if low >= end:
            return
        yield from keys.between(max(start, (low,)), (min(high, end),))
        start = max(start, (high,))


def _spans(context: ServerContext, client: str, kind: str, wanted: Span) -> Iterable[Span]:
    """Return sorted spans that cover all `wanted` names that the client may see."""
    if kind == "client":
        return [_only(client)]
    index = context.engine.index
    owners = index.queue_owners if kind == "queue" else index.exchange_owners
    owned = (_only(name) for _, name in owners.between((client, wanted[0]), (client, wanted[1])))
    shared = {_only(group) for group in context.keys.groups_of(client)}
    for _, pattern in context.access.grants(client):
        if pattern.kind != kind:
            continue
        prefix, star, _ = pattern.name.partition("*")
        if not star:
            shared.add(_only(prefix))
            prefix += "/"  # a rule for an inbox also covers the subscriber's queues for topics
        shared.add((prefix, after_prefix(prefix)))
    return heapq.merge(owned, sorted(shared))


def _only(name: str) -> Span:
    return name, just_after(name)
