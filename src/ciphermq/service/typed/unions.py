"""Chooses which member of a union a piece of JSON is read as.

A tag is a `Literal` field, or the tag of a msgspec struct, that has a different value in each
class. If the JSON has a tag, the tag decides. Otherwise exactly one class must fit the JSON.

A class doesn't fit if it would drop fields that another class accepts. A union may also have a
member such as `dict`, which contains no class with fields. Such a member is chosen if no class can
read the JSON. If it is listed first, it is also chosen when every class would drop some fields.

If several classes fit equally well, we check for each whether the JSON has all the fields that
`send` would have written for that class. If the first class passes this check and no other does,
the first class is chosen.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import itertools
import json
import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from ciphermq.service.typed import documents, misfits, records
from ciphermq.service.typed.comparing import difference
from ciphermq.service.typed.documents import Path
from ciphermq.service.typed.misfits import Ambiguous, Misfit
from ciphermq.service.typed.shapes import Kind, TypeShape

UNION_TRIAL_FACTOR: Final = 64  # limit
"""The most bytes that a service may read while it tries the members of unions without a tag, as a
multiple of the payload's size.
"""

_LEAST_SIZE: Final = 64 * 1024
"""The smallest payload size, in bytes, that is multiplied by `UNION_TRIAL_FACTOR`. A smaller
payload counts as this size, so that it may still have deeply nested unions.
"""

UNREAD: Final = object()

TAG_REMEDY: Final = (
    "give each class the same field with another value, such as "
    '`kind: Literal["placed"] = "placed"`'
)


class Choices:
    """Caches the union members chosen so far in one payload. Without the cache, trying the members
    of nested unions would take exponential time.
    """

    __slots__ = ("_allowance", "made")

    def __init__(self, payload: bytes) -> None:
        self.made: dict[tuple[object, bytes], TypeShape | tuple[str, str]] = {}
        self._allowance = UNION_TRIAL_FACTOR * max(len(payload), _LEAST_SIZE)

    def count(self, data: bytes) -> None:
        """Count `data` as read, and raise `Ambiguous` if too much of the payload was reread.

        Nested JSON is read again for each union around it. Without a limit, a sender could make
        decoding very slow.
        """
        self._allowance -= len(data)
        if self._allowance < 0:
            raise Ambiguous("unions without a tag are nested too deeply")


class _Tag(NamedTuple):
    paths: tuple[Path, ...]
    values: list[object]


class UnionMembers:
    """The members of a union, and the field that tells its classes apart."""

    def __init__(
        self, members: list[TypeShape], *, is_read_by_pydantic: bool = False, is_field: bool = False
    ) -> None:
        """Find the tag: the field with a different constant value in each of the union's classes.

        `is_field` says that the union is the type of a class's field. In that case, `send` has
        already checked that the value arrives as the member that was sent.
        """
        self._members = members
        self._is_field = is_field
        classes = [each for each in members if each.bare.kind is Kind.RECORD]
        self._tag_name, self._tags = _common_tag(classes) if len(classes) > 1 else ("", {})
        if is_read_by_pydantic and not all(
            records.is_in_init(each.bare.cls, self._tag_name) for each in self._tags
        ):
            self._tags = {}

    def check_distinct(self) -> None:
        """Raise `TypeError` if the JSON would not show which of the union's classes was sent.

        This finds the mistake before any message arrives.
        """
        named = [it for it in self._members if it.annotation is it.cls and _needs_tag(it)]
        if len(named) > 1 and not _common_tag(named)[1]:
            raise _indistinct(named, TAG_REMEDY)
        with_classes = [each for each in self._members if each.has_record]
        for one, other in itertools.permutations(with_classes, 2):
            if not _always_fits(one, other, set()) or records.is_typed_dict(one.bare.cls or object):
                continue
            is_earlier = with_classes.index(one) < with_classes.index(other)
            if is_earlier and not _may_omit_fields(other) and not _always_fits(other, one, set()):
                continue  # `other` has more fields, which tell the two classes apart
            if one not in self._tags:
                raise _indistinct([one, other], TAG_REMEDY)
            raise _indistinct(
                [one, other],
                f"remove `init=False` from `{one.name}.{self._tag_name}`, since such a field with "
                "a default is not sent",
            )

    def choose(
        self, data: bytes, reads: Sequence[Callable[[TypeShape], Any]], choices: Choices
    ) -> tuple[TypeShape, Any]:
        """Return the union's member that this JSON is meant for, and the decoded value.

        The value is `UNREAD` if the caller must still decode it. Raises `Misfit` if no member fits,
        or if the choice is ambiguous.

        Each function in `reads` decodes the JSON as a given member. A later function is used only
        if no member fits with the previous function.
        """
        members, has_tag = self._by_tag(data)
        if len(members) == 1:
            return members[0], UNREAD
        choices.count(data)
        key, value = (self, hashlib.sha256(data).digest()), UNREAD
        # Cache only the chosen member, not the decoded value. Otherwise equal pieces of JSON would
        # share one object, which a hook such as `__post_init__` may change.
        if key not in choices.made:
            try:
                choices.made[key], value = self._by_trial(members, data, reads, has_tag)
            except Ambiguous:
                raise
            except Misfit as misfit:
                choices.made[key] = (misfit.problem, misfit.field)
        if isinstance(choice := choices.made[key], TypeShape):
            return choice, value
        raise Misfit(*choice)

    def _by_tag(self, data: bytes) -> tuple[list[TypeShape], bool]:
        """Return the members that are possible given the JSON's tag, and whether the JSON has a
        tag.
        """
        is_null = data.strip() == b"null"
        members = [it for it in self._members if (it.bare.cls is type(None)) == is_null]
        if is_null or not self._tags:
            return members or self._members, False
        parts, has_tag = documents.split(data), False
        for member, tag in self._tags.items():
            if (text := documents.find(parts, tag.paths)) is not None:
                has_tag, value = True, msgspec.json.decode(text)
                if any(_is_same_tag(value, each) for each in tag.values):
                    return [member], True
        if has_tag and not (members := [each for each in members if each not in self._tags]):
            raise self._tag_misfit(misfits.UNKNOWN_TAG)
        return members, has_tag

    def _by_trial(
        self,
        members: list[TypeShape],
        data: bytes,
        reads: Sequence[Callable[[TypeShape], Any]],
        has_tag: bool,
    ) -> tuple[TypeShape, Any]:
        for read in reads:
            values, failures = _try_each(members, read)
            if values:
                break
        if not values:
            if self._tags and isinstance(documents.split(data), dict):
                raise self._tag_misfit(misfits.UNKNOWN_TAG if has_tag else "missing tag")
            named = (each for each in failures if each.field or each.problem != misfits.WRONG_TYPE)
            raise next(named, failures[0])
        first, *others = best = _best(values, data, self._is_field)
        if others and not _lacks_field(first, data):
            others = [each for each in others if not _lacks_field(each, data)]
        # It does no harm that several members fit if all of them give the same value. For example,
        # `[]` is the same value as a `list[A]` and as a `list[B]`.
        if any(difference(values[first], values[each], first) is not None for each in others):
            problem = f"fits {' and '.join(each.name for each in best)}"
            raise Ambiguous(f"{problem}, and has no `{self._tag_name}`" if self._tags else problem)
        return first, values[first]

    def _tag_misfit(self, problem: str) -> Misfit:
        return Misfit(problem, f"{'|'.join(each.name for each in self._tags)}.{self._tag_name}")


def _try_each(
    members: list[TypeShape], read: Callable[[TypeShape], Any]
) -> tuple[dict[TypeShape, Any], list[Misfit]]:
    values, failures = {}, []
    for member in members:
        try:
            values[member] = read(member)
        except Ambiguous:
            raise
        except Misfit as misfit:
            failures.append(misfit)
    return values, failures


def _best(values: dict[TypeShape, Any], data: bytes, is_field: bool) -> list[TypeShape]:
    """Return the union members that fit the JSON best. Several may fit equally well.

    `values` has the decoded value for each member that could read the JSON.
    """
    if len(values) == 1:
        return list(values)
    if dropped := {each: set(_dropped(each, data)) for each in values if each.has_record}:
        # The first member that fits may be a type such as `dict`, which contains no class with
        # fields. It wins over the classes in two cases: if every class would drop some of the
        # JSON's fields, or if the union is the type of a field (`is_field`), where pydantic chooses
        # that way too.
        if (first := next(iter(values))) not in dropped and (is_field or all(dropped.values())):
            return [first]
        return [it for it in dropped if not any(other < dropped[it] for other in dropped.values())]
    if documents.split(data) is not None:
        return list(values)
    # The JSON is a scalar, so choose as pydantic does. Text goes to the first member that can read
    # it. Any other scalar prefers a member of its exact type: 1 is read as `int` rather than
    # `float`.
    exact = [each for each in values if type(values[each]) is type(json.loads(data)) is not str]
    return (exact or list(values))[:1]


def _dropped(shape: TypeShape, data: bytes, place: Path = ()) -> Iterator[Path]:
    """Yield the path of each field in this JSON that would be dropped by reading it as `shape`."""
    members = [each.bare for each in shape.members if each.has_record]
    if len(members) != 1:
        return
    if (shape := members[0]).kind is Kind.RECORD and not records.is_root_model(shape.cls):
        known = {path[0] for field in shape.fields for path in field.paths}
        known |= records.written_keys(shape.cls)
        if isinstance(parts := documents.split(data), dict):
            yield from ((*place, key) for key in parts if key not in known)
    for index, (field, part, text) in enumerate(shape.pair(data)):
        yield from _dropped(part, text, (*place, index if field is None else field.name))


def _lacks_field(shape: TypeShape, data: bytes) -> bool:
    """Return whether this JSON lacks a field that `send` writes for every value of the shape."""
    members = [each.bare for each in shape.members if each.has_record]
    if len(members) != 1:
        return False
    shape = members[0]
    parts = documents.split(data)
    if isinstance(parts, dict) and not records.is_root_model(shape.cls):
        absent = (each for each in shape.fields if documents.find(parts, each.paths) is None)
        if any(records.is_always_written(shape.cls, each.name) for each in absent):
            return True
    return any(_lacks_field(part, text) for _, part, text in shape.pair(data))


def _may_omit_fields(shape: TypeShape) -> bool:
    return any(
        records.is_written(each.cls, field.name) != records.is_always_written(each.cls, field.name)
        for each in shape.walk()
        for field in each.fields
    )


def _needs_tag(shape: TypeShape) -> bool:
    return shape.kind is Kind.RECORD and (
        shape.is_pydantic_class
        or dataclasses.is_dataclass(shape.cls)
        or (issubclass(shape.cls, msgspec.Struct) and not records.is_array(shape.cls))
    )


def _indistinct(members: list[TypeShape], remedy: str) -> TypeError:
    return TypeError(
        f"a handler can't tell {' from '.join(it.name for it in members)} in JSON: {remedy}"
    )


def _always_fits(
    sent: TypeShape, other: TypeShape, assumed: set[tuple[TypeShape, TypeShape]]
) -> bool:
    """Return whether the JSON of every value of the type `sent` would also fit the type `other`.

    That is so if `other` has a matching type for each field that is sent, and requires no further
    field.
    """
    sent, other = sent.bare, other.bare
    if sent.annotation == other.annotation or (sent, other) in assumed:
        return True
    assumed.add((sent, other))
    if sent.kind is not other.kind or sent.kind is Kind.VALUE:
        return False
    if sent.kind is not Kind.RECORD:
        pairs = list(zip(sent.parts, other.parts, strict=False))
        return len(sent.parts) == len(other.parts) and all(
            _always_fits(*it, assumed) for it in pairs
        )
    written = {
        field.paths[0]: part
        for field, part in zip(sent.fields, sent.parts, strict=True)
        if records.is_written(sent.cls, field.name)
    }
    known = {
        at: part for it, part in zip(other.fields, other.parts, strict=True) for at in it.paths
    }
    return (
        records.struct_tag(sent.cls) == records.struct_tag(other.cls)
        and all(written.keys() & it.paths for it in other.fields if it.is_required)
        and all(at in known and _always_fits(it, known[at], assumed) for at, it in written.items())
    )


def _common_tag(classes: list[TypeShape]) -> tuple[str, dict[TypeShape, _Tag]]:
    """Find the first `Literal` field that all these classes have, with different values in each.

    Return the field's name, and each class's values and JSON paths for that field. The name and the
    dict are empty if there is no such field.
    """
    literals = {each: dict(_literal_fields(each.bare)) for each in classes}
    for name in literals[classes[0]]:
        tags = {each: found[name] for each, found in literals.items() if name in found}
        values = [(type(value), value) for tag in tags.values() for value in tag.values]
        if len(tags) == len(classes) and len(values) == len(set(values)):
            return name, tags
    return "", {}


def _literal_fields(record: TypeShape) -> Iterator[tuple[str, _Tag]]:
    if (tag := records.struct_tag(record.cls)) is not None:
        yield tag.name, _Tag(tag.paths, list(typing.get_args(tag.annotation)))
    for field, part in zip(record.fields, record.parts, strict=True):
        if typing.get_origin(literal := part.bare.annotation) is typing.Literal:
            values = typing.get_args(literal)
            plain = [each.value if isinstance(each, enum.Enum) else each for each in values]
            yield field.name, _Tag(field.paths, plain)


def _is_same_tag(found: object, tag: object) -> bool:
    return found == tag and isinstance(found, bool) == isinstance(tag, bool)
