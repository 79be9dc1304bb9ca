"""Keeps the work that an application defers until `after_commit` safe from its own clean-up.

An application leaves such work as notes in a session's `info` or attributes, and drops the notes
when a transaction is rolled back or begins. Without a service, `after_commit` has done the work of
each commit by then. In a service, `commit()` only releases a savepoint, and `after_commit` waits
for the real commit. So the notes are copied at each `commit()`. If some are gone later,
`after_commit` gets a call of its own for that commit, with the lost notes back in place.

A handler may commit thousands of times while its notes grow, and each commit copies and compares
all of them. So the usual case, in which nothing was dropped, runs no Python code for each item.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from operator import is_
from typing import Any, Final
from weakref import WeakSet

_Notes = dict[tuple[str, Any], Any]
"""Values by their place: ``("info", key)`` or ``("attribute", name)``."""

_DEPTH: Final = 4
"""The levels of nested dictionaries that are copied. A dictionary can contain itself."""

_classes_with_work: WeakSet[type] = WeakSet()
"""The session classes in which a note with work has been seen. Each `sessionmaker` has its own
class.
"""


@dataclass
class SavedCommit:
    """A session's notes as they were at one `commit()`."""

    notes: _Notes
    scope: Any
    """The session's transaction whose rollback would undo the commit, or None if none would."""
    lost: _Notes = field(default_factory=dict)
    """The parts of `notes` that were dropped before the next commit."""
    ended: list[Any] = field(default_factory=list)
    """The session's transactions whose `after_transaction_end` waits for the real commit."""


class SessionNotes:
    """The commits of one session whose `after_commit` is still to come."""

    def __init__(self, session: Any) -> None:
        self.commits: list[SavedCommit] = []
        self._session = session

    def save(self, scope: Any) -> None:
        """Copy the notes at a commit, which a rollback of the transaction `scope` would undo."""
        self.notice_losses()
        notes = {place: _copied(value) for place, value in self._present().items()}
        if any(_is_collection(value) and _has_work(value) for value in notes.values()):
            _classes_with_work.add(type(self._session))
        new = SavedCommit(notes, scope)
        # If an earlier commit has lost no notes, the new commit has all of them too, and replaces
        # it.
        while self.commits and not self.commits[-1].lost and _is_in(self.commits[-1].scope, scope):
            earlier = self.commits.pop().ended
            earlier += new.ended
            new.ended = earlier
        self.commits.append(new)

    def undo(self, transaction: Any) -> None:
        """Forget the commits inside a transaction that is rolled back."""
        while self.commits and _is_in(self.commits[-1].scope, transaction):
            self.commits.pop()

    def notice_losses(self) -> None:
        """Record which of the last commit's notes the session no longer has."""
        if not self.commits:
            return
        last, present = self.commits[-1], self._present()
        for place, saved in last.notes.items():
            if place not in last.lost and _has_work(lost := _without(saved, present.get(place))):
                last.lost[place] = lost

    def are_in_session(self) -> bool:
        """Return whether the application is known to keep its deferred work in sessions of this
        class.
        """
        return type(self._session) in _classes_with_work or bool(self.commits[-1].lost)

    def take(self) -> list[SavedCommit]:
        """Remove all commits, and return those for which `after_commit` is to be called."""
        self.notice_losses()
        commits: list[SavedCommit] = []
        for commit in self.commits:
            if commits and not commits[-1].lost:
                commit.ended[:0] = commits.pop().ended
            commits.append(commit)
        self.commits = []
        if len(commits) > 1 and not _adds_work(commits[-1], commits[-2]):
            last = commits.pop()
            commits[-1].ended += last.ended
        return commits

    @contextmanager
    def as_at(self, commit: SavedCommit) -> Iterator[None]:
        """During the block, restore a commit's lost notes to the session, and hide the notes of
        later commits.
        """
        if not commit.lost:
            yield
            return
        present = self._present()
        empty = {place: value for place, value in commit.notes.items() if not _has_work(value)}
        shown = empty | commit.lost
        places = shown.keys() | (present.keys() - commit.notes.keys())
        self._replace(places, shown)
        try:
            yield
        finally:
            self._replace(places, present)

    def _present(self) -> _Notes:
        session = self._session
        notes: _Notes = {
            ("info", key): value
            for key, value in session.info.items()
            if not str(key).startswith("ciphermq_")
        }
        for name in vars(session).keys() - _own_attributes():
            notes["attribute", name] = vars(session)[name]
        return notes

    def _replace(self, places: set[tuple[str, Any]], notes: _Notes) -> None:
        for place in places:
            kind, key = place
            holder = self._session.info if kind == "info" else vars(self._session)
            if place in notes:
                holder[key] = notes[place]
            else:
                holder.pop(key, None)


