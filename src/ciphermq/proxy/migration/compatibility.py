"""Adapts the queues and policies of an older RabbitMQ, so that a newer one accepts them.

This module does no I/O.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from ciphermq.proxy.migration.definitions import Definitions, Json, difference

MIRRORING: Final = "ha-"
_OLD_POLICY_KEYS: Final = frozenset({"queue-mode", "queue-master-locator"})
_OLD_ARGUMENTS: Final = frozenset({"x-queue-mode", "x-queue-master-locator"})

Instead = dict[str, dict[str, Json | None]]
"""Replacement definitions, by kind and name. None means that the definition is left out."""


class Changes(msgspec.Struct, kw_only=True):
    """The definitions (queues, policies and so on) that a move has to adapt for the target.

    A newer RabbitMQ refuses some definitions of an older one. If the newer version has an
    equivalent, the move uses that. Otherwise the user may choose to leave the definition behind.
    The move's record file keeps the original definitions too, so that an undo can restore them at
    the old broker.
    """

    there: Instead = msgspec.field(default_factory=dict)
    """For each kind and name, the definition that the target gets in place of the source's."""
    here: Instead = msgspec.field(default_factory=dict)
    """For each kind and name of a changed definition, the original at the source."""

    def note(self, kind: str, old: Json, new: Json | None) -> None:
        """Record that the target gets the definition `new` instead of `old`, or neither if `new` is
        None.
        """
        name = str(old["name"])
        self.there.setdefault(kind, {})[name] = new
        self.here.setdefault(kind, {})[name] = old

    def add(self, other: Changes) -> None:
        for mine, theirs in ((self.there, other.there), (self.here, other.here)):
            for kind, things in theirs.items():
                mine.setdefault(kind, {}).update(things)

    @property
    def behind(self) -> set[str]:
        """The names of the queues that are left behind, and not created at the target."""
        return {name for name, each in self.there.get("queues", {}).items() if each is None}

    def inverted(self) -> Changes:
        """Return the changes for a move in the opposite direction."""
        return Changes(there=self.here, here=self.there)

    def again(self) -> Changes:
        """Return a copy for a new attempt at the move, with only the replaced definitions.

        An entry of None records that the user chose not to create a definition at the target. The
        copy omits such entries, because the user has to make that choice again.
        """
        found = Changes()
        for kind, things in self.there.items():
            kept: dict[str, Json | None] = {
                name: instead for name, instead in things.items() if instead is not None
            }
            found.there[kind] = kept
            found.here[kind] = {name: self.here[kind][name] for name in kept}
        return found


def fit(wanted: Definitions, changes: Changes) -> Definitions:
    """Apply `changes` to the source's definitions, and return the definitions for the target."""
    fitted = copy.copy(wanted)
    for kind in ("exchanges", "queues", "policies"):
        known = dict(getattr(wanted, kind))
        for name, instead in changes.there.get(kind, {}).items():
            former = changes.here.get(kind, {}).get(name)
            if instead is None:
                known.pop(name, None)
            elif former is None or (
                # Apply the recorded replacement only if the source still has the definition. A
                # queue may also have been redeclared with other properties since the replacement
                # was recorded, and then keeps its new definition.
                name in known and not (kind == "queues" and difference(former, known[name]))
            ):
                known[name] = instead
        setattr(fitted, kind, known)
    left = changes.there.get("parameters", {})
    fitted.parameters = {
        key: each for key, each in wanted.parameters.items() if each["name"] not in left
    }
    gone = {
        (kind[:-1], name)
        for kind in ("exchanges", "queues")
        for name, instead in changes.there.get(kind, {}).items()
        if instead is None
    }
    fitted.bindings = {
        key: each
        for key, each in wanted.bindings.items()
        if (each["destination_type"], each["destination"]) not in gone
        and ("exchange", each["source"]) not in gone
    }
    return fitted


def equal_policy(policy: Json) -> Json | None:
    """Return the policy without the keys that only older brokers support, or None if no key is
    left.
    """
    definition = {
        name: value
        for name, value in policy["definition"].items()
        if not name.startswith(MIRRORING) and name not in _OLD_POLICY_KEYS
    }
    return policy | {"definition": definition} if definition else None


def equal_queue(queue: Json) -> Json:
    """Return the queue's definition without the arguments that only older brokers support.

    These arguments don't affect the queue's messages.
    """
    arguments = queue.get("arguments") or {}
    kept = {name: value for name, value in arguments.items() if name not in _OLD_ARGUMENTS}
    return queue | {"arguments": kept}


def quorum_queue(queue: Json) -> Json:
    """Return the definition of a quorum queue that replaces this mirrored queue."""
    found = equal_queue(queue)
    arguments = found["arguments"] | {"x-queue-type": "quorum"}
    arguments.pop("x-queue-version", None)
    return found | {"arguments": arguments}


def mirrored(wanted: Definitions) -> list[str]:
    """Return the queues that are mirrored by a policy and can become quorum queues.

    This function matches the policies' patterns itself, because the management API's report of each
    queue's policy may be some seconds old.
    """
    policies = [each for each in wanted.policies.values() if each.get("apply-to") != "exchanges"]
    found = []
    for queue in wanted.queues.values():
        matching = [each for each in policies if _matches(each["pattern"], queue["name"])]
        best = max(matching, key=lambda each: int(each.get("priority") or 0), default=None)
        classic = (queue.get("arguments") or {}).get("x-queue-type", "classic") == "classic"
        lasting = queue["durable"] and not queue["auto_delete"]
        if best is not None and f"{MIRRORING}mode" in best["definition"] and classic and lasting:
            found.append(str(queue["name"]))
    return sorted(found)


def _matches(pattern: str, name: str) -> bool:
    try:
        return re.search(pattern, name) is not None
    except re.error:  # RabbitMQ's patterns are Erlang's, which have a few forms that Python lacks
        return False


def shapes(things: Iterable[Json], by: Callable[[Json], object]) -> dict[str, list[Json]]:
    """Group definitions by the result of `by`, which should ignore their names."""
    found: dict[str, list[Json]] = {}
    for each in things:
        found.setdefault(repr(by(each)), []).append(each)
    return found
