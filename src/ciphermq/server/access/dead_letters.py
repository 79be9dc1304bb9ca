"""Decides whether dead letters may go into a queue of another client.

A dead letter keeps its sender's signature. If a client could move dead letters into another
client's queue, it could replay there any message that it has received, and the message would appear
to come from the original sender.

Queues, bindings and rules change after a declaration, so the decision is made each time that
messages move. The decision therefore holds for every route, and for queues of any age.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.audit.trail import AuditTrail
from ciphermq.protocol.ids import DEAD_PREFIX
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.access.policy import Access, Action, Resource, ResourceKind

_MAX_REPORTED: Final = 1024
"""Each warning about dead letters that go to another client's queue is logged once, and not for
each dead letter. This is how many such warnings are remembered.
"""
_ALLOWED: Final = (
    "dead letters go into another client's queue without a rule that allows it: add the rule, "
    "and remove access.foreign_dead_letters"
)
_DIVERTED: Final = (
    "dead letters may not go into another client's queue without a rule that allows it, and are "
    "kept out of it: add the rule if the route is wanted"
)
_LEFT_OVER: Final = (
    "a queue's dead letters go into the dead-letter queue of an earlier queue of that name, which "
    "another client owns: delete that dead-letter queue"
)

_log = get_logger("server")


class DeadLetterPolicy:
    """Decides by the access rules whether dead letters may go into another client's queue."""

    def __init__(self, access: Access, audit: AuditTrail) -> None:
        self._access = access
        self._audit = audit
        self._report_once = lru_cache(_MAX_REPORTED)(self._report)

    def allows(self, source: QueueSpec, target: QueueSpec) -> bool:
        """Whether the dead letters of `source` may go into `target`.

        The rights of the source's owner decide, because the owner has chosen the route.
        """
        client = source.owner
        if not client or self._may(client, target):
            return True
        # Always allow the source's own dead-letter queue, even if another client owns it, because
        # the dead letters have no other queue to go to.
        if target.name == DEAD_PREFIX + source.name:
            self._report_once(_LEFT_OVER, client, source.name, _resource(target))
            return True
        refuses = self._access.refuses_foreign_dead_letters
        warning = _DIVERTED if refuses else _ALLOWED
        self._report_once(warning, client, source.name, _resource(target))
        return not refuses

    def require(self, client: str, source: str, target: QueueSpec) -> None:
        """Raise `AccessRefused` if `client` may not move dead letters from `source` to `target`."""
        if self._may(client, target):
            return
        if self._access.refuses_foreign_dead_letters:
            # A redrive catches the error that is raised below, and goes on with the other dead
            # letters. If any of those can move, the client never sees the error. So also log the
            # refusal.
            self._report_once(_DIVERTED, client, source, _resource(target))
            self._access.require(client, Action.DEAD_LETTER, _resource(target))
        self._report_once(_ALLOWED, client, source, _resource(target))

    def _may(self, client: str, target: QueueSpec) -> bool:
        return self._access.decide(client, Action.DEAD_LETTER, _resource(target))

    def _report(self, warning: str, client: str, source: str, target: Resource) -> None:
        rule = self._access.explain(client, Action.DEAD_LETTER, target).rule
        _log.warning(warning, client=client, queue=source, to=target.name, rule=rule)
        event = "foreign dead letters " + ("refused" if warning == _DIVERTED else "allowed")
        self._audit.note_client(event, client, queue=source, to=target.name)


def _resource(spec: QueueSpec) -> Resource:
    return Resource(ResourceKind.QUEUE, spec.name, spec.owner)
