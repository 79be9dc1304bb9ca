"""Handles requests that don't depend on the connection: topology, administration, keys."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import msgspec

from ciphermq._common import limits
from ciphermq.errors import AccessRefused, BadRequest, NotFound, NotInstalled, UsageError
from ciphermq.protocol import bitmap, v1_format
from ciphermq.protocol.cmq2.frames import (
    AuditHead,
    Bind,
    CheckAccess,
    CrlGet,
    CrlPut,
    Declare,
    Delete,
    FrameType,
    KeyGet,
    KeyPut,
    List,
    MessageRoute,
    Page,
    Peek,
    Purge,
    Redrive,
    Status,
    Trace,
    Unbind,
    Update,
)
from ciphermq.protocol.envelope import Header, ReceiverRef
from ciphermq.protocol.ids import DEAD_PREFIX, check_client_id, group_owner, is_batch_id
from ciphermq.protocol.payload import parse_queue
from ciphermq.protocol.suites import Suite
from ciphermq.protocol.topology import QUEUE_PROPERTIES, Binding, ExchangeSpec, QueueInfo, QueueSpec
from ciphermq.server.access.policy import (
    AUDIT_HEAD,
    BROKER,
    DEFAULT_EXCHANGE,
    REVOCATION_LIST,
    Action,
    Decision,
    Resource,
    ResourceKind,
    format_rule,
)
from ciphermq.server.broker.merging import split_reasons
from ciphermq.server.context import PROTOCOLS, ServerContext, exchange_resource
from ciphermq.server.engine.interface import Peeked
from ciphermq.server.settings.access_rules import ObjectPattern, parse_question

RequestHandler = Callable[[ServerContext, str, Any], Awaitable[Any]]
"""Handles a client's frame; returns the answer's `result` or raises `Refused`."""


async def declare(context: ServerContext, client: str, frame: Declare) -> None:
    """Create a queue or an exchange, which the client will own."""
    if (frame.queue is None) == (frame.exchange is None):
        raise BadRequest("a declaration is of one queue or of one exchange")
    if frame.queue is not None:
        if frame.route is not None:
            await _check_route(context, client, frame.route)
        await _declare_queue(context, client, frame.queue)
    elif frame.exchange is not None:
        spec = _spec(ExchangeSpec, "exchange", frame.exchange, client, frozenset({"owner"}))
        context.access.require(client, Action.DECLARE, exchange_resource(spec))
        await context.engine.declare_exchange(spec)


async def _check_route(context: ServerContext, client: str, route: MessageRoute) -> None:
    """Raise what would be raised for a message of the client that takes this route."""
    header = Header(
        sender=client,
        certificate_sha256=b"",
        batch_id=b"",
        created_ms=0,
        expires_ms=0,
        exchange=route.exchange,
        routing_key=route.routing_key,
        count=1,
        commitment=b"",
        receivers=tuple(ReceiverRef(name, b"", Suite.P256) for name in route.receivers),
    )
    context.require_publish(client, header)
    await context.engine.check_route(header, route.size)


async def _declare_queue(context: ServerContext, client: str, members: dict[str, Any]) -> None:
    spec = _spec(QueueSpec, "queue", members, client, frozenset({"owner", "inbox"}))
    if parse_queue(spec.name) is not None and len(members) > 1:
        raise BadRequest(f"{spec.name!r} is for the pieces of a payload, and has no properties")
    context.access.require(
        client, Action.DECLARE, await context.queue_to_declare(spec.name, client)
    )
    if spec.dead_letter_exchange is not None:
        _check_dead_letters(context, client, spec)
    if context.engine.queue(spec.name) is None:
        # An earlier queue of this name may have left its dead-letter queue, with its own owner.
        left = context.engine.queue(DEAD_PREFIX + spec.name)
        if left is not None:
            context.dead_letters.require(client, spec.name, left.spec)
    await context.engine.declare_queue(spec)
    context.reply_queues.note(spec.name)


def _check_dead_letters(context: ServerContext, client: str, spec: QueueSpec) -> None:
    """Check that the client may publish where its queue's dead letters go.

    The broker publishes them there on the client's behalf. `DeadLetterPolicy` decides later which
    queues take them.
    """
    name = spec.dead_letter_exchange or ""
    if name or context.access.default_exchange_open:
        context.access.require(client, Action.PUBLISH, context.exchange(name))
        return
    if not spec.dead_letter_key:
        # The routing key of each dead letter would select its queue, and senders choose that key.
        raise AccessRefused(
            f"queue {spec.name!r} can't have its dead letters go through the default exchange, "
            "which is closed here, without a dead_letter_key that names their queue"
        )
    context.access.require(client, Action.PUBLISH, context.queue(spec.dead_letter_key))


_MEMBERS: Final = {
    kind: frozenset(field.name for field in msgspec.structs.fields(kind))
    for kind in (QueueSpec, ExchangeSpec)
}


def _spec(
    kind: type[Any], what: str, members: dict[str, Any], client: str, decided: frozenset[str]
) -> Any:
    """Return the specification in a DECLARE.

    Unlike in frames, an unknown member is an error: a misspelt limit must not be ignored.
    """
    known = _MEMBERS[kind] - decided - {"declared"}
    unknown = sorted(set(members) - known)
    if unknown:
        raise BadRequest(f"a {what} has no {unknown[0]!r}; it has: {', '.join(sorted(known))}")
    try:
        spec = msgspec.convert({**members, "owner": client}, kind)
    except msgspec.ValidationError as error:
        raise BadRequest(f"this {what} can't be declared: {error}") from error
    return spec


async def update(context: ServerContext, client: str, frame: Update) -> None:
    """Change properties of a queue or an inbox."""
    context.access.require(client, Action.UPDATE, context.queue(frame.queue))
    properties = frame.properties or {}
    if unknown := sorted(set(properties) - set(QUEUE_PROPERTIES)):
        raise BadRequest(
            f"{unknown[0]!r} of a queue can't be updated; these can: {', '.join(QUEUE_PROPERTIES)}"
        )
    given = {name: value for name, value in properties.items() if value is not None}
    try:
        wanted = msgspec.convert({**given, "name": frame.queue}, QueueSpec)
    except msgspec.ValidationError as error:
        raise BadRequest(f"this queue can't be updated: {error}") from error
    changes = {name: getattr(wanted, name) for name in properties}
    info = context.engine.queue(frame.queue)
    if info is not None:
        spec = msgspec.structs.replace(info.spec, **changes)
        if _dead_letter_route(spec) != _dead_letter_route(info.spec):
            _check_new_route(context, client, spec)
    elif changes.keys() & {"dead_letter_exchange", "dead_letter_key"}:
        raise NotFound(f"there is no queue {frame.queue!r}; declare it first")
    await context.engine.update_queue(frame.queue, changes)


def _dead_letter_route(spec: QueueSpec) -> tuple[str | None, str | None]:
    return spec.dead_letter_exchange, spec.dead_letter_key


def _check_new_route(context: ServerContext, client: str, spec: QueueSpec) -> None:
    """Check that the client may change where a queue's dead letters go."""
    # They go with the rights of the queue's owner, which nobody else may borrow.
    if client != spec.owner and not context.access.is_administrator(client):
        raise AccessRefused(
            f"{client!r} may not change where the dead letters of {spec.name!r} go: only its "
            "owner or an administrator may"
        )
    if spec.dead_letter_exchange is not None:
        _check_dead_letters(context, client, spec)


