"""Runs a SQLAlchemy `Session` inside a service's transaction, where the session's `commit` and
`rollback` only act on savepoints.

The service begins and commits on a `Connection`, and the session joins that transaction. For an
`AsyncSession`, the same code runs on its blocking session in a greenlet, as SQLAlchemy's own code
does.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from importlib import import_module
from types import TracebackType
from typing import Any, Final, Self

from ciphermq.database.sqlite import sqlite_locks
from ciphermq.database.sqlite.store import begin_as_a_write_would
from ciphermq.service import outside_writes
from ciphermq.service.borrowed import Begin, BorrowedConnection, begin_in_postgres
from ciphermq.service.orm.commit_listeners import CommitListeners, listeners_of
from ciphermq.service.orm.global_session import GlobalSession
from ciphermq.service.orm.sqlite_cursors import read_ahead_on
from ciphermq.service.orm.sqlite_readers import wait_in_handler

_OF_TRANSACTION: Final = ("isolation_level", "postgresql_deferrable", "postgresql_readonly")
"""Execution options that can't be set again inside a transaction."""


class BorrowedSession(BorrowedConnection):
    """A connection from a `sessionmaker`'s engine, and a session that runs on that connection. The
    application gets the session as its `db`.
    """

    def __init__(
        self, connection: Any, sessions: Callable[[], Any], scope: GlobalSession | None = None
    ) -> None:
        super().__init__(connection, is_async=hasattr(connection, "sync_connection"))
        self._sessions = sessions
        self._scope = scope
        self._db = db = sessions()
        self._core = getattr(connection, "sync_connection", connection)
        self._session = getattr(db, "sync_session", db)
        _join(self._session, self._core)
        self._listeners = CommitListeners(self._session)
        self._last_part: BorrowedSession | None = None

    @contextmanager
    def part(self) -> Iterator[BorrowedConnection]:
        with super().part():
            scope = None if self._scope is None else self._scope.for_next_call()
            self._last_part = BorrowedSession(self.connection, self._sessions, scope)
            yield self._last_part

    def _as_global(self) -> AbstractContextManager[None]:
        return nullcontext() if self._scope is None else self._scope.serving(self._db)

    @contextmanager
    def working(self) -> Iterator[Any]:
        session = self._session
        with self._as_global():
            try:
                yield self._db
                # SQLAlchemy normally calls the `after_commit` listeners before it expires the
                # session's objects, so the listeners see loaded objects. Here the listeners are
                # deferred until the database's real commit. So the `commit()` below, which only
                # releases a savepoint, must not expire the objects.
                session.expire_on_commit = False
                with self._listeners.own_commit():
                    session.commit()
            except BaseException:
                with outside_writes.allowed():
                    with suppress(Exception):  # the connection may be lost
                        session.rollback()
                    with suppress(Exception):  # a listener's error must not hide the first error
                        self._listeners.after_rollback()
                raise

    def has_hooks(self) -> bool:
        return self._listeners.has_after_commit()

    def committed(self) -> None:
        try:
            with self._as_global() if self.has_hooks() else nullcontext():
                self._listeners.after_commit()
        finally:
            type(self._session).close(self._session)

    def failed(self) -> None:
        # If several handler calls share the transaction, only the last call can have commit
        # listeners, because a call with listeners ends the sharing. So only that call
        # (`_last_part`) needs to hear of the failure.
        if self._last_part is not None:
            self._last_part.failed()
        if self.has_hooks() and not self._listeners.is_over:
            with suppress(Exception), self._as_global():
                self._listeners.after_rollback()

    @contextmanager
    def transaction(self, begin: Begin = begin_in_postgres) -> Iterator[Any]:
        with _LateTransaction(self._core, begin), self.working() as db:
            yield db
        self.committed()

    @contextmanager
    def savepoint(self) -> Iterator[Any]:
        with _savepoint(self._session, self._listeners):
            yield self._db

    def working_async(self) -> AbstractAsyncContextManager[Any]:
        return in_greenlet(self.working())

    async def committed_async(self) -> None:
        await _spawn(self.committed)

    def transaction_async(self) -> AbstractAsyncContextManager[Any]:  # type: ignore[override]
        return in_greenlet(self.transaction())

    def savepoint_async(self) -> AbstractAsyncContextManager[Any]:  # type: ignore[override]
        return in_greenlet(self.savepoint())


@contextmanager
def _savepoint(session: Any, listeners: CommitListeners) -> Iterator[None]:
    # The session's own `commit` and `rollback` would end this block's savepoint too. So during the
    # block they are replaced by functions that only end an inner savepoint.
    former = session.commit, session.rollback
    has_notes = listeners.before_savepoint()
    with ExitStack() as ending, listeners.begin_savepoint() as block:
        if has_notes:
            listeners.save_notes(block.parent)
        marks = [listeners.begin_savepoint()]

        def end(method: str) -> None:
            getattr(marks[-1], method)()
            if session.expire_on_commit:
                session.expire_all()
            marks[-1] = listeners.begin_savepoint()

        session.commit, session.rollback = partial(end, "commit"), partial(end, "rollback")
        try:
            yield
            ending.enter_context(listeners.own_commit())
            marks[-1].commit()
        except BaseException:
            with suppress(Exception):  # the connection may be lost
                marks[-1].rollback()
            session.expire_all()
            raise
        finally:
            session.commit, session.rollback = former


