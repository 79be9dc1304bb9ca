"""Decides whether a value has arrived as it was sent: with the same classes and equal fields.

`==` is not enough. A class can leave fields out of it or have none, and what is annotated `Any` may
arrive as JSON has it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from datetime import datetime, timedelta
from enum import Enum
from itertools import repeat
from typing import Any, Final

from ciphermq.service.typed import records
from ciphermq.service.typed.misfits import Misfit
from ciphermq.service.typed.shapes import SCALARS, Kind, TypeShape, class_shape

_UNKNOWN: Final = TypeShape(None)
_ABSENT: Final = object()
_ZERO: Final = timedelta(0)


def difference(sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
    """How `got` differs from `sent`, if it does. The answer has nothing of their content."""
    if type(sent) in SCALARS and type(got) in SCALARS and sent == got:
        return None
    if (shape := shape.bare).kind is Kind.ANY:
        return None
    if shape.kind is Kind.UNION:
        members = [it for it in shape.members if _may_hold(it.bare, sent)] or [_UNKNOWN]
        found = [difference(sent, got, each) for each in members]
        return None if None in found else found[0]
    own = shape if shape.cls is type(sent) else class_shape(sent.__class__)
    if own.kind is Kind.RECORD and (shape.kind is Kind.RECORD or not isinstance(sent, tuple)):
        if type(got) is not type(sent) and _origin(type(got)) is not _origin(type(sent)):
            return _other_class(sent, got)
        return _of_fields(sent, got, own)
    if isinstance(sent, Mapping) and isinstance(got, Mapping):
        return _of_mappings(sent, got, shape)
    for cls in (list, tuple, deque):
        if isinstance(sent, cls) and isinstance(got, cls):
            return _of_items(sent, got, shape)
    if isinstance(sent, AbstractSet) and isinstance(got, AbstractSet) and _holds_any(shape):
        return None if len(sent) == len(got) else _changed()
    if _is_equal(sent, got):
        return None
    return _changed() if type(sent) is type(got) else _other_class(sent, got)


def _of_fields(sent: Any, got: Any, record: TypeShape) -> Misfit | None:
    extra = getattr(sent, "__pydantic_extra__", None)
    if extra and len(extra) != len(got.__pydantic_extra__ or ()):
        return _changed()
    try:
        if (get := record.scalar_fields) is not None and get(sent) == get(got):
            return None
    except AttributeError:
        pass  # a field with `init=False` may have no value
    for field, part in zip(record.fields, record.parts, strict=True):
        before, after = getattr(sent, field.name, _ABSENT), getattr(got, field.name, _ABSENT)
        if before is after or (found := difference(before, after, part)) is None:
            continue
        # A field that its class excludes is meant to stay with the sender.
        if not (record.is_pydantic_class and _is_excluded(part.metadata[-1], before)):
            return found.inside(record, field.name)
    return None


def _of_mappings(
    sent: Mapping[Any, Any], got: Mapping[Any, Any], shape: TypeShape
) -> Misfit | None:
    keys, values = shape.parts if shape.kind is Kind.MAPPING else (_UNKNOWN, _UNKNOWN)
    if sent.keys() != got.keys():
        if len(sent) != len(got):
            return _changed()
        return _first(sent, got, repeat(keys)) or _first(
            sent.values(), got.values(), repeat(values)
        )
    typed = {field.name: part for field, part in zip(shape.fields, shape.parts, strict=False)}
    return _first(sent.values(), (got[key] for key in sent), (typed.get(it, values) for it in sent))


def _of_items(sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
    if len(sent) != len(got):
        return _changed()
    if shape.kind in (Kind.TUPLE, Kind.RECORD) and len(shape.parts) == len(sent):
        return _first(sent, got, shape.parts)
    return _first(sent, got, repeat(shape.parts[0] if shape.kind is Kind.ITEMS else _UNKNOWN))


def _first(sent: Iterable[Any], got: Iterable[Any], shapes: Iterable[TypeShape]) -> Misfit | None:
    return next(filter(None, map(difference, sent, got, shapes)), None)


def _is_equal(sent: Any, got: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(got, datetime) and sent.tzinfo and got.tzinfo:
        # In the hour that a time zone repeats, `==` is false for the same instant in another zone.
        return sent.replace(tzinfo=None) - got.replace(tzinfo=None) == (
            (sent.utcoffset() or _ZERO) - (got.utcoffset() or _ZERO)
        )
    if (answer := sent == got) is True or type(sent) is not type(got):
        return answer is True
    has_equality = any("__eq__" in vars(each) for each in type(sent).__mro__[:-1])
    if not has_equality and hasattr(sent, "__dict__") and not isinstance(sent, Enum):
        return difference(vars(sent), vars(got), _UNKNOWN) is None
    # NaN is unequal to itself, and an array's `==` gives an array.
    has_no_answer = answer is not False or sent != sent
    return has_no_answer and repr(sent) == repr(got)


def _may_hold(member: TypeShape, value: object) -> bool:
    """Whether this member of a union could be the value's type."""
    if member.kind is Kind.RECORD:
        return isinstance(value, dict if records.is_typed_dict(member.cls) else member.cls)
    if member.kind in (Kind.ITEMS, Kind.TUPLE, Kind.MAPPING):
        return isinstance(value, member.cls)
    return member.kind is Kind.ANY


def _holds_any(shape: TypeShape) -> bool:
    return shape.kind is Kind.ITEMS and shape.parts[0].bare.kind is Kind.ANY


def _is_excluded(info: Any, value: object) -> bool:
    return bool(info.exclude or ((test := getattr(info, "exclude_if", None)) and test(value)))


def _origin(cls: type) -> type:
    """pydantic makes `Box[int]` a class of its own, whose values equal those of `Box`."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls


def _changed() -> Misfit:
    return Misfit("another value arrives")


def _other_class(sent: object, got: object) -> Misfit:
    return Misfit(f"{type(sent).__name__} arrives as {type(got).__name__}")
