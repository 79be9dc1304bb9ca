"""A session's commit listeners, while the session's commits are only savepoints.

`after_commit` waits for the real commit. A common pair of listeners notes the changed objects in
`before_commit`, and acts on that note in `after_commit`. A further `before_commit` would replace
the note. So without further changes, a commit of ours calls no listener, and the application's
own leaves out those that keep such a note in the session. Others may have work that we can't see.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import Any, Final

from ciphermq._common.telemetry import get_logger
from ciphermq.service.orm.uncommitted_sends import note_decision

_SELECT: Final = re.compile(r"\s*select\b", re.IGNORECASE)

_log = get_logger("client")


class CommitListeners:
    """Decides when one session's listeners are called, until `restore`."""

    def __init__(self, session: Any) -> None:
        self.is_over = False
        """Whether the real commit has come."""
        self._session = session
        self._before = _StandIn(self, session, "before_commit", self._before_commit)
        self._after = _StandIn(self, session, "after_commit", lambda: note_decision(session))
        self._watchers: dict[str, Callable[..., None]] = {}
        self._noted_info: object = None
        """The session's `info` after the last `before_commit`; None: there was none."""
        self._noted_new: list[object] = []
        self._noted_deleted: list[object] = []
        self._note_takers: list[object] = []
        self._is_own_commit = False
        self._has_noted_objects = False
        self._is_flush_noted = False
        self._has_written = False

    def has_after_commit(self) -> bool:
        """Whether `after_commit` would run code of the application's."""
        return any(each is not note_decision for each in self._after.listeners)

    def after_commit(self) -> None:
        """The real commit has happened."""
        self.is_over = True
        self._after.listeners(self._session)

    @contextmanager
    def own_commit(self) -> Iterator[None]:
        """A block whose commits the application has not asked for."""
        former = self._is_own_commit
        self._is_own_commit = True
        try:
            yield
        finally:
            self._is_own_commit = former

    def before_savepoint(self) -> None:
        """Show the listeners the pending objects, which a savepoint of ours is about to flush."""
        if self._are_paired() and self._has_pending():
            self._before_commit()

    def restore(self) -> None:
        """Leave the session as it was."""
        self._session.dispatch.after_commit = self._after.listeners
        self._session.dispatch.before_commit = self._before.listeners
        for name, watcher in self._watchers.items():
            import_module("sqlalchemy.event").remove(self._session, name, watcher)

    def _are_paired(self) -> bool:
        return bool(self._before.listeners) and self.has_after_commit()

    def _has_pending(self) -> bool:
        session = self._session
        return bool(session.new or session.dirty or session.deleted)

    def _is_note_stale(self) -> bool:
        session = self._session
        is_undone = any(each not in session for each in self._noted_new) or any(
            each in session for each in self._noted_deleted
        )
        return is_undone or self._has_written or self._noted_info != _outline(session.info)

    def _before_commit(self) -> None:
        session = self._session
        if not self._are_paired():
            self._before.listeners(session)
            return
        has_pending = self._has_pending()
        if not (has_pending or self._is_note_stale()):
            if not self._is_own_commit:
                self._call([it for it in self._before.listeners if it not in self._note_takers])
                self._noted_info = _outline(session.info)
            return
        self._call(list(self._before.listeners))
        self._noted_new = list(session.new)
        self._noted_deleted = list(session.deleted)
        self._has_noted_objects |= has_pending
        self._is_flush_noted = self._has_pending()
        self._has_written = False
        self._noted_info = _outline(session.info)
        self._watch()

    def _call(self, listeners: list[Callable[[Any], object]]) -> None:
        session = self._session
        if listeners and self._has_noted_objects:
            _warn_once(session.__class__)
        pending = {id(each) for each in (*session.new, *session.dirty, *session.deleted)}
        for listener in listeners:
            former = _values_in(session)
            listener(session)
            stored = [value for key, value in _values_in(session).items() if key not in former]
            if listener not in self._note_takers and _holds(stored, pending):
                self._note_takers.append(listener)

    def _watch(self) -> None:
        if not self._watchers:
            self._watchers = {
                "after_flush_postexec": self._flushed,
                "do_orm_execute": self._executes,
                "after_rollback": self._rolled_back,
            }
            for name, watcher in self._watchers.items():
                import_module("sqlalchemy.event").listen(self._session, name, watcher)

    def _flushed(self, session: Any, _context: object) -> None:
        if self._is_flush_noted:  # the commit's own flush, whose listeners may keep notes too
            self._noted_info = _outline(session.info)
        else:
            self._has_written = True
        self._is_flush_noted = False

    def _executes(self, state: Any) -> None:
        if not (state.is_select or _SELECT.match(getattr(state.statement, "text", ""))):
            self._has_written = True

    def _rolled_back(self, session: Any) -> None:
        if self._is_flush_noted:  # the commit has failed, so its note must be replaced
            self._is_flush_noted = False
            self._has_written = True
        ours = note_decision, self._rolled_back
        others = (*session.dispatch.after_rollback, *session.dispatch.after_soft_rollback)
        if self._has_noted_objects and any(each not in ours for each in others):
            _warn_once(session.__class__)  # such a listener drops the note of an earlier commit too


class _StandIn:
    """Takes the place of one event's listeners in a session."""

    def __init__(
        self, owner: CommitListeners, session: Any, name: str, instead: Callable[[], None]
    ) -> None:
        self.owner = owner
        self.listeners = getattr(session.dispatch, name).for_modify(session.dispatch)
        self._instead = instead
        setattr(session.dispatch, name, self)

    def __call__(self, _session: object) -> None:
        self._instead()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.listeners, name)  # for `event.listen` on this session


def listeners_of(session: Any) -> CommitListeners | None:
    """None unless the session is in a block of a service's."""
    found = session.dispatch.before_commit
    return found.owner if isinstance(found, _StandIn) else None


def _values_in(session: Any) -> dict[int, object]:
    """The values of its `info` and of its attributes, by their ids."""
    return {id(each): each for each in (*session.info.values(), *vars(session).values())}


def _holds(value: Any, ids: set[int], depth: int = 4) -> bool:
    """Whether one of these objects is in nested collections."""
    identity_set = import_module("sqlalchemy.util").IdentitySet  # the class of `session.new`
    if depth and isinstance(value, dict | list | set | tuple | identity_set):
        items = (*value, *value.values()) if isinstance(value, dict) else value
        return any(_holds(each, ids, depth - 1) for each in items)
    return id(value) in ids


def _outline(info: dict[object, Any]) -> object:
    """Changes when the application leaves work for its listeners in a session's `info`."""
    return {
        key: (id(value), len(value) if isinstance(value, list | set | dict) else 0)
        for key, value in info.items()
        if not str(key).startswith("ciphermq_")
    }


@cache
def _warn_once(_sessions: object) -> None:
    """Each `sessionmaker` has a class of its own."""
    _log.warning(
        "a session commits or rolls back several times in one transaction of the service, and "
        "`after_commit` is called only once, so it may miss what `before_commit` has noted earlier",
        remedy="commit once, or make the `before_commit` listener add to its earlier notes",
    )
