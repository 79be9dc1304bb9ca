"""A virtual host's definitions, and the differences between two brokers' definitions. No I/O.

The definitions come from ``/api/definitions/VHOST``. They are kept as plain JSON, so that members
which only a newer RabbitMQ knows are copied too.
"""

from __future__ import annotations

import json
from collections.abc import Container, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from ciphermq.proxy.migration.moved_queue import is_ours

Json = dict[str, Any]

# The runtime parameters that are copied, because they only configure the vhost. Other parameters
# start something, such as a shovel or a federation link, that must not run on both sides.
_OWN_PARAMETERS: Final = frozenset({"operator_policy", "vhost-limits"})

_SHRINKING: Final = frozenset(
    {
        "message-ttl",
        "max-length",
        "max-length-bytes",
        "max-age",
    }
)


def _arguments(thing: Json) -> str:
    return json.dumps(thing.get("arguments") or {}, sort_keys=True)


def _binding(thing: Json) -> Hashable:
    names = ("source", "destination_type", "destination", "routing_key")
    return tuple(thing[name] for name in names), _arguments(thing)


def _by_name(thing: Json) -> Hashable:
    return str(thing["name"])


def _parameter(thing: Json) -> Hashable:
    return thing["component"], thing["name"]


@dataclass
class Definitions:
    """Exchanges, queues, bindings, policies and parameters, by their unique keys."""

    exchanges: dict[Hashable, Json] = field(default_factory=dict)
    queues: dict[Hashable, Json] = field(default_factory=dict)
    bindings: dict[Hashable, Json] = field(default_factory=dict)
    policies: dict[Hashable, Json] = field(default_factory=dict)
    parameters: dict[Hashable, Json] = field(default_factory=dict)
    left_out: list[str] = field(default_factory=list)
    """Descriptions of the runtime parameters that are not copied, such as shovels."""

    @classmethod
    def of(cls, exported: Mapping[str, Any]) -> Definitions:
        """Build the definitions from the API's answer, leaving out the move's own temporary
        objects.
        """
        queues = {
            _by_name(each): each
            for each in exported.get("queues", ())
            if not named_by_server(each["name"])
        }
        exchanges = [each for each in exported.get("exchanges", ()) if not is_ours(each["name"])]
        bindings = [
            each
            for each in exported.get("bindings", ())
            if not is_ours(each["source"])
            # Exclusive queues and those named by the server are not copied, so their bindings
            # aren't either.
            and (each["destination_type"] != "queue" or each["destination"] in queues)
        ]
        parameters = exported.get("parameters", ())
        return cls(
            exchanges={_by_name(each): each for each in exchanges},
            queues=queues,
            bindings={_binding(each): each for each in bindings},
            policies={_by_name(each): each for each in exported.get("policies", ())},
            parameters={
                _parameter(each): each
                for each in parameters
                if each["component"] in _OWN_PARAMETERS
            },
            left_out=[
                f"{each['component']} {each['name']!r}"
                for each in parameters
                if each["component"] not in _OWN_PARAMETERS
            ],
        )

    def __len__(self) -> int:
        return sum(len(kind) for _, kind in self.kinds())

    def kinds(self) -> Iterable[tuple[str, dict[Hashable, Json]]]:
        """Return each kind of definition, as a pair of its name in the API and its definitions."""
        return (
            ("exchanges", self.exchanges),
            ("queues", self.queues),
            ("bindings", self.bindings),
            ("policies", self.policies),
            ("parameters", self.parameters),
        )

    def exported(self) -> Json:
        return {name: list(kind.values()) for name, kind in self.kinds()}

    def only(self, names: Container[str]) -> Definitions:
        """Return only the named queues, with their bindings and those bindings' exchanges."""
        queues = {key: each for key, each in self.queues.items() if each["name"] in names}
        bindings = {
            key: each
            for key, each in self.bindings.items()
            if each["destination_type"] == "queue" and each["destination"] in queues
        }
        sources = {each["source"] for each in bindings.values()}
        exchanges = {key: each for key, each in self.exchanges.items() if key in sources}
        return Definitions(exchanges=exchanges, queues=queues, bindings=bindings)


@dataclass
class DefinitionDifference:
    """The definitions that are missing at the target, conflict, or exist only there."""

    missing: Definitions
    conflicts: list[str]
    extra: Definitions


def compare(source: Definitions, target: Definitions) -> DefinitionDifference:
    """Return the changes needed to make `target` like `source`.

    An exchange or queue that exists at the target with other properties is a conflict, since
    neither can be changed. A policy or limit that differs is not a conflict: the source's version
    replaces the target's.
    """
    missing, extra = Definitions(), Definitions()
    conflicts = []
    all_kinds = zip(source.kinds(), target.kinds(), missing.kinds(), extra.kinds(), strict=True)
    for (kind, wanted), (_, there), (_, lacking), (_, besides) in all_kinds:
        for key, thing in wanted.items():
            if key not in there:
                lacking[key] = thing
            elif kind in {"policies", "parameters"}:
                if _plain(thing) != _plain(there[key]):
                    lacking[key] = thing
            elif otherwise := difference(thing, there[key]):
                conflicts.append(f"{kind[:-1]} {thing['name']!r}: {otherwise}")
        besides.update({key: thing for key, thing in there.items() if key not in wanted})
    return DefinitionDifference(missing, conflicts, extra)


