"""Keeps each message of 1.x in a queue of its receiver.

A queue belongs to the client that declared it. In 1.x, both the sender and the receiver declare the
queue and its binding, so the owner is whoever started first. Three rules keep that client, and any
other, from taking a receiver's messages:

1. The server stores a message only if its route leads to a queue that its receiver may consume.
   So a client that takes another's queue name or route gets no message, and the sender no ``ACK``.
2. Under a configuration of 1.x, a queue that a sender has declared passes to its receiver: when the
   receiver first uses the queue, or before the first message for the receiver is stored there.
3. Only an administrator binds a second client's queue to a route. A full queue makes the server
   refuse every message on its routes, so the second client could block the first.

A sender is a client that has registered no key. A queue doesn't pass if its oldest messages name
any other receiver, if an access rule names it, or if it has a consumer, a time to live, dead
letters or a route for them.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import NotFound, Unroutable
from ciphermq.protocol.envelope import Header
from ciphermq.protocol.ids import DEAD_PREFIX, is_client_id, receipt_queue_owner, reply_queue_owner
from ciphermq.protocol.topology import Binding, QueueSpec
from ciphermq.protocol.v1_format import shortened
from ciphermq.server.access.policy import Action, ResourceKind
from ciphermq.server.context import ServerContext
from ciphermq.v1.catalog import v1_catalog

_INSPECTED: Final = 100
"""How many of a queue's oldest messages must name a client before the queue passes to it. The
server reads each of them from the disk."""
_SUFFIX: Final = "_queue"
"""1.x names a receiver's queue by appending this to the receiver's id."""

_log = get_logger("server")


def reaches(context: ServerContext, header: Header, receiver: str) -> bool:
    """Return whether the message goes into a queue that `receiver` may consume."""
    try:
        require_route(context, header, receiver)
    except NotFound, Unroutable:
        return False
    return True


def require_route(context: ServerContext, header: Header, receiver: str) -> None:
    """Raise `Refused` unless the message goes into a queue that `receiver` may consume."""
    access = context.access
    if access.is_administrator(receiver):
        return
    queues = context.engine.targets(header.exchange, header.routing_key)
    if not is_client_id(receiver):
        raise Unroutable(f"the receiver_client_id {shortened(receiver)!r} is no client's id")
    for queue in queues:
        if access.decide(receiver, Action.CONSUME, context.resource(queue)):
            return
    if not queues:
        raise Unroutable(
            f"the routing key {header.routing_key!r} of exchange {header.exchange!r} leads to no "
            f"queue: start the receiver {receiver!r}, which makes its queue"
        )
    raise Unroutable(
        f"the routing key {header.routing_key!r} leads to no queue that {receiver!r} may consume: "
        "give each receiver its own queue and routing key, and start the receiver"
    )


async def prepare_route(context: ServerContext, header: Header, receiver: str) -> None:
    """Pass a sender's queue on the message's route to `receiver`, if the receiver has none there.

    Raises `Refused` if the route leads nowhere.
    """
    await context.engine.check_route(header, 0)  # a cluster's server now learns a new binding
    queues = context.engine.targets(header.exchange, header.routing_key)
    for queue in sorted(queues, key=lambda queue: queue.name != receiver + _SUFFIX):
        if not reaches(context, header, receiver):
            await claim(context, queue.name, receiver)


async def check_binding(context: ServerContext, client: str, binding: Binding) -> None:
    """Raise `AccessRefused` if `client` may not bind this route, because it is another client's."""
    ours = context.engine.queue(binding.queue)
    with suppress(NotFound):  # the engine will report that the exchange is missing
        queues = context.engine.targets(binding.exchange, binding.routing_key)
        if ours is None or ours.spec in queues:
            return
        owner, exchange = ours.spec.owner, context.exchange(binding.exchange)
        if context.access.decide(client, Action.SHARE_ROUTE, exchange):
            return
        for queue in queues:
            # A sender's file may have another name for the queue than its receiver's file.
            if queue.owner == owner or await claim(context, queue.name, owner):
                continue
            if await _has_key(context, queue.owner) or await _is_of_1_x(context, queue.owner):
                context.access.require(client, Action.SHARE_ROUTE, exchange)


async def claim(context: ServerContext, name: str, receiver: str) -> bool:
    """Pass the queue `name` to `receiver` if a sender has declared it. Return whether it passed."""
    engine, access = context.engine, context.access
    found = engine.queue(name)
    if not context.has_v1_file or found is None or found.consumers or not is_client_id(receiver):
        return False
    former = found.spec.owner
    # Owning the queue would add nothing for a client that may consume it, or that rules restrict.
    if access.decide(receiver, Action.CONSUME, context.queue(name)) or access.has_rules(receiver):
        return False
    if not (_is_plain(context, found.spec) and await _is_meant_for(context, found.spec, receiver)):
        return False
    waiting = await engine.peek(name, batches=_INSPECTED)
    if any(each.foreign_receiver != receiver for each in waiting):
        return False
    await engine.transfer_queue(name, former=former, owner=receiver)
    if context.queue(name).owner != receiver:
        return False
    await context.end_forbidden_consumers([former])
    context.audit.note_client("queue passed to its receiver", receiver, queue=name, former=former)
    _log.info("queue passed to its receiver", queue=name, client=receiver, former=former)
    return True


def _is_plain(context: ServerContext, queue: QueueSpec) -> bool:
    """Return whether this is an ordinary queue, from which its owner can't divert messages."""
    return (
        context.resource(queue).kind is ResourceKind.QUEUE
        and not queue.name.startswith(DEAD_PREFIX)
        and not (reply_queue_owner(queue.name) or receipt_queue_owner(queue.name))
        # A client that only sends sealed batches has no key either, and rules name its consumers.
        and not context.access.has_object("queue", queue.name)
        and not queue.ttl_ms
        and queue.dead_letter_exchange is None
        and context.engine.queue(DEAD_PREFIX + queue.name) is None
    )


async def _is_meant_for(context: ServerContext, queue: QueueSpec, receiver: str) -> bool:
    """Return whether the queue has the receiver's name, or else belongs to a mere sender."""
    if not await _is_of_1_x(context, queue.owner):
        return False
    namesake = queue.name.removesuffix(_SUFFIX)
    if namesake != queue.name and await _has_key(context, namesake):
        return namesake == receiver
    return not await _has_key(context, queue.owner)


async def _is_of_1_x(context: ServerContext, owner: str) -> bool:
    """Return whether `owner` is neither an administrator nor a receiver of sealed batches."""
    if not owner or context.access.is_administrator(owner):
        return False
    return not await context.keys.registered(owner)


async def _has_key(context: ServerContext, client: str) -> bool:
    """Return whether `client` has registered a key of 1.x, as every receiver does."""
    catalog = v1_catalog(context.catalog)
    return is_client_id(client) and await catalog.get_v1_key(client) is not None