@cache
def _own_attributes() -> frozenset[str]:
    """Return the names of the attributes that belong to SQLAlchemy."""
    return frozenset(dir(import_module("sqlalchemy.orm").Session()))


def _is_in(inner: Any, outer: Any) -> bool:
    """Return whether the transaction `inner` is `outer` or nested in it. None stands for the real
    transaction.
    """
    while inner is not None and inner is not outer:
        inner = inner.parent
    return inner is outer


def _adds_work(later: SavedCommit, earlier: SavedCommit) -> bool:
    """Return whether `later` has notes that the `after_commit` call for `earlier` would not see."""
    return any(
        _has_work(value if place in earlier.lost else _without(value, earlier.notes.get(place)))
        for place, value in later.notes.items()
    )


@cache
def _flat_collections() -> tuple[type, ...]:
    identity_set = import_module("sqlalchemy.util").IdentitySet  # the class of `session.new`
    return list, tuple, set, frozenset, deque, identity_set


def _is_collection(value: object) -> bool:
    return isinstance(value, dict) or type(value) in _flat_collections()


def _is_mutable_collection(kind: type) -> bool:
    return issubclass(kind, dict) or (
        kind in _flat_collections() and kind not in (tuple, frozenset)
    )


def _has_work(value: Any, depth: int = _DEPTH) -> bool:
    """Return whether a note holds any work, unlike an empty collection, None or False."""
    if isinstance(value, dict) and depth:
        return any(not _is_collection(it) or _has_work(it, depth - 1) for it in value.values())
    if _is_collection(value):
        return len(value) > 0
    return value is not None and value is not False


def _copied(value: Any, depth: int = _DEPTH) -> Any:
    """Return a copy of a collection, which has the same items, or any other value as it is."""
    if not (depth and _is_collection(value)):
        return value
    if not isinstance(value, dict):
        return type(value)(value)
    made = copy(value)
    if any(map(_is_mutable_collection, set(map(type, value.values())))):
        for key, item in value.items():
            made[key] = _copied(item, depth - 1)
    return made


def _without(saved: Any, present: Any, depth: int = _DEPTH) -> Any:
    """Return the part of a saved note that its present value lacks."""
    if not (depth and _is_collection(saved)):
        is_text_or_number = isinstance(saved, str | int) and type(present) is type(saved)
        return None if saved is present or (is_text_or_number and saved == present) else saved
    if type(present) is not type(saved):
        return saved
    if isinstance(saved, tuple) and saved:
        # A tuple is usually one record, such as ``(row, "update")``. A part of it would be useless.
        return None if _begins_with(present, saved) else saved
    if not isinstance(saved, dict):
        return type(saved)(_items_without(saved, present))
    rest = copy(saved)
    if _begins_with(present, saved) and _begins_with(present.values(), saved.values()):
        rest.clear()
        return rest
    for key, item in saved.items():
        if key not in present:
            continue
        part = _without(item, present[key], depth - 1)
        if part is None:
            del rest[key]
        else:
            rest[key] = part
    return rest


def _begins_with(present: Any, saved: Any) -> bool:
    """Return whether the first items of `present` are the very objects in `saved`."""
    return len(saved) <= len(present) and all(map(is_, saved, present))


def _items_without(saved: Any, present: Any) -> Iterator[object]:
    if (isinstance(saved, set) and saved <= present) or _begins_with(present, saved):
        return  # the usual case: the application has only appended
    counts = Counter(map(id, present))
    for item in saved:
        counts[id(item)] -= 1
        if counts[id(item)] < 0:
            yield item
