"""``[access]``: the administrators, and rules that grant actions to clients.

In a pattern, ``*`` stands for any characters, or none. A pattern that can't match anything is an
error, because a rule that never applies would look like one that does.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple, Self, get_args

from pydantic import Field, field_validator, model_validator

from ciphermq._common import limits
from ciphermq.server.settings.section import Section
from ciphermq.server.settings.values import Names

GrantedAction = Literal[
    "publish", "consume", "configure", "purge", "peek", "dead-letter", "administer"
]
"""The actions that a rule can grant."""
ObjectKind = Literal["queue", "exchange", "broker"]
"""The kinds of object that actions are granted on."""

ACTIONS: Final[tuple[GrantedAction, ...]] = get_args(GrantedAction)
APPLICABLE: Final[dict[ObjectKind, frozenset[GrantedAction]]] = {
    "queue": frozenset(ACTIONS),
    "exchange": frozenset({"publish", "consume", "configure", "administer"}),
    "broker": frozenset({"administer"}),
}
"""The actions that exist for each kind of object."""

_GROUP_MARK: Final = "@"
_EVERYTHING: Final = "*"
_CLIENT_PATTERN: Final = re.compile(rf"(?!dead\.)[A-Za-z0-9._*-]{{1,{limits.MAX_CLIENT_ID}}}")
_GROUP_NAME: Final = re.compile(rf"[A-Za-z0-9._-]{{1,{limits.MAX_CLIENT_ID}}}")


class ObjectPattern(NamedTuple):
    """The objects of one kind whose names match a pattern."""

    kind: ObjectKind
    name: str

    def __str__(self) -> str:
        return self.kind if self.kind == "broker" else f"{self.kind}:{self.name}"


def parse_object(text: str) -> ObjectPattern:
    """Parse ``queue:NAME``, ``exchange:NAME`` or ``broker``.

    Raises `ValueError`, which says what is wrong.
    """
    kind, colon, name = text.partition(":")
    if text == "broker":
        return ObjectPattern("broker", "")
    if kind not in ("queue", "exchange") or not colon:
        raise ValueError(f"{text!r} is not an object: write queue:NAME, exchange:NAME or broker")
    if not name:
        if kind == "exchange":
            raise ValueError("the default exchange is opened and closed by default_exchange")
        raise ValueError(f"{text!r} names no queue")
    if len(name.encode()) > limits.MAX_NAME or not name.isprintable():
        raise ValueError(f"{text[:80]!r} can't match: no {kind} can have such a name")
    return ObjectPattern("queue" if kind == "queue" else "exchange", name)


def parse_question(action: str, text: str) -> ObjectPattern:
    """Parse the object in a question such as "may this client do `action` on `text`?".

    Raises `ValueError` if `parse_object` refuses `text`, or if `action` doesn't apply to that kind
    of object.
    """
    wanted = parse_object(text)
    possible = [each for each in ACTIONS if each in APPLICABLE[wanted.kind]]
    if action not in possible:
        raise ValueError(
            f"{action!r} is not an action for {wanted}; possible: {', '.join(possible)}"
        )
    return wanted


def parse_objects(text: str) -> tuple[ObjectPattern, ...]:
    """Parse an object as `parse_object` does, or ``*`` for all objects."""
    if text == _EVERYTHING:
        return (
            ObjectPattern("queue", _EVERYTHING),
            ObjectPattern("exchange", _EVERYTHING),
            ObjectPattern("broker", ""),
        )
    found = parse_object(text)
    if found.name != found.name.strip():
        raise ValueError(
            f"{text!r}: there is a space around the name; where a name really has one, write *"
        )
    return (found,)


class AccessRule(Section):
    """``[[access.rules]]``: grants actions on objects to clients."""

    clients: tuple[str, ...] = Field(
        min_length=1, description='client ids, with * for any characters, or "@GROUP"'
    )
    actions: tuple[GrantedAction, ...] = Field(min_length=1, description=", ".join(ACTIONS))
    objects: tuple[str, ...] = Field(
        min_length=1,
        description='"queue:NAME" and "exchange:NAME", with * for any characters, "broker", or "*"',
    )
    keep_ownership: bool = Field(
        default=False,
        description="true or false: the rule adds to the rights that its clients have without "
        "rules, instead of replacing them",
    )

    @field_validator("clients")
    @classmethod
    def _check_clients(cls, clients: tuple[str, ...]) -> tuple[str, ...]:
        for client in clients:
            if not client.startswith(_GROUP_MARK):
                _check_client(client)
        return clients

    @model_validator(mode="after")
    def _check_objects(self) -> Self:
        granted = frozenset(self.actions)
        possible: set[GrantedAction] = set()
        for text in self.objects:
            applicable = {each for found in parse_objects(text) for each in APPLICABLE[found.kind]}
            if not granted & applicable:
                raise ValueError(
                    f"{', '.join(self.actions)}: nobody can do that with {text!r}; possible: "
                    f"{', '.join(each for each in ACTIONS if each in applicable)}"
                )
            possible |= applicable
        if left := granted - possible:
            raise ValueError(
                f"{', '.join(sorted(left))}: nobody can do that with {', '.join(self.objects)}"
            )
        return self

    @property
    def replaces_ownership(self) -> bool:
        """Whether the rule restricts its clients to what rules grant, even on their own queues."""
        return not self.keep_ownership and set(self.actions) != {"dead-letter"}

    @property
    def patterns(self) -> Iterator[ObjectPattern]:
        """The parsed patterns of the rule's objects."""
        for text in self.objects:
            yield from parse_objects(text)


