"""Sets that iterate in the order of insertion. Python's own follow addresses and hash seeds."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

T = TypeVar("T")


class OrderedSet(set[T]):
    """Stands for `set`. Members that didn't come by `add` are first, and must be sortable."""

    def __init__(self, members: Iterable[T] = ()) -> None:
        super().__init__()
        self._places: dict[T, int] = {}
        self._numbers = itertools.count()
        for member in members:
            self.add(member)

    def add(self, member: T) -> None:
        if member not in self:
            self._places[member] = next(self._numbers)
            super().add(member)

    def discard(self, member: Any) -> None:
        self._places.pop(member, None)
        super().discard(member)

    def __iter__(self) -> Iterator[T]:
        places = self._places
        return iter(sorted(super().__iter__(), key=lambda each: (places.get(each, -1), each)))


class OrderedWeakSet:
    """Stands for `weakref.WeakSet`."""

    def __init__(self) -> None:
        self._members: WeakKeyDictionary[Any, None] = WeakKeyDictionary()

    def add(self, member: object) -> None:
        self._members[member] = None

    def __iter__(self) -> Iterator[Any]:
        return iter(list(self._members))
