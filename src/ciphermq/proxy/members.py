"""Changes one entry of a configuration's mapping, such as its vhosts, without copying the others.

A configuration is immutable, so each command makes a new mapping. A script may map 100,000 vhosts
one by one, and copying a dict each time would take quadratic time. So a large mapping shares a dict
with its predecessors, and holds only the recent changes itself.

msgspec can encode such a mapping only with ``enc_hook=dict``.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, ItemsView, Iterator, Mapping, ValuesView
from math import isqrt
from typing import Final

_COPIED: Final = 128
"""A mapping with fewer entries is a plain dict, which is quicker to copy than to share."""


class _Layered[Value](Mapping[str, Value]):
    """An immutable mapping: the dict `base` without the names `removed`, updated by `recent`."""

    def __init__(self, before: Mapping[str, Value], name: str, value: Value | None) -> None:
        """Copy `before`, with `name` set to `value`, or removed if that is None."""
        self.name = name
        self.before = weakref.ref(before) if isinstance(before, _Layered) else None
        """The mapping from which this one differs only in `name`, as long as that exists."""
        self._length = len(before) - (name in before) + (value is not None)
        self.base: Mapping[str, Value] = before
        self.recent: dict[str, Value] = {}
        self.removed: set[str] = set()
        if isinstance(before, _Layered):
            # Each change copies the recent changes, and merging them copies everything. The sum of
            # the two is lowest if we merge after about the square root of the length.
            if len(before.recent) + len(before.removed) > isqrt(self._length):
                self.base = before.merged()
            else:
                self.base = before.base
                self.recent = before.recent.copy()
                self.removed = before.removed.copy()
        if value is not None:
            self.recent[name] = value
        else:
            self.recent.pop(name, None)
            if name in self.base:
                self.removed.add(name)

    def merged(self) -> dict[str, Value]:
        """Return all entries in a new dict."""
        merged = dict(self.base)
        for name in self.removed:
            del merged[name]
        merged.update(self.recent)
        return merged

    def __getitem__(self, name: str) -> Value:
        is_changed = name in self.recent or name in self.removed
        return self.recent[name] if is_changed else self.base[name]

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[str]:
        yield from (name for name in self.base if name not in self.removed)
        yield from (name for name in self.recent if name in self.removed or name not in self.base)

    def items(self) -> ItemsView[str, Value]:
        return self.merged().items()

    def values(self) -> ValuesView[Value]:
        return self.merged().values()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Mapping):
            return NotImplemented
        # A mapping is usually compared with itself or with its predecessor, so try those first.
        names = [each.name for each in (self, other) if isinstance(each, _Layered)]
        if any(self.get(name) != other.get(name) for name in names):
            return False
        return self is other or self.items() == other.items()

    __hash__ = None  # type: ignore[assignment]


def replaced[Value](
    members: Mapping[str, Value], name: str, value: Value | None
) -> Mapping[str, Value]:
    """Return `members` with `name` set to `value`, or without `name` if that is None.

    An existing name keeps its position, and a new one comes last.
    """
    if members.get(name) == value:
        return members
    changed = _Layered(members, name, value)
    return changed if len(changed) >= _COPIED else dict(changed.items())


def changed_names[Value](
    before: Mapping[str, Value], after: Mapping[str, Value]
) -> Collection[str]:
    """Return the names that only one of the mappings has, or that have different values."""
    if before is after:
        return ()
    if isinstance(after, _Layered) and after.before is not None and after.before() is before:
        return (after.name,)
    return [name for name in {*before, *after} if before.get(name) != after.get(name)]
