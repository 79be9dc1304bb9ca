"""Decides whether a value that was read back from JSON is the same as the value that was sent.

`==` is too weak for this, because a class can leave fields out of `==`, or not define it. `==` is
also too strict, because we allow conversions that leave the JSON the same. A value may be converted
to its field's annotated type, or to a plain JSON type if the annotation is `Any`.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import repeat
from types import NoneType
from typing import Any, Final

from ciphermq.service.typed import columns, records
from ciphermq.service.typed.misfits import Misfit
from ciphermq.service.typed.shapes import BINARY, SCALARS, Kind, TypeShape, class_shape

_UNKNOWN: Final = TypeShape(None)
ABSENT: Final = object()
_ZERO: Final = timedelta(0)
_COLLECTIONS: Final = (list, tuple, deque, AbstractSet)


def difference(
    sent: Any, got: Any, shape: TypeShape, write: Callable[[Any], bytes] | None = None
) -> Misfit | None:
    """Return how `got` differs from `sent`, or None if it doesn't. The result quotes neither value.

    `write` is the function that encodes a value as JSON. With `write`, a nested value may change
    its class as long as its JSON stays the same. Without `write`, no such conversion is allowed,
    and nested values of type `Any` are not compared.
    """
    return Comparison(write).of(sent, got, shape)


class Comparison:
    """Compares a sent value with the value that was read back, visiting each part once."""

    __slots__ = ("_doubt", "_has_set", "_in_pydantic", "_tries_columns", "_write")

    def __init__(self, write: Callable[[Any], bytes] | None) -> None:
        self._write = write
        self._in_pydantic = self._has_set = False
        self._tries_columns = True
        self._doubt: Misfit | None = None
        """A difference that was found inside a pydantic object, but may be harmless.

        The class's own serialisers or settings may have caused it. So it is reported only if
        pydantic also writes different JSON for the sent and the received object.
        """

    def of(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        """Return the first difference between `sent` and `got`, or None if there is none."""
        if type(sent) in SCALARS and type(got) in SCALARS and sent == got:
            return None
        if (shape := shape.bare).kind is Kind.UNION:
            if (member := _member(shape, sent, got)) is None:
                return _other_class(sent, got)
            shape = member
        if shape.kind is Kind.ANY and (self._write is None or _is_same_plain(sent, got)):
            return None
        own = shape if shape.cls is type(sent) else class_shape(sent.__class__)
        if own.kind is Kind.RECORD:
            if type(got) is type(sent) or _origin(type(got)) is _origin(type(sent)):
                return self._of_record(sent, got, own)
            if records.is_record(type(got)):
                return self._of_other_record(sent, got, shape)
        if isinstance(sent, Mapping) and isinstance(got, Mapping):
            return self._of_mappings(sent, got, shape)
        if isinstance(sent, _COLLECTIONS) and isinstance(got, _COLLECTIONS):
            return self._of_items(sent, got, shape)
        if _is_equal(sent, got):
            return None
        return _changed() if type(sent) is type(got) else self._of_converted(sent, got, shape)

    def _of_record(self, sent: Any, got: Any, record: TypeShape) -> Misfit | None:
        if self._in_pydantic or not record.is_pydantic_class:
            return self._of_fields(sent, got, record)
        self._in_pydantic = True
        found = self._of_fields(sent, got, record)
        doubt, self._doubt, self._in_pydantic = self._doubt, None, False
        if found is not None or doubt is None:
            return found
        to_json = got.__pydantic_serializer__.to_json
        with suppress(ValueError):
            one, other = (
                json.loads(to_json(it, round_trip=True, warnings=False)) for it in (sent, got)
            )
            if one == other or (self._has_set and _unordered(one) == _unordered(other)):
                return None
        return doubt

    def _of_other_record(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        return _other_class(sent, got)

    def _of_field(
        self, sent: Any, got: Any, shape: TypeShape, record: TypeShape, name: str
    ) -> Misfit | None:
        return self.of(sent, got, shape)

    def _of_fields(self, sent: Any, got: Any, record: TypeShape) -> Misfit | None:
        if extra := getattr(sent, "__pydantic_extra__", None):
            arrived = getattr(got, "__pydantic_extra__", None) or {}
            if found := self.of(extra, arrived, class_shape(dict)):
                return found
        try:
            if (get := record.scalar_fields) is not None and get(sent) == get(got):
                return None
        except AttributeError:
            pass  # a field with `init=False` may be unset, so compare field by field
        for field, part in zip(record.fields, record.parts, strict=True):
            before, after = getattr(sent, field.name, ABSENT), getattr(got, field.name, ABSENT)
            if before is after:
                continue
            earlier = self._doubt
            found = self._of_field(before, after, part, record, field.name)
            if found is None and self._doubt is earlier:
                continue
            # Ignore a difference in a field that is not meant to be sent: one that is left out of
            # both `__init__` and `==`, or one that pydantic excludes from the JSON.
            if records.is_incidental(record.cls, field.name) or (
                record.is_pydantic_class and _is_excluded(part.metadata[-1], before)
            ):
                self._doubt = earlier
            elif found is not None:
                return found.inside(record, field.name)
            elif self._doubt is not None:
                self._doubt.inside(record, field.name)
        return None

    def _of_mappings(
        self, sent: Mapping[Any, Any], got: Mapping[Any, Any], shape: TypeShape
    ) -> Misfit | None:
        rest = shape if shape.kind is Kind.ANY else _UNKNOWN
        keys, values = shape.parts if shape.kind is Kind.MAPPING else (rest, rest)
        if self._are_same_by_columns([sent], [got], len(sent)):
            return None
        if sent.keys() == got.keys():
            typed = {it.name: part for it, part in zip(shape.fields, shape.parts, strict=False)}
            parts = (typed.get(key, values) for key in sent)
            return self._first(sent.values(), (got[key] for key in sent), parts)
        if len(sent) != len(got):
            return _changed()
        # The keys differ in Python, but may be the same in JSON, where keys are always text: both 1
        # and "1" are written as "1". To compare only the keys, replace each dict's values with
        # their positions, and compare the JSON of the results.
        is_same = keys.bare.kind is not Kind.UNION and self._has_same_json(
            *(dict(zip(each, range(len(each)), strict=True)) for each in (sent, got))
        )
        found = None if is_same else self._first(sent, got, repeat(keys))
        return found or self._first(sent.values(), got.values(), repeat(values))

    def _of_items(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        if len(sent) != len(got):
            return _changed()
        if self._write is None and type(sent) is not type(got):
            return None if _is_equal(sent, got) else _other_class(sent, got)
        if isinstance(sent, AbstractSet) or isinstance(got, AbstractSet):
            self._has_set = True
            if sent == got:
                return None
            sent, got = sorted(sent, key=self._sort_key), sorted(got, key=self._sort_key)
        if self._are_same_by_columns(sent, got, len(sent)):
            return None
        if shape.kind in (Kind.TUPLE, Kind.RECORD) and len(shape.parts) == len(sent):
            return self._first(sent, got, shape.parts)
        rest = shape if shape.kind is Kind.ANY else _UNKNOWN
        return self._first(sent, got, repeat(shape.parts[0] if shape.kind is Kind.ITEMS else rest))

    def _are_same_by_columns(self, sent: Iterable[Any], got: Iterable[Any], count: int) -> bool:
        if count < columns.MANY or not self._tries_columns:
            return False
        # One failure ends these attempts, or each level of a deep value would repeat the work.
        self._tries_columns = columns.are_same(sent, got)
        return self._tries_columns

    def _first(
        self, sent: Iterable[Any], got: Iterable[Any], shapes: Iterable[TypeShape]
    ) -> Misfit | None:
        return next(filter(None, map(self.of, sent, got, shapes, strict=False)), None)

    def _of_converted(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        found = _other_class(sent, got)
        if self._write is None or got is None or hasattr(got, "get_secret_value"):
            return found
        if isinstance(sent, Enum) and isinstance(got, Enum) and sent.name != got.name:
            # Enum members with different names mean different things, even if their values match.
            return found
        if shape.kind is not Kind.ANY and (isinstance(sent, BINARY) or isinstance(got, BINARY)):
            # Bytes are written as base64 text, so they have the same JSON as that text. But the
            # text is a different value, so compare the values and not their JSON.
            texts = [each.encode() if isinstance(each, str) else each for each in (sent, got)]
            return None if texts[0] == texts[1] else found
        if {type(sent), type(got)} == {float, Decimal} and Decimal(str(sent)) == Decimal(str(got)):
            return None
        if self._has_same_json(sent, got):
            return None
        if not self._in_pydantic:
            return found
        self._doubt = self._doubt or found
        return None

    def _has_same_json(self, sent: Any, got: Any) -> bool:
        one, other = self._json(sent), self._json(got)
        if one is None or other is None:
            return False
        return one == other or bool(json.loads(one) == json.loads(other))

    def _json(self, value: Any) -> bytes | None:
        with suppress(TypeError, ValueError):
            if self._in_pydantic:
                from pydantic_core import to_json

                return to_json(value, by_alias=True, round_trip=True)
            if self._write is not None:
                return self._write(value)
        return None

    def _sort_key(self, value: Any) -> bytes:
        """Return a key for sorting the items of two sets, so that they can be compared in pairs.

        An item may itself contain sets, so the key ignores the order of everything inside the item.
        """
        return _unordered(json.loads(self._json(value) or b"null")).encode()


def _member(union: TypeShape, sent: Any, got: Any) -> TypeShape | None:
    """Return the member of `union` that should guide the comparison of `sent` and `got`.

    Return None if the value was sent as one member of the union and has arrived as another.
    """
    members = [it.bare for it in union.members if it.bare.cls is not NoneType]
    if anything := [each for each in members if each.kind is Kind.ANY]:
        return anything[0]
    if len(members) == 1:
        return members[0]
    own = [each for each in members if may_hold(each, sent)]
    if not (both := [each for each in own or members if may_hold(each, got)]):
        return None if own and not _is_equal(sent, got) else _UNKNOWN
    if len(both) == 1 or not isinstance(got, (Mapping, *_COLLECTIONS)):
        return both[0]
    # The values fit several of the union's container types. Trying each in turn would take
    # exponential time in a recursive type. So merge the containers: `list[A] | list[B]` becomes
    # `list[A | B]`.
    is_mapping = isinstance(got, Mapping)
    keys = [each.parts[0] for each in both if each.kind is Kind.MAPPING]
    values = [it for each in both for it in each.parts[each.kind is Kind.MAPPING :]]
    parts = [_union_of(keys), _union_of(values)] if is_mapping else [_union_of(values)]
    return TypeShape(None, Kind.MAPPING if is_mapping else Kind.ITEMS, parts=parts)


def _union_of(shapes: list[TypeShape]) -> TypeShape:
    members = dict.fromkeys(member for each in shapes for member in each.members)
    return TypeShape(None, Kind.UNION, parts=list(members))


def _is_same_plain(sent: Any, got: Any) -> bool:
    """Return whether `got` is a plain dict or list that equals `sent`.

    This is a fast path, because a field of type `Any` usually holds such a value.
    """
    try:
        return type(got) in (dict, list) and (sent == got) is True
    except ValueError:  # `==` on a NumPy array gives an array, which has no truth value
        return False


def _unordered(value: object) -> str:
    """Return a canonical text for decoded JSON, which ignores the order of arrays and objects."""
    if isinstance(value, dict):
        return "{" + ",".join(sorted(f"{key!r}:{_unordered(value[key])}" for key in value)) + "}"
    if isinstance(value, list):
        return "[" + ",".join(sorted(map(_unordered, value))) + "]"
    return ascii(value)


def _is_equal(sent: Any, got: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(got, datetime) and sent.tzinfo and got.tzinfo:
        # Compare the instants by hand. In the hour that repeats when clocks go back, `==` is false
        # for the same instant in another time zone.
        return sent.replace(tzinfo=None) - got.replace(tzinfo=None) == (
            (sent.utcoffset() or _ZERO) - (got.utcoffset() or _ZERO)
        )
    if (answer := sent == got) is True or type(sent) is not type(got):
        return answer is True
    has_equality = any("__eq__" in vars(each) for each in type(sent).__mro__[:-1])
    if not has_equality and hasattr(sent, "__dict__") and not isinstance(sent, Enum):
        return difference(vars(sent), vars(got), _UNKNOWN) is None
    # `==` gives no useful answer for NaN, which is unequal to itself, or for an array, where it
    # returns an array. Compare such values by their `repr`.
    has_no_answer = answer is not False or sent != sent
    return has_no_answer and repr(sent) == repr(got)


def may_hold(member: TypeShape, value: object) -> bool:
    """Return whether `value` could be an instance of `member`, which is one type of a union."""
    if member.kind is Kind.ANY:
        return True
    if member.cls is None:
        return False
    if member.kind is Kind.VALUE:
        return type(value) is member.cls
    return isinstance(value, dict if records.is_typed_dict(member.cls) else _origin(member.cls))


def _is_excluded(info: Any, value: object) -> bool:
    return bool(info.exclude or (info.exclude_if and info.exclude_if(value)))


def _origin(cls: type) -> type:
    """Return `Box` for a generic pydantic class such as `Box[int]`, or else `cls` itself.

    pydantic makes `Box[int]` a separate class, but its instances can equal instances of `Box`.
    """
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls


def _changed() -> Misfit:
    return Misfit("another value arrives")


def _other_class(sent: object, got: object) -> Misfit:
    return Misfit(f"{type(sent).__name__} arrives as {type(got).__name__}")
