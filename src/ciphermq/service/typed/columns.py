"""Examines a large value column by column, which is far quicker than record by record.

A column is a list of the values in one place, such as the field `price` of all of an order's lines.
Built-in functions process a column without running Python code for each value.

These functions are only shortcuts. They know the common classes, and give up on any other, and the
caller then visits each value.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import lru_cache
from itertools import chain, compress, islice, repeat
from operator import attrgetter, eq, is_
from typing import Any, Final

from ciphermq.service.typed import records
from ciphermq.service.typed.shapes import SCALARS, class_shape

MANY: Final = 16
"""The fewest items for which columns are quicker than a visit to each item."""

_COLLECTIONS: Final = frozenset({list, tuple, set, frozenset})
_CONTAINERS: Final = _COLLECTIONS | {dict}

_MOST_VALUES: Final = 2_000_000
_COLUMN_COST: Final = 20
"""A value that contains itself has endless columns. So we give up after more values than a message
can hold, and count each column as this many further values.
"""


class _GiveUp(Exception):
    """The value has an uncommon class, or too many parts."""


def is_ordinary(value: object, *, with_records: bool = True) -> bool:
    """Return True if `value` has only common classes, none of pydantic, and no NaN or infinity.

    The keys of dicts are not examined. Without `with_records`, no class may have fields.
    """
    is_unwanted = records.is_pydantic if with_records else records.is_record
    budget = _Budget()
    waiting = [[value]]
    try:
        while waiting:
            column = waiting.pop()
            classes = set(map(type, column))
            if float in classes and not all(map(math.isfinite, _of_class(float, column, classes))):
                return False
            for cls in classes - SCALARS:
                if cls not in _CONTAINERS and is_unwanted(cls):
                    return False
                waiting += map(budget.take, _inner_columns(cls, _of_class(cls, column, classes)))
    except _GiveUp, AttributeError:  # a field with `init=False` may be unset
        return False
    return True


def are_same(sent: Iterable[Any], got: Iterable[Any]) -> bool:
    """Return True if both have equal values of the same classes, at any depth.

    False means only that the caller must compare the values one by one.
    """
    budget = _Budget()
    waiting = [(list(sent), list(got))]
    try:
        while waiting:
            ours, theirs = waiting.pop()
            order = list(map(type, ours))
            if order != list(map(type, theirs)):
                return False
            classes = set(order)
            for cls in classes:
                one, other = _of_class(cls, ours, classes), _of_class(cls, theirs, classes)
                if (are_equal := _compare_directly(cls, one, other)) is None:
                    inner = zip(_compared(cls, one), _compared(cls, other), strict=True)
                    waiting += ((budget.take(left), budget.take(right)) for left, right in inner)
                elif not are_equal:
                    return False
    except Exception:  # noqa: BLE001 - an unset field, or the `==` of any class, may raise
        return False
    return True


def _compare_directly(cls: Any, one: list[Any], other: list[Any]) -> bool | None:
    """Compare two columns of the class `cls`, or return None if they must be taken apart first."""
    if cls in SCALARS:
        return one == other
    if issubclass(cls, Enum):
        return all(map(is_, one, other, strict=False))
    shape = class_shape(cls)
    if shape.is_pydantic_class and any(
        map(getattr, chain(one, other), repeat("__pydantic_extra__"), repeat(None))
    ):
        return False
    if (get := shape.scalar_fields) is not None:
        return all(map(eq, map(get, one), map(get, other), strict=False))
    return None


def _compared(cls: type, column: list[Any]) -> Iterator[Iterable[Any]]:
    """Yield all columns inside `column`, including the containers' lengths and the dicts' keys."""
    if cls in _CONTAINERS:
        yield map(len, column)
    if cls is dict:
        yield chain.from_iterable(column)
    yield from _inner_columns(cls, column)


def _inner_columns(cls: Any, column: list[Any]) -> list[Iterable[Any]]:
    """Return the columns directly inside `column`, whose values all have the class `cls`."""
    if cls in _COLLECTIONS:
        return [chain.from_iterable(column)]
    if cls is dict:
        return [chain.from_iterable(map(dict.values, column))]
    if (getters := _field_getters(cls)) is None:
        raise _GiveUp
    return [map(get, column) for get in getters]


@lru_cache(maxsize=1024)
def _field_getters(cls: Any) -> list[attrgetter[Any]] | None:
    """Return a function for each field of the class, or None for an uncommon class."""
    names = getattr(cls, "_fields", ()) if issubclass(cls, tuple) else records.field_names(cls)
    if issubclass(cls, Enum):
        is_plain = not names and all(type(each.value) in (int, str) for each in cls)
        return [] if is_plain else None
    return [attrgetter(name) for name in names] if names and records.is_record(cls) else None


def _of_class(cls: type, column: list[Any], classes: set[type]) -> list[Any]:
    """Return the values of `column` whose class is `cls`. `classes` has all of their classes."""
    if len(classes) == 1:
        return column
    return list(compress(column, map(is_, map(type, column), repeat(cls))))


class _Budget:
    """Counts the values in the columns that one walk has made."""

    def __init__(self) -> None:
        self._left = _MOST_VALUES

    def take(self, values: Iterable[Any]) -> list[Any]:
        """Return the values as a column, or raise `_GiveUp` if there are too many."""
        column = list(islice(values, self._left))
        self._left -= len(column) + _COLUMN_COST
        if self._left <= 0:
            raise _GiveUp
        return column
