"""Takes an annotation apart into a graph of `TypeShape`s, which the other modules walk."""

from __future__ import annotations

import collections
import enum
import sys
import typing
from collections import abc
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property, lru_cache
from operator import attrgetter
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Final
from uuid import UUID

import msgspec

from ciphermq.service.typed import documents, records
from ciphermq.service.typed.records import RecordField


class Kind(enum.Enum):
    """What an annotation is, and what its `TypeShape.parts` are."""

    ANY = "`Any`, `object` or a type variable; no parts"
    VALUE = "a number, a time, an enum or anything else without parts"
    WRAPPER = "`Annotated`, `NewType`, `Final` or an alias; the type inside"
    UNION = "its members"
    ITEMS = "a list, a set or a tuple of any length; the type of its items"
    TUPLE = "a tuple of a fixed length; the type of each item"
    MAPPING = "the types of its keys and of its values"
    RECORD = "a class with fields; the type of each field"


_ITEMS: Final[dict[Any, type]] = {
    **{cls: cls for cls in (list, set, frozenset, tuple, collections.deque)},
    **dict.fromkeys((abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
}
_MAPPINGS: Final[dict[Any, type]] = {
    **{cls: cls for cls in (dict, collections.OrderedDict, collections.defaultdict)},
    **dict.fromkeys((abc.Mapping, abc.MutableMapping), dict),
}
SCALARS: Final = frozenset(
    {str, int, bool, float, bytes, NoneType, Decimal, UUID, datetime, date, time, timedelta}
)
"""The common classes that contain no other values. Code that visits everything inside a value skips
instances of these classes, to keep `send` quick.
"""

BINARY: Final = (bytes, bytearray, memoryview)

_QUALIFIERS: Final = ("Final", "Required", "NotRequired", "ReadOnly")


@dataclass(eq=False, repr=False)
class TypeShape:
    """A type annotation and the types nested in it. A recursive type's shapes form a cycle."""

    annotation: Any
    kind: Kind = Kind.VALUE
    cls: Any = None
    """The class of the annotation's values, or None if there is no single class."""
    parts: list[TypeShape] = field(default_factory=list)
    fields: list[RecordField] = field(default_factory=list)
    """For a class with fields, its fields, in the same order as their types in `parts`."""
    metadata: tuple[Any, ...] = ()
    """The metadata of an `Annotated` type: all of its arguments but the first."""

    @cached_property
    def bare(self) -> TypeShape:
        """The type inside `Annotated`, `NewType`, `Final` or an alias, or else this shape."""
        return self.parts[0].bare if self.kind is Kind.WRAPPER else self

    @cached_property
    def members(self) -> list[TypeShape]:
        """A union's members, with nested unions flattened. For any other shape, just the shape
        itself.
        """
        if self.bare.kind is not Kind.UNION:
            return [self]
        return [member for part in self.bare.parts for member in part.members]

    @cached_property
    def has_record(self) -> bool:
        """Whether the shape is a class with fields, or contains one at any depth."""
        return any(each.kind is Kind.RECORD for each in self.walk())

    @cached_property
    def is_pydantic_class(self) -> bool:
        """Whether the shape is a model or a dataclass of pydantic."""
        return self.kind is Kind.RECORD and records.is_pydantic(self.cls)

    @cached_property
    def scalar_fields(self) -> Callable[[Any], object] | None:
        """A function that quickly gets the values of all fields of an instance of this class.

        It is None unless each field is a scalar, a `Literal` or an enum.
        """
        leaves = [member.bare for part in self.parts for member in part.members]
        is_flat = all(
            it.cls in SCALARS
            or isinstance(it.cls, enum.EnumType)
            or typing.get_origin(it.annotation) is typing.Literal
            for it in leaves
        )
        return attrgetter(*(it.name for it in self.fields)) if self.fields and is_flat else None

    @cached_property
    def name(self) -> str:
        """A short name for the annotation, for errors and the log."""
        if self.kind is Kind.UNION:
            return " | ".join(each.name for each in self.parts)
        if self.kind is Kind.WRAPPER and not _is_alias(self.annotation):
            return self.parts[0].name
        name = "None" if self.cls is NoneType else getattr(self.annotation, "__name__", None)
        if self.kind in (Kind.ITEMS, Kind.TUPLE, Kind.MAPPING) and typing.get_args(self.annotation):
            return f"{name}[{', '.join(each.name for each in self.parts)}]"
        return name or repr(self.annotation)

    def walk(self, *, into_pydantic: bool = True) -> Iterator[TypeShape]:
        """Yield this shape and its parts at any depth, each once."""
        seen, waiting = {self}, [self]
        while waiting:
            yield (shape := waiting.pop())
            if into_pydantic or not shape.is_pydantic_class:
                waiting += (new := [each for each in shape.parts if each not in seen])
                seen.update(new)

    def pair(self, data: bytes) -> Iterator[tuple[RecordField | None, TypeShape, bytes]]:
        """Split the JSON `data` into its fields or items, and yield (field, shape, JSON) for each.

        The field is None unless the part is a named field. A part is skipped if this shape has no
        type for it.
        """
        if self.kind is Kind.RECORD and records.is_root_model(self.cls):
            yield None, self.parts[0], data
            return
        found = documents.split(data)
        if self.kind is Kind.RECORD:
            for each, part in zip(self.fields, self.parts, strict=True):
                if (text := documents.find(found, each.paths)) is not None:
                    yield each, part, text
        elif self.kind is Kind.MAPPING and isinstance(found, dict):
            yield from ((None, self.parts[1], text) for text in found.values())
        elif self.kind in (Kind.ITEMS, Kind.TUPLE) and isinstance(found, list):
            parts = self.parts * len(found) if self.kind is Kind.ITEMS else self.parts
            yield from ((None, part, text) for part, text in zip(parts, found, strict=False))


def shape_of(annotation: Any) -> TypeShape:
    """Return the shape of an annotation.

    An annotation that can't be evaluated gets the kind `VALUE`, which has no parts. msgspec or
    pydantic then decides whether to accept the annotation.
    """
    return _shape(annotation, [])


@lru_cache(maxsize=1024)
def class_shape(cls: type) -> TypeShape:
    """Return the shape of a value's class."""
    return shape_of(cls)


def evaluate(annotation: Any, names: dict[str, Any]) -> Any:
    """Return the annotation with its strings and forward references resolved in `names`."""
    holder = SimpleNamespace(__annotations__={"it": annotation})
    return typing.get_type_hints(holder, names, include_extras=True)["it"]


def _shape(annotation: Any, named: list[TypeShape]) -> TypeShape:
    """Build the shape of an annotation.

    `named` holds the shapes of the classes and aliases seen so far. They are reused, so that a
    recursive type doesn't cause endless recursion.
    """
    annotation = NoneType if annotation is None else annotation
    origin = typing.get_origin(annotation) or annotation
    shape = TypeShape(annotation, cls=origin if isinstance(origin, type) else None)
    if records.is_record(origin) or _is_alias(origin):
        for known in named:
            if known.annotation == annotation:
                return known
        named.append(shape)
    try:
        shape.kind, inner = _take_apart(shape, origin, typing.get_args(annotation))
    except NameError, AttributeError, SyntaxError, TypeError:
        return shape
    shape.parts = [_shape(each, named) for each in inner]
    return shape


def _take_apart(
    shape: TypeShape, origin: Any, args: tuple[Any, ...]
) -> tuple[Kind, abc.Sequence[Any]]:
    if origin is Any or origin is object or isinstance(origin, typing.TypeVar):
        return Kind.ANY, ()
    if origin is typing.Annotated:
        shape.cls, shape.metadata = None, args[1:]
        return Kind.WRAPPER, args[:1]
    if origin is UnionType:
        shape.cls = None
        return Kind.UNION, [each for each in args if each is not msgspec.UnsetType]
    if records.is_record(origin):
        shape.fields = records.fields_of(shape.annotation)
        return Kind.RECORD, [each.annotation for each in shape.fields]
    if origin is tuple and args and args[-1] is not ...:
        return Kind.TUPLE, args
    if shape.cls in _ITEMS:
        shape.cls = _ITEMS[origin]
        return Kind.ITEMS, args[:1] or [Any]
    if shape.cls in _MAPPINGS:
        shape.cls = _MAPPINGS[origin]
        return Kind.MAPPING, args if len(args) == 2 else [Any, Any]
    inside = _wrapped(origin, args)
    return (Kind.VALUE, ()) if inside is None else (Kind.WRAPPER, [inside])


def _wrapped(origin: Any, args: tuple[Any, ...]) -> Any:
    if _is_alias(origin):
        names = vars(sys.modules.get(origin.__module__, typing))
        arguments = dict(zip(origin.__type_params__, args, strict=False))
        return records.substitute(evaluate(origin.__value__, names), arguments)
    if origin is typing.LiteralString:
        return str
    if getattr(origin, "_name", None) in _QUALIFIERS:
        return args[0] if args else Any
    return getattr(origin, "__supertype__", None)


def _is_alias(annotation: Any) -> bool:
    """Return whether the annotation is an alias from a `type` statement, or from its backport."""
    return type(typing.get_origin(annotation) or annotation).__name__ == "TypeAliasType"
