"""The CHECK_ACCESS request: whether a client may do something, and why."""

from __future__ import annotations

from typing import Any, Final

from ciphermq.errors import AccessRefused, BadRequest, UsageError
from ciphermq.protocol.cmq2.frames import (
    CheckAccess,
)
from ciphermq.protocol.ids import check_client_id, receipt_queue_owner
from ciphermq.server.access.policy import (
    BROKER,
    DEFAULT_EXCHANGE,
    RIGHTS,
    Action,
    Decision,
    Resource,
    ResourceKind,
)
from ciphermq.server.context import ServerContext
from ciphermq.server.settings.access_rules import ObjectPattern, parse_question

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
"""The permissions that a CHECK_ACCESS request tests for an existing queue or exchange.

The key is what the request asks about, in the words of the access rules: the kind of object, and
what the client wants to do. The answer is yes only if the client is allowed every `Action` in the
value.
"""


async def check_access(context: ServerContext, client: str, frame: CheckAccess) -> dict[str, Any]:
    """Return whether a client may do something, and why.

    Clients may ask about themselves, administrators about every client. A sender may also ask
    whether a client can return receipts to it, but isn't shown the rules that decide that.
    """
    other = Resource(ResourceKind.CLIENT, frame.client, frame.client)
    kind, _, name = frame.object.partition(":")
    is_own = (frame.action, kind, receipt_queue_owner(name)) == ("publish", "queue", client)
    if not is_own:
        context.access.require(client, Action.SEE, other)
    try:
        check_client_id(frame.client)
        wanted = parse_question(frame.action, frame.object)
    except (UsageError, ValueError) as error:
        raise BadRequest(str(error)) from error
    decision = await _decide(context, frame.client, frame.action, wanted)
    if not context.access.decide(client, Action.SEE, other):
        decision = decision._replace(reason="")
    return decision._asdict()


async def _decide(
    context: ServerContext, client: str, action: str, wanted: ObjectPattern
) -> Decision:
    """Decide whether `client` may do `action`, as access rules name it, on the object `wanted`.

    That can take several permissions (`Action` values). If any is refused, the first refusal is
    returned. Otherwise the decision on the first permission is returned.
    """
    try:
        needed, resource = await _actions_and_resource(context, client, action, wanted)
    except AccessRefused as error:
        return Decision(False, str(error))
    decisions = [context.access.explain(client, each, resource) for each in needed]
    decision = next((each for each in decisions if not each.allowed), decisions[0])
    if not decision.rule:
        return decision
    # The refusal suggests an access rule, and that rule must grant every permission in `needed`. A
    # rule for `action` alone is not always enough: for example, most actions on an inbox need
    # `administer`. In that case, suggest a rule for `administer` instead.
    rights = [RIGHTS.get((each, resource.kind)) for each in needed]
    suffices = all(each and action in (each.grants or ()) for each in rights)
    rule = context.access.rule_for(client, action if suffices else "administer", resource)
    return decision._replace(rule=rule)


async def _actions_and_resource(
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