def _plain(thing: Json) -> Json:
    return {name: value for name, value in thing.items() if name != "vhost"}


def difference(wanted: Json, there: Json) -> str:
    """Describe the first difference between two exchanges or queues, or return "" if there is
    none.
    """
    for name in ("type", "durable", "auto_delete", "internal"):
        if name in wanted and name in there and wanted[name] != there[name]:
            return f"{name} is {wanted[name]} at the source and {there[name]} at the target"
    ours, theirs = _queue_arguments(wanted), _queue_arguments(there)
    for name in sorted(ours.keys() | theirs.keys()):
        if ours.get(name) != theirs.get(name):
            return (
                f"argument {name} is {ours.get(name, 'not set')} at the source and "
                f"{theirs.get(name, 'not set')} at the target"
            )
    return ""


def _queue_arguments(thing: Json) -> Json:
    """Return the arguments without `x-queue-type: classic`, which is the default."""
    arguments = dict(thing.get("arguments") or {})
    if arguments.get("x-queue-type") == "classic":
        del arguments["x-queue-type"]
    return arguments


def label(thing: Json) -> str:
    """Return a definition's name, for messages to the user."""
    if "destination" in thing:
        key = f" ({thing['routing_key']})" if thing["routing_key"] else ""
        return f"{thing['source']} -> {thing['destination']}{key}"
    return str(thing["name"])


def named_by_server(queue: str) -> bool:
    """Return whether RabbitMQ generated the queue's name. Such a name can't be declared on another
    broker.
    """
    return queue.startswith("amq.")


def is_movable(queue: Json) -> bool:
    """Whether a queue's messages can be moved to a queue of the same name elsewhere."""
    kept = queue["exclusive"] or queue.get("type") == "stream" or named_by_server(queue["name"])
    return not kept


def with_type(queue: Json) -> Json:
    """Return the queue's definition with an explicit `x-queue-type`, even for a classic queue."""
    return queue | {"arguments": {"x-queue-type": "classic"} | (queue.get("arguments") or {})}


def is_quorum(queue: Json) -> bool:
    """Whether the definition is a quorum queue's."""
    return bool((queue.get("arguments") or {}).get("x-queue-type") == "quorum")


def is_stream(queue: Json) -> bool:
    """Whether the definition is a stream's."""
    return bool((queue.get("arguments") or {}).get("x-queue-type") == "stream")


def may_shrink(queue: Json) -> bool:
    """Whether a queue's settings let it discard messages, as with a length limit or a TTL."""
    arguments = {name.removeprefix("x-") for name in queue.get("arguments") or {}}
    policy = queue.get("effective_policy_definition") or {}
    return bool(_SHRINKING & (arguments | set(policy)))


def expires_after(queue: Json) -> float | None:
    """Return after how many unused seconds the broker deletes the queue, or None for never."""
    policy = queue.get("effective_policy_definition") or {}
    times = [(queue.get("arguments") or {}).get("x-expires"), policy.get("expires")]
    return min((each / 1000 for each in times if isinstance(each, int)), default=None)


def keeps_requeued(queue: Json) -> bool:
    """Return whether the queue keeps requeued messages. With a delivery limit of 0 it drops
    them.
    """
    policy = queue.get("effective_policy_definition") or {}
    arguments = queue.get("arguments") or {}
    return 0 not in (arguments.get("x-delivery-limit"), policy.get("delivery-limit"))


def length_limit(queue: Json, bound: str = "max-length") -> int | None:
    """Return the limit above which the queue refuses publishes, or None if it never refuses them.
    The limit is in messages, or in bytes if `bound` is `max-length-bytes`.
    """
    policy = queue.get("effective_policy_definition") or {}
    arguments = queue.get("arguments") or {}
    overflow = str(arguments.get("x-overflow") or policy.get("overflow") or "")
    bounds = [arguments.get(f"x-{bound}"), policy.get(bound)]
    known = [each for each in bounds if isinstance(each, int)]
    return min(known) if known and overflow.startswith("reject-publish") else None


def too_full(queue: Json, ready: int) -> str:
    """Return a description of the problem if the queue is too full to move, or else "".

    A queue can hold more messages than its length limit allows, because unacknowledged messages
    don't count towards the limit. To get all of them into the target's queue, the move has to fetch
    some messages from it and requeue them afterwards. That is impossible if the queue drops
    requeued messages, so such a queue is too full as soon as it exceeds its limit. `ready` is the
    queue's number of messages, without unacknowledged ones.
    """
    if keeps_requeued(queue):
        return ""
    for bound, kind, most in (
        ("max-length", "messages", max(ready, int(queue.get("messages") or 0))),
        ("max-length-bytes", "bytes", int(queue.get("message_bytes") or 0)),
    ):
        limit = length_limit(queue, bound)
        if limit is not None and most > limit:
            return (
                f"queue {queue['name']!r} has {most:,} {kind} including those that its consumers "
                f"have, and allows {limit:,}"
            )
    return ""
