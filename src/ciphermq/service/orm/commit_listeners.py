"""Decides when a SQLAlchemy session's commit listeners run inside a service's transaction.

In such a transaction, `session.commit()` only releases a savepoint, and the service makes the real
commit later. So the `after_commit` listeners are deferred until the real commit. The
`after_transaction_end` listeners of a commit are deferred too, because an application may use them
to discard the work that it has queued for `after_commit`. Other listeners may discard that work
too, so the module `session_notes` keeps a copy of it.

Applications often pair two listeners: `before_commit` stores a list of the changed objects (a
"note") in the session, and `after_commit` acts on that list. If the session commits again without
new changes, `before_commit` would replace the list with an empty one before the deferred
`after_commit` has seen it. So when the application makes such a commit, we skip the `before_commit`
listeners that store a list. The other `before_commit` listeners still run, because they may have
work to do that we can't see. When CipherMQ itself makes such a commit, we skip all `before_commit`
listeners.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import import_module
from typing import Any, Final
from weakref import WeakSet

from ciphermq._common.telemetry import get_logger
from ciphermq.service.orm.session_notes import SavedCommit, SessionNotes
from ciphermq.service.orm.uncommitted_sends import note_decision

_SELECT: Final = re.compile(r"\s*select\b", re.IGNORECASE)

_log = get_logger("client")


class CommitListeners:
    """Takes over a SQLAlchemy session's commit listeners, so that `after_commit` runs only after
    the real commit. `restore` gives the listeners back.
    """

    def __init__(self, session: Any) -> None:
        self.is_over = False
        """Whether the real transaction has been committed or rolled back."""
        self._session = session
        self._before = _StandIn(self, session, "before_commit", lambda _: self._before_commit())
        self._after = _StandIn(self, session, "after_commit", self._savepoint_released)
        self._end: _StandIn | None = None
        self._notes = SessionNotes(session)
        self._own_savepoints: WeakSet[Any] = WeakSet()
        self._committing: object = None
        """The top-level SQLAlchemy transaction that the session is committing, or has committed
        last. When this transaction ends, its `after_transaction_end` listeners are deferred until
        the real commit.
        """
        self._watchers: dict[str, Callable[..., None]] = {}
        self._noted_info: object = None
        """A summary of `session.info` from just after the `before_commit` listeners last ran, or
        None if they have not run. Comparing with it shows whether the application has queued more
        work since.
        """
        self._noted_new: list[object] = []
        self._noted_deleted: list[object] = []
        self._note_takers: list[object] = []
        self._is_own_commit = False
        self._has_noted_objects = False
        self._is_flush_noted = False
        self._has_written = False

    def has_after_commit(self) -> bool:
        """Return whether the application has an `after_commit` listener on this session."""
        return _has_app_listener(self._after.listeners)

    def after_commit(self) -> None:
        """Call the `after_commit` listeners, now that the real transaction has committed.

        If the application has called `commit()` several times, the listeners may run in several
        rounds, up to one for each of those calls. An error in one round doesn't stop the next.
        """
        self.is_over = True
        if not (commits := self._notes.take()):
            self._after.listeners(self._session)
        with ExitStack() as calls:
            for commit in reversed(commits):
                calls.callback(self._call_after_commit, commit)

    def after_rollback(self) -> None:
        """Call the session's rollback listeners, because the real transaction was rolled back after
        the application had called `commit()`.

        The application may keep its work for `after_commit` outside the session, and discard it in
        those listeners. Without this call, a later session's commit could carry that work out.
        """
        self.is_over = True
        session = self._session
        ended = [each for commit in self._notes.take() for each in commit.ended]
        if ended:
            session.dispatch.after_rollback(session)
            self._call_after_end(ended)
            session.dispatch.after_soft_rollback(session, ended[-1])

    def begin_savepoint(self) -> Any:
        """Begin and return a savepoint that the application will treat as a transaction.

        Releasing the savepoint counts as a `commit()`, so at that point we copy the work that is
        queued for `after_commit`.
        """
        self._notes.notice_losses()
        savepoint = self._session.begin_nested()
        self._own_savepoints.add(savepoint)
        return savepoint

    def save_notes(self, scope: Any) -> None:
        """Copy the work that the application has queued in the session for `after_commit`, so that
        other listeners can't discard it. The copy is dropped if the session's transaction `scope`
        is rolled back.
        """
        if not self.is_over and self.has_after_commit():
            self._notes.save(scope)
            self._watch()

    def hand_over(self) -> None:
        """Stop deferring the `after_commit` listeners, because the application will commit this
        session itself, and SQLAlchemy will call them then.

        Another listener may already have discarded work that was queued for `after_commit`. We
        can't restore that work during the application's commit, so we log a warning in that case.
        """
        if any(commit.lost for commit in self._notes.take()):
            _warn_once(self._session.__class__)

    @contextmanager
    def own_commit(self) -> Iterator[None]:
        """Mark the commits in the block as made by CipherMQ, and not by the application. Such a
        commit skips the `before_commit` listeners if they have already seen all changes.
        """
        former = self._is_own_commit
        self._is_own_commit = True
        try:
            yield
        finally:
            self._is_own_commit = former

    def before_savepoint(self) -> bool:
        """Call the `before_commit` listeners early, if a savepoint that we are about to begin would
        hide changes from them. Return whether they were called.

        Beginning a savepoint flushes the session, after which the listeners would no longer see the
        new and changed objects. That matters only if the session has unflushed objects, and has
        both `before_commit` and `after_commit` listeners.
        """
        is_needed = self._are_paired() and self._has_pending()
        if is_needed:
            self._before_commit()
        return is_needed

    def restore(self) -> None:
        """Give the session its original listeners back."""
        self._session.dispatch.after_commit = self._after.listeners
        self._session.dispatch.before_commit = self._before.listeners
        if self._end is not None:
            self._session.dispatch.after_transaction_end = self._end.listeners
        for name, watcher in self._watchers.items():
            import_module("sqlalchemy.event").remove(self._session, name, watcher)

    def _savepoint_released(self, session: Any) -> None:
        note_decision(session)
        savepoint = session.get_nested_transaction()
        if savepoint is not None:
            if savepoint in self._own_savepoints:
                self.save_notes(savepoint.parent)
                self._check_end_of_savepoint()
            elif self._note_takers or not _has_app_listener(self._end_listeners()):
                # The application has released a savepoint of its own. SQLAlchemy treats that as a
                # commit, so we copy the work that is queued for `after_commit`. We skip the copy
                # (see the `elif`) if the application's `after_transaction_end` listener may hand
                # that work on to the parent transaction, because restoring our copy would then make
                # the work run twice.
                self.save_notes(savepoint.parent)
        elif not self.is_over and self.has_after_commit():
            self.save_notes(None)
            self._committing = session.get_transaction()
            if self._end is None:
                self._end = _StandIn(
                    self, session, "after_transaction_end", self._transaction_ended
                )

    def _check_end_of_savepoint(self) -> None:
        """Warn if the end of one of our savepoints may lose work that the application has queued
        for `after_commit`.

        The end of a savepoint triggers the application's `after_transaction_end` listener, which
        may discard that work. We can't defer that listener until the real commit, because it may
        track the open savepoints in a stack. We can restore the work if it is kept in the session,
        so we warn only if it may be kept elsewhere.
        """
        is_protected = not self._notes.commits or self._notes.keeps_work_in_session()
        if not is_protected and _has_app_listener(self._end_listeners()):
            _warn_of_savepoint(self._session.__class__)

    def _end_listeners(self) -> Any:
        return self._end.listeners if self._end else self._session.dispatch.after_transaction_end

    def _transaction_ended(self, _session: Any, transaction: Any) -> None:
        if transaction is self._committing:
            self._notes.commits[-1].ended.append(transaction)
        else:
            self._call_after_end([transaction])

    def _call_after_commit(self, commit: SavedCommit) -> None:
        with self._notes.restored_to(commit):
            try:
                self._after.listeners(self._session)
            finally:
                self._call_after_end(commit.ended)

    def _call_after_end(self, transactions: list[Any]) -> None:
        if self._end is not None:
            for transaction in transactions:
                self._end.listeners(self._session, transaction)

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
        return is_undone or self._has_written or self._noted_info != _summary_of(session.info)

    def _before_commit(self) -> None:
        session = self._session
        if not self._are_paired():
            self._before.listeners(session)
            return
        has_pending = self._has_pending()
        if not (has_pending or self._is_note_stale()):
            if not self._is_own_commit:
                self._call([it for it in self._before.listeners if it not in self._note_takers])
                self._noted_info = _summary_of(session.info)
            return
        self._call(list(self._before.listeners))
        self._noted_new = list(session.new)
        self._noted_deleted = list(session.deleted)
        self._has_noted_objects |= has_pending
        self._is_flush_noted = self._has_pending()
        self._has_written = False
        self._noted_info = _summary_of(session.info)
        self._watch()

    def _call(self, listeners: list[Callable[[Any], object]]) -> None:
        session = self._session
        if self._has_noted_objects and any(each not in self._note_takers for each in listeners):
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
                "after_soft_rollback": self._cleaned_up,
                "after_transaction_create": self._began,
                "after_begin": self._began,
            }
            for name, watcher in self._watchers.items():
                import_module("sqlalchemy.event").listen(self._session, name, watcher)

    def _flushed(self, session: Any, _context: object) -> None:
        # `_is_flush_noted` means that this flush belongs to a commit whose `before_commit`
        # listeners have just run, and so writes only objects that they have seen. That is no new
        # change. But flush listeners may have added to `session.info`, so we update our summary of
        # it. Any other flush counts as a new change.
        if self._is_flush_noted:
            self._noted_info = _summary_of(session.info)
        else:
            self._has_written = True
        self._is_flush_noted = False

    def _executes(self, state: Any) -> None:
        if not (state.is_select or _SELECT.match(getattr(state.statement, "text", ""))):
            self._has_written = True

    def _rolled_back(self, session: Any) -> None:
        # If `_is_flush_noted` is still set, a commit has failed after its `before_commit` listeners
        # ran. Set `_has_written`, so that the listeners run again at the next commit.
        if self._is_flush_noted:
            self._is_flush_noted = False
            self._has_written = True
        self._notes.undo(session.get_nested_transaction() or session.get_transaction())

    def _cleaned_up(self, session: Any, _transaction: object) -> None:
        rollbacks = [session.dispatch.after_rollback, session.dispatch.after_soft_rollback]
        self._check_notes([*rollbacks, self._end_listeners()])

    def _began(self, session: Any, transaction: Any, _connection: object = None) -> None:
        if transaction.parent is None:
            dispatch = session.dispatch
            self._check_notes([dispatch.after_transaction_create, dispatch.after_begin])

    def _check_notes(self, events: list[Any]) -> None:
        """Check what the application's listeners for `events` have done to the work that is queued
        for `after_commit`. Record any work that they have removed from the session. Warn if the
        work may be kept outside the session, where we can't restore it.
        """
        if self._notes.commits and any(map(_has_app_listener, events)):
            self._notes.notice_losses()
            if not self._notes.keeps_work_in_session():
                _warn_once(self._session.__class__)


class _StandIn:
    """Takes the place of a session's listeners for the event `name`, so that SQLAlchemy calls the
    function `instead`. The attribute `listeners` keeps the original listeners.
    """

    def __init__(
        self, owner: CommitListeners, session: Any, name: str, instead: Callable[..., None]
    ) -> None:
        self.owner = owner
        self.listeners = getattr(session.dispatch, name).for_modify(session.dispatch)
        self._instead = instead
        setattr(session.dispatch, name, self)

    def __call__(self, *arguments: object) -> None:
        self._instead(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.listeners, name)  # lets `event.listen` work on this session


def listeners_of(session: Any) -> CommitListeners | None:
    """Return the session's `CommitListeners`, or None if the session is not inside a service's
    transaction.
    """
    found = session.dispatch.before_commit
    return found.owner if isinstance(found, _StandIn) else None


def _has_app_listener(listeners: Any) -> bool:
    """Return whether any of an event's listeners belongs to the application, and not to
    CipherMQ.
    """
    return any(not str(getattr(it, "__module__", "")).startswith("ciphermq.") for it in listeners)


def _values_in(session: Any) -> dict[int, object]:
    """Return the values in the session's `info` and attributes, by their ids."""
    return {id(each): each for each in (*session.info.values(), *vars(session).values())}


