"""SQLAlchemy's `Session` in a service, where its `commit` and `rollback` work as savepoints.

The service begins and commits on a `Connection`, and the session joins that. An `AsyncSession` runs
the same code on its blocking session, in a greenlet, as SQLAlchemy runs its own.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from importlib import import_module
from typing import Any, Final

from ciphermq.service.leases import APPLICATION, Lease

_OF_TRANSACTION: Final = ("isolation_level", "postgresql_deferrable", "postgresql_readonly")
"""Execution options that can't be set again inside a transaction."""


class SessionLease(Lease):
    """A connection of the `sessionmaker`'s engine, on which the application gets sessions."""

    def __init__(self, connection: Any, make_session: Callable[[], Any]) -> None:
        super().__init__(connection, is_async=hasattr(connection, "sync_connection"))
        self._core = getattr(connection, "sync_connection", connection)
        self._make_session = make_session
        self._first = _JoinedSession(make_session(), self._core)
        self._innermost = self._first
        if self._first.options:
            self._core.execution_options(**self._first.options)

    @contextmanager
    def working(self) -> Iterator[Any]:
        with self._first.working():
            yield self._first.db

    def committed(self) -> None:
        self._first.call_listeners()

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        # The session begins it, so that its first statement can still choose the isolation level.
        self._core.begin = lambda: _FirstTransaction(self._core)
        try:
            with self.working() as db:
                yield db
        finally:
            del self._core.begin
        if self._core.in_transaction():
            APPLICATION.commit(self._core)
        self.committed()

    @contextmanager
    def savepoint(self) -> Iterator[Any]:
        # The block gets a session of its own: its `commit` would end a savepoint of the outer one.
        outer = self._innermost
        outer.session.flush()
        outer.session.connection()
        inner = self._innermost = _JoinedSession(self._make_session(), self._core)
        try:
            with self._core.begin_nested(), inner.working():
                yield inner.db
        finally:
            self._innermost = outer
        outer.include(inner)

    def working_async(self) -> AbstractAsyncContextManager[Any]:
        return _in_greenlet(self.working())

    async def committed_async(self) -> None:
        await _spawn(self.committed)

    def transaction_async(self) -> AbstractAsyncContextManager[Any]:  # type: ignore[override]
        return _in_greenlet(self.transaction())

    def savepoint_async(self) -> AbstractAsyncContextManager[Any]:  # type: ignore[override]
        return _in_greenlet(self.savepoint())


class _JoinedSession:
    """One session on a connection. It stands in for the session's `after_commit` listeners."""

    def __init__(self, db: Any, connection: Any) -> None:
        self.db = db
        session = self.session = getattr(db, "sync_session", db)
        self.options = dict(getattr(session, "execution_options", None) or {})
        if self.options:
            rest = {name: it for name, it in self.options.items() if name not in _OF_TRANSACTION}
            session.execution_options = type(session.execution_options)(rest)
        session.join_transaction_mode, session.autobegin = "create_savepoint", True
        engine, get_bind = connection.engine, session.get_bind

        # Not `bind`: a session's `binds`, or its own `get_bind`, may name the same engine.
        def joined_bind(*args: Any, **kwargs: Any) -> Any:
            bind = get_bind(*args, **kwargs)
            return connection if bind is engine else bind

        session.get_bind = joined_bind
        # A rollback here would drop sends and writes of a handler that then counts as done.
        session.close = session.reset = lambda: None
        self._listeners = session.dispatch.after_commit.for_modify(session.dispatch)
        session.dispatch.after_commit = self
        self._included: list[tuple[Any, _JoinedSession]] = []
        """Inner sessions, each with this session's transaction that has its work."""

    def __call__(self, session: Any) -> None:
        """The session has committed a savepoint, so its parent has the inner sessions' work."""
        ended = session.get_nested_transaction() or session.get_transaction()
        self._included = [
            (ended.parent if at is ended else at, inner) for at, inner in self._included
        ]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._listeners, name)  # for `event.listen` on this session

    def include(self, inner: _JoinedSession) -> None:
        """Call the listeners of `inner` with our own, unless its work is rolled back."""
        at = self.session.get_nested_transaction() or self.session.get_transaction()
        self._included.append((at, inner))

    @contextmanager
    def working(self) -> Iterator[None]:
        session = self.session
        try:
            yield
            session.expire_on_commit = False  # SQLAlchemy too calls listeners before it expires
            session.commit()
        except BaseException:
            with suppress(Exception):  # the connection may be lost
                session.rollback()
            raise

    def call_listeners(self) -> None:
        """The real transaction has been committed."""
        try:
            for at, inner in self._included:
                if at is None:
                    inner.call_listeners()
            self._listeners(self.session)
        finally:
            type(self.session).close(self.session)


class _FirstTransaction:
    """The connection's real transaction, as the session sees it. Until the session's first
    `commit`, its `rollback` undoes everything, and needs no savepoint."""

    def __init__(self, connection: Any) -> None:
        self._real = type(connection).begin(connection)
        self.is_active = True

    def commit(self) -> None:
        self.is_active = False

    def rollback(self) -> None:
        self.is_active = False
        self._real.rollback()

    close = rollback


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
