"""Finds the keys of RabbitMQ's policies that can lose, misroute or hold up messages.

A policy can override or lower the arguments with which the servers declare a queue, and AMQP
doesn't reveal that. So this module reads the virtual host's policies and operator policies from the
management API, and reports every key that is not known to be harmless.

The policies' patterns are never evaluated here. They are PCRE, and Python's `re` has no limit on
backtracking, so a client could stall the server with a queue's name. Instead, RabbitMQ reports
where each policy is in force. A policy that matches no queue or exchange yet is reported too,
because a client or a server may declare a matching one at any time. Such a policy is left out only
if a policy of higher priority always overrides it.

A count of 0 affected queues doesn't prove that a policy is harmless. The count misses queues that
``expires`` has already deleted, and is 0 for an operator policy if RabbitMQ's statistics are
disabled.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

import msgspec

from ciphermq.cluster.engine.monitoring.management import ManagementApi
from ciphermq.errors import ClusterError


class PolicyEffect(StrEnum):
    """The kinds of harm that a setting in a RabbitMQ policy can do to messages."""

    LOSS = "loss"
    MISROUTING = "misrouting"
    DISRUPTION = "disruption"
    UNKNOWN = "unknown"


class _Harm(NamedTuple):
    effect: PolicyEffect
    explanation: str


_REFUSES: Final = _Harm(PolicyEffect.DISRUPTION, "senders are refused before a queue is full")
_DIVERTS: Final = _Harm(
    PolicyEffect.MISROUTING, "what RabbitMQ drops from dead.… and ciphermq.… is sent elsewhere"
)
_FEDERATES: Final = _Harm(
    PolicyEffect.MISROUTING, "messages of another broker arrive without the servers' checks"
)
_QUEUE_HARMS: Final = {
    # Only the value reject-publish is harmless. Even reject-publish-dlx is harmful, because a
    # quorum queue treats it as drop-head.
    "overflow": _Harm(
        PolicyEffect.LOSS, "a full queue drops confirmed messages, and expired ones can be lost"
    ),
    "expires": _Harm(PolicyEffect.LOSS, "an unused queue is deleted with its messages"),
    "message-ttl": _Harm(
        PolicyEffect.LOSS, "messages expire early, and are dropped from dead.… and ciphermq.…"
    ),
    "delivery-limit": _Harm(
        PolicyEffect.LOSS,
        "redelivered messages become dead letters, and are dropped from dead.… and ciphermq.…",
    ),
    "max-length": _REFUSES,
    "max-length-bytes": _REFUSES,
    "dead-letter-exchange": _DIVERTS,
    "dead-letter-routing-key": _DIVERTS,
    "consumer-timeout": _Harm(
        PolicyEffect.DISRUPTION, "a receiver that takes longer gets its messages again"
    ),
    "delayed-retry-type": _Harm(PolicyEffect.DISRUPTION, "requeued messages lose their order"),
    "federation-upstream": _FEDERATES,
    "federation-upstream-set": _FEDERATES,
    "federation-upstream-pattern": _FEDERATES,
}
_EXCHANGE_HARMS: Final = {
    "alternate-exchange": _Harm(
        PolicyEffect.MISROUTING, "a message without a binding is confirmed and sent elsewhere"
    ),
    **{key: harm for key, harm in _QUEUE_HARMS.items() if harm is _FEDERATES},
}
_UNKNOWN: Final = _Harm(PolicyEffect.UNKNOWN, "CipherMQ doesn't know what this key does")

_NOT_FOR_QUORUM: Final = frozenset(
    {
        "ha-mode",
        "ha-params",
        "ha-promote-on-failure",
        "ha-promote-on-shutdown",
        "ha-sync-mode",
        "initial-cluster-size",
        "max-age",
        "queue-master-locator",
        "queue-mode",
        "stream-max-segment-size-bytes",
    }
)
"""The policy keys that quorum queues don't support. If a policy has one of them, RabbitMQ applies
no part of that policy to a quorum queue.
"""
_HARMLESS: Final = _NOT_FOR_QUORUM | {
    "consumer-disconnected-timeout",  # this key can only lower the value that a queue declares
    "dead-letter-strategy",  # the value that a queue declares overrides this key
    "delayed-retry-max",  # this key and the next do nothing without delayed-retry-type
    "delayed-retry-min",
    "ha-sync-batch-size",
    "max-in-memory-bytes",
    "max-in-memory-length",
    "member-placement-tag",
    "queue-leader-locator",
    "queue-version",
    "stream-filter-size-bytes",
    "target-group-size",
}
_DECLARED_DELIVERY_LIMIT: Final = 2**31 - 1
_MATCH_ALL: Final = frozenset({"", "^", ".", ".*", ".+", "^.*", "^.+", "^.*$", "^.+$"})
_MAX_NAMED: Final = 3
"""The most queues or exchanges that one warning names."""


class RabbitPolicy(msgspec.Struct, frozen=True, rename="kebab"):
    """A policy or an operator policy, as the management API lists it."""

    name: str
    pattern: str
    definition: dict[str, Any]
    apply_to: str = "all"
    priority: float = 0


class PolicyTarget(msgspec.Struct, frozen=True):
    """A queue or an exchange, as the management API lists it.

    RabbitMQ takes a queue's policy fields from its statistics, which are some seconds old. If there
    are no statistics yet, it fills in at most the field `policy`.
    """

    name: str
    type: str = ""
    policy: str | None = None
    operator_policy: str | None = None
    effective_policy_definition: dict[str, Any] | list[Any] | None = None
    """The keys that result from merging the policy and the operator policy. If there are none, some
    versions of RabbitMQ give an empty list instead of an empty object.
    """


class PolicyHazard(NamedTuple):
    """A key in a RabbitMQ policy that can lose, misroute or hold up messages."""

    kind: str
    """``policy`` or ``operator_policy``."""
    policy: RabbitPolicy
    key: str
    effect: PolicyEffect
    explanation: str
    in_force: tuple[str, ...] = ()
    """The names of the quorum queues and exchanges to which RabbitMQ currently applies the key."""

    @property
    def identity(self) -> tuple[str, str, str]:
        """The policy's kind, its name and the key, which together identify this hazard."""
        return self.kind, self.policy.name, self.key

    def __str__(self) -> str:
        policy = self.policy
        where = f"It applies to names that match {policy.pattern!r}, now or once they are declared"
        if self.in_force:
            more = len(self.in_force) - _MAX_NAMED
            named = ", ".join(map(repr, self.in_force[:_MAX_NAMED]))
            where = f"It is in force for {named}{f' and {more:,} more' if more > 0 else ''}"
        return (
            f"RabbitMQ's {self.kind.replace('_', ' ')} {policy.name!r} sets {self.key} = "
            f"{json.dumps(policy.definition[self.key])}: {self.explanation}. {where}. Remove the "
            "key from the policy"
        )


