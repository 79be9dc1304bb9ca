"""Declares a handler's queue and binding, and warns of bindings that lose or duplicate events."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import combinations, groupby, islice
from operator import itemgetter
from typing import Final

from ciphermq._common.hints import shell_words
from ciphermq._common.patterns import topics_overlap
from ciphermq._common.telemetry import get_logger
from ciphermq.client.client import Client
from ciphermq.client.connection.kept_topology import has_queue
from ciphermq.errors import AccessRefused, NotFound, PreconditionFailed
from ciphermq.service.handlers import HandlerDefinition

# ruff: noqa: SLF001 - a client shows its context only to CipherMQ's own code

_COMPARED: Final = 100
"""The most bindings of one exchange that we compare to find queues that get the same events. The
number is limited because every pair of bindings is compared, in the event loop.
"""

_UNWANTED: Final = (
    "no handler wants this binding, so its messages become dead letters or pile up: remove it once "
    "no replica of a former release runs"
)
_NOT_BOUND: Final = (
    "the group's queue is not bound to the handler's exchange, and only its owner may bind it"
)
_EMPTY_PATTERN: Final = (
    "the handler has no `routing_key`, so the topic exchange gives it only events without one: "
    "the pattern # matches all events"
)
_SAME_EVENTS: Final = (
    "two of the service's queues get the same events, and such an event has an effect in each: "
    "unless you want both, unbind one queue"
)
_KEY_ACROSS_ROUTES: Final = (
    "the handler has a `key`, but events with different routing keys can overtake each other "
    "before they reach its queue: send them with `topic` and `key` instead"
)

_log = get_logger("client")


@asynccontextmanager
async def declared(client: Client, handler: HandlerDefinition) -> AsyncIterator[None]:
    """Declare the handler's queue and binding. During the block, the client declares them again if
    the broker loses them.

    Raises `NotFound` if the block fails because the queue is gone, so that the caller can retry.
    """
    context, queue = client._context, handler.queue
    if queue == client.name:
        await client.register_key()  # this also creates the inbox queue, even after its deletion
    elif not handler.is_group:
        # The queue may already exist, with other properties or another owner. If the service may
        # not use the queue, the receiver reports that later.
        with suppress(PreconditionFailed, AccessRefused):
            await client.declare_queue(queue)
    existed = await has_queue(await context.connected(), queue)
    if (binding := _own_binding(client, handler)) is not None:
        await client.bind(binding[0], queue, binding[1])
    context.topology.keep(holder := _Holder(), queue, binding)
    try:
        yield
    except AccessRefused as error:
        # The broker answers `AccessRefused` both for a forbidden queue and for a missing one. So we
        # check whether the queue has disappeared.
        if existed and not await has_queue(await context.connected(), queue):
            raise NotFound(f"the queue {queue!r} is gone") from error
        raise
    finally:
        context.topology.release(holder)


class _Holder:
    """A unique object that stands for one `declared` block. The client keeps the block's queue and
    binding declared until this object is released.
    """


def _own_binding(client: Client, handler: HandlerDefinition) -> tuple[str, str] | None:
    """Return the binding that this service must create, or None. Only a group's owner may bind the
    group's queue.
    """
    may_bind = not handler.is_group or handler.queue.startswith(f"{client.name}/")
    return handler.binding if may_bind else None


def why_unbound(client: Client) -> str | None:
    """Describe a handler's binding that is missing at the broker, or return None. Thread-safe."""
    return client._context.topology.why_missing()


async def check_bindings(client: Client, handlers: Sequence[HandlerDefinition]) -> None:
    """Warn of bindings that are left over or missing, or that lose, duplicate or reorder events."""
    wanted = {each.queue: each.binding for each in handlers}
    consumers = {
        row["name"]: row["consumers"]
        async for row in client.rows("queues")
        if row["owner"] == client.name
        # Skip the queues of groups that the service owns but doesn't handle: they may be meant for
        # the other members.
        if row["name"] in wanted or not row["name"].startswith(f"{client.name}/")
    }
    found = [
        (it["exchange"], it["queue"], it["routing_key"]) async for it in client.rows("bindings")
    ]
    for exchange, queue, key in found:
        # If a queue has no handler in this service but has consumers, another program with the same
        # identity reads it. Its bindings are that program's business, so we don't report them as
        # unwanted.
        is_ours = queue in consumers and (queue in wanted or not consumers[queue])
        if is_ours and wanted.get(queue) != (exchange, key):
            _log.warning(_UNWANTED, command=_command("unbind", exchange, queue, key))
    for handler in handlers:
        if handler.binding is not None and _own_binding(client, handler) is None:
            exchange, key = handler.binding
            if not any(each[:2] == (exchange, handler.queue) for each in found):
                _log.warning(_NOT_BOUND, command=_command("bind", exchange, handler.queue, key))
    if any(wanted.values()):
        types = {row["name"]: row["type"] async for row in client.rows("exchanges")}
        for handler in handlers:
            _check_pattern(client, handler, types)
        _check_overlaps([it for it in found if it[1] in consumers or it[1] in wanted], types)


def _check_pattern(client: Client, handler: HandlerDefinition, types: Mapping[str, str]) -> None:
    if handler.binding is None:
        return
    exchange, pattern = handler.binding
    kind = types.get(exchange)
    if kind == "topic" and not pattern and _own_binding(client, handler):
        _log.warning(_EMPTY_PATTERN, handler=handler.name, exchange=exchange)
    has_wildcard = kind != "direct" and not {"*", "#"}.isdisjoint(pattern.split("."))
    if handler.key is not None and (has_wildcard or kind == "fanout"):
        _log.warning(_KEY_ACROSS_ROUTES, handler=handler.name, exchange=exchange)


def _check_overlaps(bindings: list[tuple[str, str, str]], types: Mapping[str, str]) -> None:
    """Warn, once per exchange, if two queues get the same events. Each binding is (exchange, queue,
    key).
    """
    for exchange, ours in groupby(sorted(bindings), itemgetter(0)):
        kind = types.get(exchange)
        for (_, queue, key), (_, other, other_key) in combinations(islice(ours, _COMPARED), 2):
            share = key == other_key if kind == "direct" else topics_overlap(key, other_key)
            if queue != other and (share or kind == "fanout"):
                _log.warning(_SAME_EVENTS, exchange=exchange, queues=[queue, other])
                break


def _command(verb: str, exchange: str, queue: str, key: str) -> str:
    return shell_words("ciphermq", verb, exchange, queue, *(["--key", key] if key else []))