async def delete(context: ServerContext, client: str, frame: Delete) -> int:
    """Delete a queue or an exchange; return how many messages were in it."""
    if (frame.queue is None) == (frame.exchange is None):
        raise BadRequest("a deletion is of one queue or of one exchange")
    if frame.queue is not None:
        context.access.require(client, Action.DELETE, context.queue(frame.queue))
        # A group's record goes first: if the broker ends in between, the client can repeat this.
        if not (frame.if_empty or frame.if_unused):
            await context.keys.delete_group(frame.queue)
        lost = await context.engine.delete_queue(
            frame.queue, if_empty=frame.if_empty, if_unused=frame.if_unused
        )
        await context.keys.delete_group(frame.queue)
        return lost
    if frame.exchange is not None:
        context.access.require(client, Action.DELETE, context.exchange(frame.exchange))
        await context.engine.delete_exchange(frame.exchange, if_unused=frame.if_unused)
    return 0


async def bind(context: ServerContext, client: str, frame: Bind) -> None:
    """Bind a queue to an exchange."""
    # The client needs rights to both: a binding adds messages to the queue, and shows its owner
    # what goes through the exchange.
    context.access.require(client, Action.BIND, context.exchange(frame.exchange))
    context.access.require(client, Action.BIND, context.queue(frame.queue))
    await context.engine.bind(Binding(frame.exchange, frame.queue, frame.routing_key))


