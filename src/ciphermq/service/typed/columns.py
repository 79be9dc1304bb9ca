"""Examines a large value column by column, which is far quicker than record by record.

A column is a list of the values in one place, such as the field `price` of all of an order's lines.
Built-in functions process a column without running Python code for each value.

These functions are only shortcuts. They know the common classes, and give up on any other, and the
caller then visits each value.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache, partial
from itertools import chain, compress, islice, repeat
from operator import attrgetter, eq, is_
from typing import Any, Final

from ciphermq.service.typed import records
from ciphermq.service.typed.shapes import SCALARS, class_shape

MANY: Final = 16
"""The fewest items for which columns are quicker than a visit to each item."""

CONTAINERS: Final = frozenset({list, tuple, set, frozenset, dict})

_MOST_LEVELS: Final = 64
"""The deepest nesting that `fits` accepts in a record. The libraries that read a record have their
own limits, of which the lowest is pydantic's 200 levels.
"""

_MOST_VALUES: Final = 2_000_000
_COLUMN_COST: Final = 20
"""A value that contains itself has endless columns. So we give up after more values than a message
can hold, and count each column as this many further values.
"""


type Layout = Callable[[type], Rule | None]
"""Returns the rule for a column's values of one class, or None if the class isn't allowed there."""

type Inner = Callable[[list[Any]], Iterable[Any]]
"""Returns one of the columns directly inside a column."""


@dataclass(frozen=True, slots=True)
class Rule:
    """The conditions for a column in which all values have the same class."""

    checks: tuple[Callable[[list[Any]], bool], ...] = ()
    parts: tuple[tuple[Inner, Layout], ...] = ()
    levels: int = 0
    """How much the step to the `parts` counts towards `_MOST_LEVELS`."""


class _GiveUp(Exception):
    """The value has an uncommon class, or too many parts."""


def fits(value: object, layout: Layout) -> bool:
    """Return True if `value` and all columns inside it satisfy their rules."""
    budget = _Budget()
    waiting = [([value], layout, 0)]
    try:
        while waiting:
            column, layout, level = waiting.pop()
            classes = set(map(type, column))
            for cls in classes:
                if (rule := layout(cls)) is None:
                    return False
                if not (rule.checks or rule.parts):
                    continue
                values = _of_class(cls, column, classes)
                for check in rule.checks:
                    if not check(values):
                        return False
                if (below := level + rule.levels) > _MOST_LEVELS:
                    return False
                for inner, inner_layout in rule.parts:
                    waiting.append((budget.take(inner(values)), inner_layout, below))
    except Exception:  # noqa: BLE001 - an unset field, or a check, may raise
        return False
    return True


def is_ordinary(value: object) -> bool:
    """Return True if `value` has only common classes, none of pydantic, and no NaN or infinity."""
    return fits(value, _ordinary)


@lru_cache(maxsize=1024)
def _ordinary(cls: type) -> Rule | None:
    return None if records.is_pydantic(cls) else common_rule(cls, _ordinary)


def common_rule(cls: type, layout: Layout) -> Rule | None:
    """Return the rule that floats are finite, and that the values inside a container or a record
    fit `layout`. The keys of dicts are not examined. Return None for an uncommon class.
    """
    if cls in SCALARS:
        return Rule((are_finite,) if cls is float else ())
    if (inner := inner_columns(cls)) is None:
        return None
    return Rule(parts=tuple((each, layout) for each in inner))


def are_finite(numbers: list[float]) -> bool:
    """Return True if the numbers have a finite sum, which rules out NaN and infinity."""
    return math.isfinite(sum(numbers, 0.0))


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
    if (inner := inner_columns(cls)) is None:
        raise _GiveUp
    if cls in CONTAINERS:
        yield map(len, column)
    if cls is dict:
        yield chain.from_iterable(column)
    yield from (each(column) for each in inner)


@lru_cache(maxsize=1024)
def inner_columns(cls: Any) -> list[Inner] | None:
    """Return a function for a container's items, or one for each of a record's fields. Return None
    for an uncommon class.
    """
    if cls is dict:
        return [lambda column: chain.from_iterable(map(dict.values, column))]
    if cls in CONTAINERS:
        return [chain.from_iterable]
    names = getattr(cls, "_fields", ()) if issubclass(cls, tuple) else records.field_names(cls)
    if issubclass(cls, Enum):
        is_plain = not names and all(type(each.value) in (int, str) for each in cls)
        return [] if is_plain else None
    if not names or not records.is_record(cls):
        return None
    return [partial(map, attrgetter(name)) for name in names]


def _of_class(cls: type, column: list[Any], classes: set[type]) -> list[Any]:
    """Return the values of `column` whose class is `cls`. `classes` has all of their classes."""
    if len(classes) == 1:
        return column
    return list(compress(column, map(is_, map(type, column), repeat(cls))))


class _Budget:
    """Counts the values in the columns that one walk has made."""

    _left = _MOST_VALUES

    def take(self, values: Iterable[Any]) -> list[Any]:
        """Return the values as a column, or raise `_GiveUp` if there are too many."""
        column = list(islice(values, self._left))
        self._left -= len(column) + _COLUMN_COST
        if self._left <= 0:
            raise _GiveUp
        return column