async def read_hazards(
    api: ManagementApi, before: Sequence[PolicyHazard] = ()
) -> list[PolicyHazard]:
    """Return the harmful keys of the virtual host's policies. Raises `ClusterError`.

    Each result also names the queues and exchanges that the key affects. If RabbitMQ can't list
    those now, the names are taken from `before`, the result of the previous call.
    """
    found = [
        *find_hazards("policy", await api.read("policies", RabbitPolicy)),
        *find_hazards("operator_policy", await api.read("operator-policies", RabbitPolicy)),
    ]
    if not found:  # the usual case; listing queues is expensive for RabbitMQ
        return found
    columns = PolicyTarget.__struct_fields__
    try:
        queues = await api.read("queues", PolicyTarget, columns)
        exchanges = await api.read("exchanges", PolicyTarget, columns)
    except ClusterError:  # a slow or failed listing must not hide the hazards already found
        known = {each.identity: each.in_force for each in before}
        return [each._replace(in_force=known.get(each.identity, ())) for each in found]
    # Leave out RabbitMQ's built-in exchanges. Clients may use some of them, such as amq.topic. A
    # policy that affects only those is still reported, but not as being in force.
    exchanges = [each for each in exchanges if each.name and not each.name.startswith("amq.")]
    return [_with_expired(locate(each, queues, exchanges), before, queues) for each in found]