async def unbind(context: ServerContext, client: str, frame: Unbind) -> None:
    """Remove a binding."""
    # The right to the queue is enough: a client that lost its right to the exchange may still stop
    # messages to its queue.
    context.access.require(client, Action.BIND, context.queue(frame.queue))
    await context.engine.unbind(Binding(frame.exchange, frame.queue, frame.routing_key))


async def key_put(context: ServerContext, client: str, frame: KeyPut) -> None:
    """Register the client's own key, or the record of a group that it owns."""
    if frame.group:
        owner = group_owner(frame.group) or ""
        resource = Resource(ResourceKind.GROUP, frame.group, owner)
        context.access.require(client, Action.REGISTER_KEY, resource)
        now_ms = context.now_ms()
        if await context.keys.put_group(frame.group, frame.record, frame.replaces, now_ms):
            await context.end_forbidden_consumers()
        return
    context.access.require(
        client, Action.REGISTER_KEY, Resource(ResourceKind.CLIENT, client, client)
    )
    await context.keys.put(client, frame.record, context.now_ms())


async def key_get(context: ServerContext, client: str, frame: KeyGet) -> bytes:
    """Return any client's newest key record, since every client may seal for every other."""
    context.access.require(
        client, Action.READ, Resource(ResourceKind.KEY_RECORD, frame.client, frame.client)
    )
    record = await context.keys.get(frame.client)
    if frame.client == client and context.engine.queue(client) is None:
        # A client that hears this registers its record again, which makes a new inbox.
        raise NotFound(f"the inbox of {client!r} was deleted: register its key again")
    return record


async def crl_get(context: ServerContext, client: str, frame: CrlGet) -> bytes:
    """Return the newest revocation list."""
    context.access.require(client, Action.READ, REVOCATION_LIST)
    return context.keys.crl()


async def crl_put(context: ServerContext, client: str, frame: CrlPut) -> bool:
    """Use a client's CRL if it is newer; return whether it was."""
    context.access.require(client, Action.READ, REVOCATION_LIST)
    if context.crls is None:
        raise BadRequest("this broker takes no CRLs from clients")
    return await context.crls.take(client, frame.crl)


async def audit_head(
    context: ServerContext, client: str, frame: AuditHead
) -> dict[str, Any] | None:
    """Return the newest entry of the audit trail that is on disk."""
    context.access.require(client, Action.READ, AUDIT_HEAD)
    head = context.audit.head
    return None if head is None else msgspec.to_builtins(head)


Row = dict[str, Any]


# --- lists --------------------------------------------------------------------------------------


class Listed(NamedTuple):
    """An item of a list. Its row is made only if it is on the requested page."""

    name: str
    """The name to which `prefix` applies, and by which the list is sorted."""
    resource: Resource
    row: Callable[[], Row]


def _queues(context: ServerContext) -> Iterable[Listed]:
    return _listed(context, context.engine.queues())


def _listed(context: ServerContext, queues: Iterable[QueueInfo]) -> Iterable[Listed]:
    for info in queues:
        yield Listed(info.spec.name, context.resource(info.spec), partial(_queue_row, info))


def _queue_row(info: QueueInfo) -> Row:
    row: Row = msgspec.to_builtins(info)
    spec = row.pop("spec")
    spec.pop("declared", None)
    defaults = {"owner": info.spec.owner, "inbox": info.spec.inbox}
    return {**defaults, **spec, **row}


def _exchanges(context: ServerContext) -> Iterable[Listed]:
    for spec in context.engine.exchanges():
        row = {"name": spec.name, "type": spec.type.value, "owner": spec.owner}
        yield Listed(spec.name, exchange_resource(spec), row.copy)


