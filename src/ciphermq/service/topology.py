"""Declares a handler's queue and binding, and names the bindings that no handler wants."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.client.client import Client
from ciphermq.client.connection.kept_topology import has_queue
from ciphermq.errors import AccessRefused, NotFound, PreconditionFailed
from ciphermq.service.handlers import HandlerDefinition

# ruff: noqa: SLF001 - a client shows its context only to CipherMQ's own code

_UNWANTED: Final = (
    "no handler wants this binding, so its messages become dead letters or pile up: remove it once "
    "no replica of a former release runs"
)
_NOT_BOUND: Final = (
    "the group's queue is not bound to the handler's exchange, and only its owner may bind it"
)

_log = get_logger("client")


@asynccontextmanager
async def declared(client: Client, handler: HandlerDefinition) -> AsyncIterator[None]:
    """Declare what the handler receives from, and keep it while the client runs.

    Raises `NotFound` if the block fails because the queue is gone, so that it can be repeated.
    """
    context, queue = client._context, handler.queue
    if queue == client.name:
        await client.register_key()  # this makes the inbox, also after its deletion
    elif not handler.is_group:
        # The queue may exist, with other properties or another owner. If the service may not use
        # it, the receiver says so.
        with suppress(PreconditionFailed, AccessRefused):
            await client.declare_queue(queue)
    existed = await has_queue(await context.connected(), queue)
    if (binding := _own_binding(client, handler)) is not None:
        await client.bind(binding[0], queue, binding[1])
    context.topology.keep(holder := _Holder(), queue, binding)
    try:
        yield
    except AccessRefused as error:
        # The broker doesn't tell a client whether a queue that it may not use exists.
        if existed and not await has_queue(await context.connected(), queue):
            raise NotFound(f"the queue {queue!r} is gone") from error
        raise
    finally:
        context.topology.release(holder)


class _Holder:
    """Stands for one block of `declared`."""


def _own_binding(client: Client, handler: HandlerDefinition) -> tuple[str, str] | None:
    """Only a group's owner may bind its queue."""
    may_bind = not handler.is_group or handler.queue.startswith(f"{client.name}/")
    return handler.binding if may_bind else None


def why_unbound(client: Client) -> str | None:
    """Name a handler's binding that the broker lacks. Any thread may ask."""
    return client._context.topology.why_missing()


async def check_bindings(client: Client, handlers: Sequence[HandlerDefinition]) -> None:
    """Warn of the bindings that a former release has left, and of those that an owner must make."""
    wanted = {each.queue: each.binding for each in handlers}
    # A queue without a handler may be read by another program of this identity.
    own = {
        row["name"]
        async for row in client.rows("queues")
        if row["owner"] == client.name and (row["name"] in wanted or not row["consumers"])
    }
    found = [
        (it["exchange"], it["queue"], it["routing_key"]) async for it in client.rows("bindings")
    ]
    for exchange, queue, key in found:
        is_for_members = queue.startswith(f"{client.name}/") and queue not in wanted
        if queue in own and wanted.get(queue) != (exchange, key) and not is_for_members:
            _log.warning(_UNWANTED, command=_command("unbind", exchange, queue, key))
    for handler in handlers:
        if handler.binding is not None and _own_binding(client, handler) is None:
            exchange, key = handler.binding
            if not any(each[:2] == (exchange, handler.queue) for each in found):
                _log.warning(_NOT_BOUND, command=_command("bind", exchange, handler.queue, key))


def _command(verb: str, exchange: str, queue: str, key: str) -> str:
    return shlex.join(["ciphermq", verb, exchange, queue, *(["--key", key] if key else [])])