def _with_expired(
    hazard: PolicyHazard, before: Sequence[PolicyHazard], queues: Sequence[PolicyTarget]
) -> PolicyHazard:
    """Keep reporting an ``expires`` policy as affecting the queues that it has just deleted.

    A deleted queue no longer shows the policy: it is either missing from `queues`, or was just
    declared again and has no statistics yet. So take its name from the previous result, `before`.
    Otherwise the alert about the policy would end at the very moment when messages are lost.
    """
    if hazard.key != "expires" or hazard.in_force:
        return hazard
    described = {each.name for each in queues if each.policy or each.operator_policy}
    earlier = (each for each in before if each._replace(in_force=()) == hazard)
    names = (name for each in earlier for name in each.in_force if name not in described)
    return hazard._replace(in_force=tuple(names))


def find_hazards(kind: str, policies: Sequence[RabbitPolicy]) -> list[PolicyHazard]:
    """Return the harmful keys in `policies`, which must all be of one `kind`.

    A policy is skipped if one of higher priority always overrides it.
    """
    found: dict[tuple[str, str], PolicyHazard] = {}
    for harms, competing in (
        (_QUEUE_HARMS, [each for each in policies if _is_for_quorum_queues(each)]),
        (_EXCHANGE_HARMS, [each for each in policies if each.apply_to in {"all", "exchanges"}]),
    ):
        for policy in _not_overridden(competing):
            for key, value in policy.definition.items():
                known = key in _QUEUE_HARMS or key in _EXCHANGE_HARMS
                harm = harms.get(key) if known else _UNKNOWN
                if harm is not None and not _is_harmless(key, value):
                    found[policy.name, key] = PolicyHazard(kind, policy, key, *harm)
    return [found[each] for each in sorted(found)]


def locate(
    hazard: PolicyHazard, queues: Sequence[PolicyTarget], exchanges: Sequence[PolicyTarget]
) -> PolicyHazard:
    """Return `hazard` with the names of the queues and exchanges that it currently affects."""
    key, unknown = hazard.key, hazard.effect is PolicyEffect.UNKNOWN
    targets = [
        *(each for each in queues if each.type == "quorum" and (unknown or key in _QUEUE_HARMS)),
        *(each for each in exchanges if unknown or key in _EXCHANGE_HARMS),
    ]
    names = [
        each.name
        for each in targets
        if getattr(each, hazard.kind) == hazard.policy.name and not _is_corrected(each, key)
    ]
    return hazard._replace(in_force=tuple(sorted(names)))


def _is_corrected(target: PolicyTarget, key: str) -> bool:
    """Return whether an operator policy has replaced the key's value with a harmless one."""
    effective = target.effective_policy_definition
    return isinstance(effective, dict) and key in effective and _is_harmless(key, effective[key])


def _is_for_quorum_queues(policy: RabbitPolicy) -> bool:
    other_kinds = {"exchanges", "classic_queues", "streams"}
    return policy.apply_to not in other_kinds and _NOT_FOR_QUORUM.isdisjoint(policy.definition)


def _not_overridden(policies: list[RabbitPolicy]) -> list[RabbitPolicy]:
    """Return the policies that are not completely overridden by one of higher priority.

    RabbitMQ applies only one policy to a name. Among policies of equal priority, it may choose any.
    """
    highest: dict[str, float] = {}
    for policy in sorted(policies, key=lambda each: each.priority):
        highest["" if policy.pattern in _MATCH_ALL else policy.pattern] = policy.priority
    return [
        policy
        for policy in policies
        if all(highest.get(key, policy.priority) <= policy.priority for key in ("", policy.pattern))
    ]


def _is_harmless(key: str, value: Any) -> bool:
    match key:
        case "overflow":
            return bool(value == "reject-publish")
        case "delayed-retry-type":
            return bool(value == "disabled")
        case "delivery-limit":  # a negative value means no limit
            return isinstance(value, int) and not 0 <= value < _DECLARED_DELIVERY_LIMIT
        case _:
            return key in _HARMLESS