def _bindings(context: ServerContext) -> Iterable[Listed]:
    for binding in context.engine.bindings():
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
    payloads = await context.engine.payloads(frame.prefix) if frame.what == "queues" else []
    found = [
        listed
        for listed in chain(source(context), _listed(context, payloads))
        if listed.name.startswith(frame.prefix)
        and context.access.decide(client, Action.SEE, listed.resource)
    ]
    found.sort(key=lambda listed: listed.name)
    first = max(0, frame.offset)
    return [listed.row() for listed in found[first : first + limits.MAX_LISTING]]


async def status(context: ServerContext, client: str, frame: Status) -> dict[str, Row]:
    """Return the broker's counters."""
    context.access.require(client, Action.SEE, BROKER)
    return context.status()


async def page(context: ServerContext, client: str, frame: Page) -> Row:
    """Return a login for the operators' page, for this administrator."""
    context.access.require(client, Action.SEE, BROKER)
    return context.page_login(client)


async def trace(context: ServerContext, client: str, frame: Trace) -> Row | None:
    """Return what happened to a batch or a 1.x message.

    Returns None if it is unknown, or if the client may not see it.
    """
    row: Row | None
    if frame.message_id and v1_format.is_message_id(frame.message_id):
        try:
            # Not `context.v1`: traces outlast the setting that enables 1.x.
            v1 = PROTOCOLS.get("v1", needed_by="tracing a 1.x message", extension="v1")
        except NotInstalled as error:
            raise BadRequest(str(error)) from error
        row = await v1.trace(context, frame.message_id)
    elif is_batch_id(frame.batch_id):
        row = await context.catalog.trace(frame.batch_id)
    else:
        raise BadRequest(f"{frame.batch_id[:16].hex()!r} is no batch id")
    if row is None:
        return None
    batch = Resource(ResourceKind.BATCH, owner=str(row["client"]))
    return row if context.access.decide(client, Action.SEE, batch) else None


# --- queues -------------------------------------------------------------------------------------


async def purge(context: ServerContext, client: str, frame: Purge) -> int:
    """Remove all waiting messages of a queue; return how many."""
    context.access.require(client, Action.PURGE, context.queue(frame.queue))
    return await context.engine.purge(frame.queue)


async def peek(context: ServerContext, client: str, frame: Peek) -> list[Row]:
    """Return what the broker can read of a queue's first batches, which it has no keys for."""
    context.access.require(client, Action.PEEK, context.queue(frame.queue))
    if not 1 <= frame.batches <= limits.MAX_PEEK:
        raise BadRequest(f"can't peek {frame.batches} batches; 1 to {limits.MAX_PEEK} are allowed")
    found = await context.engine.peek(frame.queue, batches=frame.batches)
    parts = chain.from_iterable(map(_by_reason, found))
    return [_peeked(each) for each in islice(parts, frame.batches)]


def _by_reason(found: Peeked) -> list[Peeked]:
    """Return a batch once for each reason for which messages of it are dead letters."""
    if found.dead is None:
        return [found]
    parts = split_reasons(found.dead, found.live)
    return [msgspec.structs.replace(found, dead=dead, live=live) for dead, live in parts]


def _peeked(found: Peeked) -> Row:
    header = found.header
    return {
        "batch_id": found.batch_id,
        "sender": header.sender,
        "exchange": header.exchange,
        "routing_key": header.routing_key,
        "receivers": [receiver.client for receiver in header.receivers],
        "messages": found.live.bit_count(),
        "count": header.count,
        "bitmap": bitmap.encode(found.live, header.count),
        "size": found.size,
        "created_ms": header.created_ms,
        "expires_ms": header.expires_ms,
        "published_ms": found.published_ms,
        "redeliveries": found.redeliveries,
        "unacked": found.unacked,
        "due_ms": found.due_ms,
        "dead": None if found.dead is None else msgspec.to_builtins(found.dead),
    }


