"""SQLAlchemy's `Session` in a service, where its `commit` and `rollback` work as savepoints.

The service begins and commits on a `Connection`, and the session joins that. An `AsyncSession` runs
the same code on its blocking session, in a greenlet, as SQLAlchemy runs its own.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from importlib import import_module
from types import TracebackType
from typing import Any, Final, Self

from ciphermq.service.postgres.borrowed import APPLICATION, BorrowedConnection
from ciphermq.service.postgres.uncommitted_sends import note_decision

_OF_TRANSACTION: Final = ("isolation_level", "postgresql_deferrable", "postgresql_readonly")
"""Execution options that can't be set again inside a transaction."""


class BorrowedSession(BorrowedConnection):
    """A connection of the `sessionmaker`'s engine, with the session that the application gets."""

    def __init__(self, connection: Any, sessions: Callable[[], Any]) -> None:
        super().__init__(connection, is_async=hasattr(connection, "sync_connection"))
        self._sessions = sessions
        self._db = db = sessions()
        self._core = getattr(connection, "sync_connection", connection)
        self._session = getattr(db, "sync_session", db)
        _join(self._session, self._core)
        self._after_commit = _HeldListeners(self._session)

    @contextmanager
    def part(self) -> Iterator[BorrowedConnection]:
        with super().part():
            yield BorrowedSession(self.connection, self._sessions)

    @contextmanager
    def working(self) -> Iterator[Any]:
        session = self._session
        try:
            yield self._db
            session.expire_on_commit = False  # SQLAlchemy too calls listeners before it expires
            session.commit()
        except BaseException:
            with suppress(Exception):  # the connection may be lost
                session.rollback()
            raise

    def has_hooks(self) -> bool:
        return any(each is not note_decision for each in self._after_commit.listeners)

    def committed(self) -> None:
        try:
            self._after_commit.listeners(self._session)
        finally:
            type(self._session).close(self._session)

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        with _LateTransaction(self._core), self.working() as db:
            yield db
        self.committed()

    @contextmanager
    def savepoint(self) -> Iterator[Any]:
        # The session's own `commit` and `rollback` would end the block's savepoint too.
        session = self._session
        former = session.commit, session.rollback
        with session.begin_nested():
            marks = [session.begin_nested()]

            def end(method: str) -> None:
                getattr(marks[-1], method)()
                if session.expire_on_commit:
                    session.expire_all()
                marks[-1] = session.begin_nested()

            session.commit, session.rollback = partial(end, "commit"), partial(end, "rollback")
            try:
                yield self._db
                marks[-1].commit()
            except BaseException:
                with suppress(Exception):  # the connection may be lost
                    marks[-1].rollback()
                session.expire_all()
                raise
            finally:
                session.commit, session.rollback = former

    def working_async(self) -> AbstractAsyncContextManager[Any]:
        return _in_greenlet(self.working())

    async def committed_async(self) -> None:
        await _spawn(self.committed)

    def transaction_async(self) -> AbstractAsyncContextManager[Any]:  # type: ignore[override]
        return _in_greenlet(self.transaction())

    def savepoint_async(self) -> AbstractAsyncContextManager[Any]:  # type: ignore[override]
        return _in_greenlet(self.savepoint())


def _join(session: Any, connection: Any) -> None:
    """Make the session use `connection`, and savepoints in place of its own transactions."""
    if options := getattr(session, "execution_options", None):
        if not connection.in_transaction():  # otherwise its first session has set them
            connection.execution_options(**options)
        rest = {name: value for name, value in options.items() if name not in _OF_TRANSACTION}
        session.execution_options = type(options)(rest)
    session.join_transaction_mode, session.autobegin = "create_savepoint", True
    engine, get_bind = connection.engine, session.get_bind

    # Not `bind`: a session's `binds`, or its own `get_bind`, may name the same engine.
    def joined_bind(*args: Any, **kwargs: Any) -> Any:
        bind = get_bind(*args, **kwargs)
        return connection if bind is engine else bind

    session.get_bind = joined_bind
    # A rollback here would drop sends and writes of a handler that then counts as done.
    session.close = session.reset = lambda: None


class _HeldListeners:
    """Stands in for a session's `after_commit` listeners, so that no savepoint calls them."""

    def __init__(self, session: Any) -> None:
        self.listeners = session.dispatch.after_commit.for_modify(session.dispatch)
        session.dispatch.after_commit = self

    def __call__(self, _session: object) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self.listeners, name)  # for `event.listen` on this session


class _LateTransaction:
    """The real transaction outside a handler, which the session begins and takes for its own.

    So its first statement can still choose the isolation level. Until the session's first `commit`,
    its `rollback` undoes everything, and needs no savepoint.
    """

    def __init__(self, connection: Any) -> None:
        self.is_active = False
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
        self._real.enter_context(APPLICATION.transaction(self._connection, has_entry=False))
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
    """Makes a transaction's block roll back."""


async def _spawn(function: Callable[..., Any], *args: object) -> Any:
    return await import_module("sqlalchemy.util").greenlet_spawn(function, *args)


@asynccontextmanager
async def _in_greenlet(block: AbstractContextManager[Any]) -> AsyncIterator[Any]:
    entered = await _spawn(block.__enter__)
    try:
        yield entered
    except BaseException as error:
        await _spawn(block.__exit__, type(error), error, error.__traceback__)
        raise
    await _spawn(block.__exit__, None, None, None)
