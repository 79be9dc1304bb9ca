"""The LIST request: queues, exchanges, bindings, consumers and connections, page by page."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

import msgspec

from ciphermq._common import limits
from ciphermq.errors import BadRequest
from ciphermq.protocol.cmq2.frames import (
    List,
)
from ciphermq.protocol.ids import DEAD_PREFIX
from ciphermq.protocol.topology import QueueInfo
from ciphermq.server.access.policy import (
    Action,
    Resource,
    ResourceKind,
)
from ciphermq.server.context import ServerContext, exchange_resource

Row = dict[str, Any]


class Listed(NamedTuple):
    """An item of a list. Its row is made only if it is on the requested page."""

    name: str
    """The item's name. The list is sorted by it, and filtered by the request's `prefix`."""
    resource: Resource
    row: Callable[[], Row]


def _queues(context: ServerContext) -> Iterable[Listed]:
    return _listed(context, context.engine.queues())


def _listed(context: ServerContext, queues: Iterable[QueueInfo]) -> Iterable[Listed]:
    for info in queues:
        yield Listed(info.spec.name, context.resource(info.spec), partial(_queue_row, info))


def _queue_row(info: QueueInfo) -> Row:
    row: Row = msgspec.to_builtins(info)
    del row["consumed_ms"], row["earlier_switches"]
    spec = row.pop("spec")
    spec.pop("declared", None)
    defaults = {"owner": info.spec.owner, "inbox": info.spec.inbox}
    return {**defaults, **spec, **row}


def _exchanges(context: ServerContext) -> Iterable[Listed]:
    for spec in context.engine.exchanges():
        row = {"name": spec.name, "type": spec.type.value, "owner": spec.owner}
        yield Listed(spec.name, exchange_resource(spec), row.copy)


def _bindings(context: ServerContext, prefix: str = "") -> Iterable[Listed]:
    for binding in [each for each in context.engine.bindings() if each.queue.startswith(prefix)]:
        row = partial(msgspec.to_builtins, binding)
        yield Listed(binding.queue, context.queue(binding.queue), row)


def _consumers(context: ServerContext) -> Iterable[Listed]:
    for session in context.sessions:
        for number, consumer in session.consuming.consumers.items():
            row = {
                "consumer": number,
                "client": session.client,
                "peer": session.connection.peer,
                "queue": consumer.queue,
                "name": consumer.name,
            }
            yield Listed(consumer.queue, context.queue(consumer.queue), row.copy)


def _connections(context: ServerContext) -> Iterable[Listed]:
    for session in context.sessions:
        resource = Resource(ResourceKind.CLIENT, session.client, session.client)
        yield Listed(session.client, resource, session.describe)


_LISTS: Final[Mapping[str, Callable[[ServerContext], Iterable[Listed]]]] = {
    "queues": _queues,
    "exchanges": _exchanges,
    "bindings": _bindings,
    "consumers": _consumers,
    "connections": _connections,
}


async def list_rows(context: ServerContext, client: str, frame: List) -> list[Row]:
    """Return a page of the items that the client may see, sorted by name."""
    source = _LISTS.get(frame.what)
    if source is None:
        raise BadRequest(f"can't list {frame.what!r}; there are: {', '.join(_LISTS)}")
    if frame.what == "queues" and frame.exact:
        # Receivers often ask for one queue, so look it up instead of listing all queues.
        items = _listed(context, filter(None, [context.engine.queue(frame.prefix)]))
    elif frame.what == "bindings":  # subscribers list bindings often, so filter by prefix first
        items = _bindings(context, frame.prefix)
    else:
        payloads = await context.engine.payloads(frame.prefix) if frame.what == "queues" else []
        items = chain(source(context), _listed(context, payloads))
    found = [
        listed
        for listed in items
        if listed.name.startswith(frame.prefix)
        and context.access.decide(client, Action.SEE, listed.resource)
    ]
    found.sort(key=lambda listed: listed.name)
    first = max(0, frame.offset)
    rows = [listed.row() for listed in found[first : first + limits.MAX_LISTING]]
    if frame.what == "queues" and rows:
        await _add_ages(context, frame, rows)
    return rows


async def _add_ages(context: ServerContext, frame: List, rows: list[Row]) -> None:
    # Leave out the oldest message's age if the request names one queue exactly. Receivers send such
    # requests often, and finding the age takes a pass over all deliveries.
    if not frame.exact:
        for row in rows:
            row["oldest_message_ms"] = context.engine.oldest_message_ms(row["name"])
    if frame.sealed_since_ms is not None:
        names = [row["name"] for row in rows]
        absent = {name for name in names if context.engine.queue(DEAD_PREFIX + name) is None}
        found = await context.engine.oldest_sealed(names, max(0, frame.sealed_since_ms))
        for row, oldest in zip(rows, found, strict=True):
            # During the await above, a batch may have moved into a newly created dead-letter queue.
            # Our list has no row for that queue, so the batch would be missed. Mark the result as
            # incomplete if such a queue has appeared.
            moved = row["name"] in absent and context.engine.queue(DEAD_PREFIX + row["name"])
            row.update(oldest_sealed_ms=oldest.at_ms, sealed_complete=oldest.complete and not moved)