async def redrive(context: ServerContext, client: str, frame: Redrive) -> int:
    """Move dead letters back to their original queues; return how many messages."""
    dead = context.queue(frame.queue)
    context.access.require(client, Action.REDRIVE, dead)
    if frame.messages is not None and frame.messages < 1:
        raise BadRequest(f"can't redrive {frame.messages} messages; at least one, or all")

    def check(target: QueueSpec) -> None:
        # A dead letter knows its queue by name only, and another client may have that name by now.
        if target.owner != dead.owner:
            context.dead_letters.require(client, frame.queue, target)

    return await context.engine.redrive(frame.queue, messages=frame.messages, check=check)


_NEEDED: Final = {
    ("exchange", "publish"): (Action.PUBLISH,),
    ("exchange", "consume"): (Action.BIND,),
    ("exchange", "configure"): (Action.BIND, Action.DELETE),
    ("exchange", "administer"): (Action.PUBLISH, Action.BIND, Action.DELETE),
    ("queue", "publish"): (Action.PUBLISH,),
    ("queue", "consume"): (Action.CONSUME,),
    ("queue", "configure"): (Action.BIND, Action.DELETE),
    ("queue", "purge"): (Action.PURGE,),
    ("queue", "peek"): (Action.PEEK,),
    ("queue", "dead-letter"): (Action.DEAD_LETTER,),
    ("queue", "administer"): (Action.PURGE, Action.PEEK, Action.BIND, Action.DELETE),
}
"""What must be allowed for each action of a rule, on an object that exists."""


async def check_access(context: ServerContext, client: str, frame: CheckAccess) -> dict[str, Any]:
    """Return whether a client may do something, and why.

    Clients may ask about themselves, administrators about every client.
    """
    context.access.require(
        client, Action.SEE, Resource(ResourceKind.CLIENT, frame.client, frame.client)
    )
    try:
        check_client_id(frame.client)
        wanted = parse_question(frame.action, frame.object)
    except (UsageError, ValueError) as error:
        raise BadRequest(str(error)) from error
    decision = await _decide(context, frame.client, frame.action, wanted)
    if decision.rule:
        rule = format_rule((frame.client,), (frame.action,), (str(wanted),))
        decision = decision._replace(rule=rule)
    return decision._asdict()


async def _decide(
    context: ServerContext, client: str, action: str, wanted: ObjectPattern
) -> Decision:
    """Return the first refusal among the needed actions; if there is none, why they are allowed."""
    try:
        needed, resource = await _meant(context, client, action, wanted)
    except AccessRefused as error:
        return Decision(False, str(error))
    decisions = [context.access.explain(client, each, resource) for each in needed]
    return next((each for each in decisions if not each.allowed), decisions[0])


async def _meant(
    context: ServerContext, client: str, action: str, wanted: ObjectPattern
) -> tuple[tuple[Action, ...], Resource]:
    if wanted.kind == "broker":
        return (Action.SEE,), BROKER
    needed = _NEEDED[wanted.kind, action]
    if wanted.kind == "exchange":
        if action == "configure" and context.engine.exchange(wanted.name) is None:
            needed = (Action.DECLARE,)
        return needed, context.exchange(wanted.name)
    if action == "publish" and context.access.default_exchange_open:
        return needed, DEFAULT_EXCHANGE
    if action == "configure" and context.engine.queue(wanted.name) is None:
        return (Action.DECLARE,), await context.queue_to_declare(wanted.name, client)
    return needed, context.queue(wanted.name)


HANDLERS: Final[Mapping[FrameType, RequestHandler]] = {
    FrameType.DECLARE: declare,
    FrameType.UPDATE: update,
    FrameType.DELETE: delete,
    FrameType.BIND: bind,
    FrameType.UNBIND: unbind,
    FrameType.KEY_PUT: key_put,
    FrameType.KEY_GET: key_get,
    FrameType.CRL_GET: crl_get,
    FrameType.CRL_PUT: crl_put,
    FrameType.CHECK_ACCESS: check_access,
    FrameType.AUDIT_HEAD: audit_head,
    FrameType.LIST: list_rows,
    FrameType.STATUS: status,
    FrameType.TRACE: trace,
    FrameType.PAGE: page,
    FrameType.PURGE: purge,
    FrameType.PEEK: peek,
    FrameType.REDRIVE: redrive,
}