class AccessSection(Section):
    """``[access]``: who may do what."""

    administrators: Names = Field(
        default=("admin",), description='a list of client ids, such as ["admin"]'
    )
    allow_all: bool = Field(
        default=False,
        description="true or false: every client may do what an administrator may, as in 1.x",
    )
    default_exchange: Literal["open", "closed"] = Field(
        default="open",
        description="open: every client may publish to every queue by its name; closed: only to "
        "its own queues, and where a rule grants publish",
    )
    foreign_dead_letters: Literal["warn", "refuse"] = Field(
        default="refuse",
        description="refuse or warn: when a client's dead letters would go into another client's "
        "queue, and no rule grants it dead-letter there",
    )
    groups: dict[str, tuple[str, ...]] = Field(
        default={},
        description='clients under one name, such as {workers = ["worker-*", "carol"]}; rules name '
        'them "@workers"',
    )
    rules: tuple[AccessRule, ...] = Field(
        default=(),
        description='what clients may do, such as [{clients = ["@workers"], actions = ["consume"], '
        'objects = ["queue:jobs"]}]',
    )

    @field_validator("groups")
    @classmethod
    def _check_groups(cls, groups: dict[str, tuple[str, ...]]) -> dict[str, tuple[str, ...]]:
        for name, members in groups.items():
            # In TOML, every key after the heading [access.groups] belongs to that table, and so
            # defines a group. A setting of [access] that is written there by mistake would silently
            # have no effect.
            if name in AccessSection.model_fields:
                raise ValueError(f"{name!r} is a key of [access]: write it above [access.groups]")
            if not _GROUP_NAME.fullmatch(name):
                raise ValueError(f"{name!r} is no name for a group: letters, digits, '.', '_', '-'")
            if not members:
                raise ValueError(f"the group {name!r} has no members")
            for member in members:
                if member.startswith(_GROUP_MARK):
                    raise ValueError(f"{name!r} has {member!r}: a group can't be in a group")
                _check_client(member)
        return groups

    @field_validator("rules", mode="before")
    @classmethod
    def _check_brackets(cls, rules: object) -> object:
        if isinstance(rules, dict):
            # Raise ValueError and not TypeError, because pydantic doesn't turn a TypeError into a
            # validation error.
            message = "rules are a list: write [[access.rules]], with two brackets"
            raise ValueError(message)  # noqa: TRY004
        return rules

    @model_validator(mode="after")
    def _check_rules(self) -> Self:
        for number, rule in enumerate(self.rules, 1):
            for client in rule.clients:
                if client.startswith(_GROUP_MARK) and client[1:] not in self.groups:
                    known = ", ".join(self.groups) or "none"
                    raise ValueError(
                        f"rule {number} is for {client!r}, and there is no such group; groups: "
                        f"{known}"
                    )
        if self.rules and self.allow_all:
            raise ValueError(
                "allow_all lets every client do everything, so the rules would mean nothing: set "
                "allow_all = false"
            )
        return self

    def clients_of(self, rule: AccessRule) -> Iterator[str]:
        """Yield the patterns of the clients that `rule` applies to, with groups expanded."""
        for client in rule.clients:
            if client.startswith(_GROUP_MARK):
                yield from self.groups[client[1:]]
            else:
                yield client


def _check_client(pattern: str) -> None:
    if not _CLIENT_PATTERN.fullmatch(pattern):
        raise ValueError(
            f"{pattern[:80]!r} can't match: a client id is 1 to {limits.MAX_CLIENT_ID} letters, "
            "digits, '.', '_' or '-', and does not begin with 'dead.'"
        )
