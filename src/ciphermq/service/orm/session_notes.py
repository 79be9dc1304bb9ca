"""Preserves the work that an application queues in a SQLAlchemy session for `after_commit`.

An application keeps such work in `session.info` or in attributes of the session. We call these
values notes. The application typically discards its notes when a transaction begins or is rolled
back. Without a service that is harmless, because `after_commit` runs during each `commit()`.

In a service, `commit()` only releases a savepoint, and `after_commit` waits for the real commit. By
then the notes may have been discarded. So we copy the notes at each `commit()`. If some of a
commit's notes are gone later, we put them back, and run `after_commit` separately for that commit.

A handler may commit thousands of times while its notes grow, and each commit copies and compares
all of them. To keep that fast, we avoid a Python loop over the items in the usual case, in which
nothing was discarded.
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
"""The values that an application has stored in a session, by where they are stored: ``("info",
key)`` or ``("attribute", name)``.
"""

_DEPTH: Final = 4
"""How many levels of nested dictionaries are copied. A limit is needed because a dictionary can
contain itself.
"""

_classes_with_work: WeakSet[type] = WeakSet()
"""The session classes for which we have seen the application queue its `after_commit` work in the
session itself, in `info` or in an attribute. Each `sessionmaker` has its own class.
"""


@dataclass
class SavedCommit:
    """A copy of what the application had stored in a session (its "notes") at one `commit()`.

    Inside a service's transaction, `session.commit()` only releases a savepoint. The copy is kept
    for the `after_commit` listeners, which run later, after the database's real commit.
    """

    notes: _Notes
    scope: Any
    """The innermost SQLAlchemy transaction around the saved `commit()` call, or None if there is
    only the service's database transaction. Rolling `scope` back would undo that call.
    """
    lost: _Notes = field(default_factory=dict)
    """The parts of `notes` that the application has since removed from the session. They are put
    back while the `after_commit` listeners run for this `commit()` call.
    """
    ended: list[Any] = field(default_factory=list)
    """The SQLAlchemy transactions whose `after_transaction_end` listeners have yet to run.

    The application's `session.commit()` has ended these transactions. But inside a service's
    transaction that call only releases a savepoint, so the listeners wait for the database's real
    commit or rollback.
    """


class SessionNotes:
    """Keeps copies of the work that an application has queued in a session for `after_commit`.

    A copy is made at each `commit()`, so that discarded work can be restored when the deferred
    `after_commit` listeners run.
    """

    def __init__(self, session: Any) -> None:
        self.commits: list[SavedCommit] = []
        self._session = session

    def save(self, scope: Any) -> None:
        """Copy the work that is queued in the session, at a `commit()`. `scope` is the session's
        transaction whose rollback would undo that commit, or None.
        """
        self.notice_losses()
        notes = {place: _copied(value) for place, value in self._present().items()}
        if any(_is_collection(value) and _has_work(value) for value in notes.values()):
            _classes_with_work.add(type(self._session))
        new = SavedCommit(notes, scope)
        # If none of an earlier commit's work has been removed from the session, the new copy
        # contains that work too. So the new copy replaces the earlier one.
        while self.commits and not self.commits[-1].lost and _is_in(self.commits[-1].scope, scope):
            earlier = self.commits.pop().ended
            earlier += new.ended
            new.ended = earlier
        self.commits.append(new)

    def undo(self, transaction: Any) -> None:
        """Drop the copies saved for `commit()` calls inside `transaction`, because that transaction
        is being rolled back.
        """
        while self.commits and _is_in(self.commits[-1].scope, transaction):
            self.commits.pop()

    def notice_losses(self) -> None:
        """Compare the session with the copy from the last commit, and record any queued work that
        has been removed since.
        """
        if not self.commits:
            return
        last, present = self.commits[-1], self._present()
        for place, saved in last.notes.items():
            if place not in last.lost and _has_work(lost := _without(saved, present.get(place))):
                last.lost[place] = lost

    def keeps_work_in_session(self) -> bool:
        """Return whether we know that the application queues its work for `after_commit` in the
        session itself. We can restore discarded work there, but not in any other place.
        """
        return type(self._session) in _classes_with_work or bool(self.commits[-1].lost)

    def take(self) -> list[SavedCommit]:
        """Return the saved commits, and forget them. Each returned commit needs its own run of the
        `after_commit` listeners.

        Consecutive commits are merged into one if a single run of the listeners would see the work
        that all of them have queued.
        """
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
    def restored_to(self, commit: SavedCommit) -> Iterator[None]:
        """During the block, make the session look as it did at `commit`, for the `after_commit`
        listeners. Put back the queued work that has been removed since, and hide the work of later
        commits.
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
        for name in vars(session).keys() - _sqlalchemy_attributes():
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
def _sqlalchemy_attributes() -> frozenset[str]:
    """Return the names of the attributes that belong to SQLAlchemy."""
    return frozenset(dir(import_module("sqlalchemy.orm").Session()))


def _is_in(inner: Any, outer: Any) -> bool:
    """Return whether the session's transaction `inner` is `outer` or nested in it. None stands for
    the database transaction around all of the session's transactions.
    """
    while inner is not None and inner is not outer:
        inner = inner.parent
    return inner is outer


def _adds_work(later: SavedCommit, earlier: SavedCommit) -> bool:
    """Return whether the commit `later` needs its own run of the `after_commit` listeners.

    It does if it has queued work that the listeners would not see when they run for `earlier`.
    """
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
    """Return whether a value that is stored in the session may be queued work. An empty collection,
    None and False are not.
    """
    if isinstance(value, dict) and depth:
        return any(not _is_collection(it) or _has_work(it, depth - 1) for it in value.values())
    if _is_collection(value):
        return len(value) > 0
    return value is not None and value is not False


def _copied(value: Any, depth: int = _DEPTH) -> Any:
    """Return a copy of a collection, or any other value unchanged. Collections inside a dictionary
    are copied too, but the items themselves are not.
    """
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
    """Return the part of the value `saved` that is missing from `present`, the value that the
    session now has in the same place.
    """
    if not (depth and _is_collection(saved)):
        is_text_or_number = isinstance(saved, str | int) and type(present) is type(saved)
        return None if saved is present or (is_text_or_number and saved == present) else saved
    if type(present) is not type(saved):
        return saved
    if isinstance(saved, tuple) and saved:
        # A tuple is usually one record, such as ``(row, "update")``, and a part of it would be
        # useless. So it counts as wholly present or wholly missing.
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
    return len(saved) <= len(present) and all(map(is_, saved, present, strict=False))


def _items_without(saved: Any, present: Any) -> Iterator[object]:
    if (isinstance(saved, set) and saved <= present) or _begins_with(present, saved):
        return  # the usual case: the application has only appended
    counts = Counter(map(id, present))
    for item in saved:
        counts[id(item)] -= 1
        if counts[id(item)] < 0:
            yield item