def _holds(value: Any, ids: set[int], depth: int = 4) -> bool:
    """Return whether `value` is, or contains in nested collections, an object whose id is in
    `ids`.
    """
    identity_set = import_module("sqlalchemy.util").IdentitySet  # the class of `session.new`
    if depth and isinstance(value, dict | list | set | tuple | identity_set):
        items = (*value, *value.values()) if isinstance(value, dict) else value
        return any(_holds(each, ids, depth - 1) for each in items)
    return id(value) in ids


def _summary_of(info: dict[object, Any]) -> object:
    """Return a summary of a session's `info` that changes when the application adds work for its
    listeners.
    """
    return {
        key: (id(value), len(value) if isinstance(value, list | set | dict) else 0)
        for key, value in info.items()
        if not str(key).startswith("ciphermq_")
    }


@cache
def _warn_once(_sessions: object) -> None:
    """Warn that work queued for `after_commit` may be lost. The cache makes this happen once for
    each session class, and so once for each `sessionmaker`.
    """
    _log.warning(
        "a session goes on after its `commit()`, but `after_commit` waits for the service's real "
        "commit. If another listener drops or replaces the deferred work meanwhile, it is lost",
        remedy="keep such work in a list, set or dict in `session.info`, or commit only at the end",
    )


@cache
def _warn_of_savepoint(_sessions: object) -> None:
    _log.warning(
        "this `service.transaction()` is a savepoint, so `after_transaction_end` is called before "
        "`after_commit`. If that listener drops work that is kept outside the session, it is lost",
        remedy="drop such work only if `transaction.parent` is None, or keep it in `session.info`",
    )