def continuing(db: Any) -> AbstractContextManager[Any] | None:
    """Return a context manager that runs `Service.transaction` in the application's existing
    session `db`. Commits inside the block are deferred until the block ends.

    Returns None if the session can commit nothing more, as inside its `after_commit` listener.
    """
    session = getattr(db, "sync_session", db)
    listeners = listeners_of(session)
    is_usable = session.is_active if listeners is None else not listeners.is_over
    return _continuing(db, session, listeners) if is_usable else None


@contextmanager
def _continuing(db: Any, session: Any, enclosing: CommitListeners | None) -> Iterator[Any]:
    outer = session.get_transaction()
    is_outermost = not (enclosing or session.in_nested_transaction()) and (
        # The application is not inside its own `with session.begin():` block.
        outer is None or outer.origin.name == "AUTOBEGIN"
    )
    holds_only_lock = False
    if (connection := session.connection()).dialect.name == "sqlite":
        raw = connection.connection.driver_connection
        holds_only_lock = not (
            raw.in_transaction or session.new or session.dirty or session.deleted
        )
        read_ahead_on(connection)
        wait_in_handler(raw)
        # SQLite needs a BEGIN first, because releasing a savepoint outside a transaction would
        # commit.
        begin_as_a_write_would(raw)
    listeners = enclosing or CommitListeners(session)
    try:
        with _savepoint(session, listeners):
            yield db
    except BaseException:
        if is_outermost and holds_only_lock:
            session.rollback()
        raise
    else:
        if is_outermost:
            with _unlocking_if_busy(session), listeners.own_commit():
                session.commit()
            # We call the `after_commit` listeners once `commit()` has returned, because they could
            # not load expired attributes while the commit is in progress.
            listeners.after_commit()
        elif enclosing is None:
            listeners.hand_over()
    finally:
        if enclosing is None:
            listeners.restore()


@contextmanager
def _unlocking_if_busy(session: Any) -> Iterator[None]:
    """Roll the session back if the block's commit fails with SQLite's "database is locked".

    SQLite keeps such a transaction open, and closing the session would return its connection to the
    pool with a lock that keeps everyone else out.
    """
    try:
        yield
    except Exception as error:
        if sqlite_locks.is_busy(getattr(error, "orig", error)):
            session.rollback()
        raise


def _join(session: Any, connection: Any) -> None:
    """Make the session use `connection`, and savepoints in place of its own transactions."""
    if options := getattr(session, "execution_options", None):
        # If a transaction is already open, an earlier session in it has set these options.
        if not connection.in_transaction():
            connection.execution_options(**options)
        rest = {name: value for name, value in options.items() if name not in _OF_TRANSACTION}
        session.execution_options = type(options)(rest)
    session.join_transaction_mode, session.autobegin = "create_savepoint", True
    engine, get_bind = connection.engine, session.get_bind

    # Setting `session.bind` would not be enough, because the session's `binds`, or its own
    # `get_bind`, may still choose the engine for a statement. So we wrap `get_bind`, and return our
    # connection whenever it chooses that engine.
    def joined_bind(*args: Any, **kwargs: Any) -> Any:
        bind = get_bind(*args, **kwargs)
        return connection if bind is engine else bind

    session.get_bind = joined_bind
    # If the handler closed the session, its writes and sends would be rolled back, although the
    # message would still be recorded as done. So `close` and `reset` do nothing.
    session.close = session.reset = lambda: None


class _LateTransaction:
    """The database transaction of a `Service.transaction` block outside a handler, begun lazily.

    This object replaces the connection's `begin` method. So the database transaction begins only
    when the SQLAlchemy session first needs it, and the session uses this object as its transaction.
    That has two benefits. The session's first statement can still choose the isolation level. And
    until the session's first `commit`, the session's `rollback` can roll back the database
    transaction itself, without a savepoint.
    """

    def __init__(self, connection: Any, begin: Begin) -> None:
        self.is_active = False
        self._begin_real = begin
        self._connection = connection
        self._real = ExitStack()

    def __enter__(self) -> None:
        self._connection.begin = self._begin

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        frames: TracebackType | None,
    ) -> None:
        vars(self._connection).pop("begin", None)
        self._real.__exit__(kind, error, frames)

    def _begin(self) -> Self:
        del self._connection.begin
        try:
            self._real.enter_context(self._begin_real(self._connection))
        except BaseException:
            # The application may catch this error and try again, so replace the connection's
            # `begin` with this method once more.
            self._connection.begin = self._begin
            raise
        self.is_active = True
        return self

    def commit(self) -> None:
        self.is_active = False

    def rollback(self) -> None:
        self.is_active = False
        self._real.__exit__(_Undo, _Undo(), None)
        self._connection.begin = self._begin

    close = rollback


class _Undo(Exception):
    """Passed to a transaction's `__exit__` to make it roll back."""


async def _spawn(function: Callable[..., Any], *args: object) -> Any:
    return await import_module("sqlalchemy.util").greenlet_spawn(function, *args)


@asynccontextmanager
async def in_greenlet(block: AbstractContextManager[Any]) -> AsyncIterator[Any]:
    """Use a blocking context manager that works on an `AsyncSession` from async code. It is entered
    and left in a greenlet, which SQLAlchemy needs in order to await the driver.
    """
    entered = await _spawn(block.__enter__)
    try:
        yield entered
    except BaseException as error:
        await _spawn(block.__exit__, type(error), error, error.__traceback__)
        raise
    await _spawn(block.__exit__, None, None, None)
