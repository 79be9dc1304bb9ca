"""Hooks that make a driver's connection consult a `TransactionGuard` during one transaction.

The hooks are on the driver's own connection, so they also see statements that bypass Django or
SQLAlchemy. Neither psycopg nor asyncpg has a public way to install them. So we use private
attributes, and refuse a version that lacks them, because a write after a handler's rollback would
then commit. An unknown driver gets no hooks. It is protected only by the guard's cursor, which
makes an early ``COMMIT`` fail.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from typing import Any, Final

from ciphermq.database import failures
from ciphermq.database.guard import TransactionGuard, takes_snapshot
from ciphermq.database.private_attributes import driver_connection, require_attributes

# ruff: noqa: SLF001 - see above

STANDBY_WAIT: Final = "SyncRepWaitForLSN"
"""The PostgreSQL function that warns about a cancelled wait for the standby. The warning is
recognised by this name, because its text is translated.
"""

_IDLE: Final = 0
"""libpq's status of a connection without a transaction."""

_module = lru_cache(import_module)

_installed: dict[int, Hooks] = {}
"""The installed hooks, by the `id` of their connection."""
_changing = threading.RLock()


def install(connection: Any, guard: TransactionGuard) -> Hooks:
    """Install the hooks on a driver's connection, and return them. `connection` may also be a proxy
    that a pool or a monitoring agent has put around the connection.
    """
    connection = driver_connection(connection)
    kind = hooks_for(failures.library(connection), type(connection))
    guard.session = getattr(connection, "ciphermq_session", None)
    with _changing:
        if (former := _installed.get(id(connection))) is not None:
            former.remove()  # these are left over from the connection's previous borrower
        hooks = _installed[id(connection)] = kind(connection, guard)
        hooks._install()
    return hooks


def hooks_for(library: str | None, connection_class: type) -> type[Hooks]:
    """Return the class of hooks for a driver.

    Raises `InboxError` for a version of psycopg or asyncpg that can't be hooked.
    """
    if library == "psycopg":
        require_attributes(library, connection_class, _PsycopgHooks.METHODS)
        return _PsycopgHooks
    if library == "asyncpg":
        require_attributes(library, connection_class, _AsyncpgHooks.ATTRIBUTES)
        protocol = getattr(getattr(_module(library), "protocol", None), "Protocol", None)
        require_attributes(library, protocol, _AsyncpgHooks.METHODS)
        return _AsyncpgHooks
    return _Psycopg2Hooks if library == "psycopg2" else Hooks


def observe(connection: Any, observer: Callable[[str], None]) -> bool:
    """Call `observer` with each statement of a guarded transaction, or with empty text if a
    statement can't be read. Return whether the driver supports that.
    """
    hooks = _installed.get(id(driver_connection(connection)))
    # In psycopg2, a cursor with its own `cursor_factory` bypasses all hooks, so an observer could
    # miss statements.
    if hooks is None or type(hooks) in (Hooks, _Psycopg2Hooks):
        return False
    hooks.observer = observer
    return True


def announce(connection: Any, sql: str) -> None:
    """Tell the connection's observer (see `observe`) about a statement that is about to run.

    This is for a psycopg cursor that was not made by the connection's `cursor_factory`. The hooks
    can't see the statements of such a cursor by themselves.
    """
    hooks = _installed.get(id(failures.unwrapped(connection)))
    if hooks is not None and hooks.observer is not None:
        hooks.check(sql)


class Hooks:
    """The base class of all hooks. Used by itself, for an unknown driver, it hooks nothing."""

    joins_commands = False
    """Whether the guard's statements are sent with the library's ``BEGIN`` and ``COMMIT``."""
    accepts_scripts = False
    """Whether the driver is known to run several statements in one call, and so in one round trip.
    An unknown driver may refuse that.
    """

    def __init__(self, connection: Any, guard: TransactionGuard) -> None:
        self.connection = connection
        self.guard = guard
        self.observer: Callable[[str], None] | None = None
        self._is_observed = False
        """Whether the statement that is about to start has already been passed to `observer`."""

    def in_transaction(self) -> bool:
        """Return False if the connection is known to have no open transaction."""
        return True

    def check(self, sql: str) -> None:
        """Raise `UsageError` unless the application may send this statement."""
        self.guard.check(self.in_transaction(), sql)
        if self.observer is not None:
            self.observer(sql)
            self._is_observed = True

    def remove(self) -> None:
        """Leave the connection as it was. Idempotent."""
        with _changing:
            if _installed.get(id(self.connection)) is self:
                del _installed[id(self.connection)]
                self._remove()

    def _install(self) -> None:
        pass

    def _remove(self) -> None:
        pass


# --- psycopg and psycopg2 -------------------------------------------------------------------------


@lru_cache(maxsize=64)
def _checking(cursor: type, methods: tuple[str, ...]) -> type:
    """Return a subclass of a cursor class that passes each statement's text to the guard."""

    def checked(method: Callable[..., object]) -> Callable[..., object]:
        def call(self: Any, *args: Any, **kwargs: Any) -> object:
            if (hooks := _installed.get(id(self.connection))) is not None:
                query = args[0] if args else kwargs.get("query", "")
                hooks.check(_text_of(query, self))
            return method(self, *args, **kwargs)

        return call

    body = {name: checked(getattr(cursor, name)) for name in methods}
    return type(cursor.__name__, (cursor,), body | {"__module__": cursor.__module__})


def _text_of(query: Any, cursor: object) -> str:
    if isinstance(query, bytes):
        return query.decode("latin-1")
    if hasattr(query, "as_string"):
        return str(query.as_string(cursor))
    return query if isinstance(query, str) else "".join(getattr(query, "strings", ()))


class _CursorHooks(Hooks):
    """Hooks that replace the connection's `cursor_factory`."""

    def _check_cursors(self, default: type | None, *methods: str) -> None:
        self._factory = self._checking = self.connection.cursor_factory
        if isinstance(cursor := self._factory or default, type):
            self._checking = self.connection.cursor_factory = _checking(cursor, methods)

    def _remove(self) -> None:
        if self.connection.cursor_factory is self._checking:
            self.connection.cursor_factory = self._factory


class _Psycopg2Hooks(_CursorHooks):
    """The hooks for psycopg2. Its connections are written in C, so only cursors can be hooked.

    A cursor with its own `cursor_factory` bypasses the hooks, and so can still write after a
    rollback.
    """

    accepts_scripts = True

    def in_transaction(self) -> bool:
        return bool(self.connection.info.transaction_status != _IDLE)

    def check(self, sql: str) -> None:
        super().check(sql)
        # psycopg2's `commit()` can't be hooked. An early commit is then stopped only by the guard's
        # SQL cursor, which makes ``COMMIT`` fail. So we declare that cursor before the first query
        # or write.
        is_needed = not (self.guard.opening or self.guard.is_off or self.connection.autocommit)
        if is_needed and takes_snapshot(sql):
            with import_module("psycopg2.extensions").cursor(self.connection) as cursor:
                cursor.execute(self.guard.add_cursor())
            self.guard.has_begun = True

    def _install(self) -> None:
        default = import_module("psycopg2.extensions").cursor
        self._check_cursors(default, "execute", "executemany", "callproc", "copy_expert")
        self._notices = list(self.connection.notices)

    def _remove(self) -> None:
        super()._remove()
        new = (it for it in self.connection.notices if not any(it is old for old in self._notices))
        self.guard.lacks_standby = any("wait for synchronous replication" in it for it in new)


class _PsycopgHooks(_CursorHooks):
    """The hooks for psycopg. They replace two generator methods, which blocking and asynchronous
    connections share.
    """

    METHODS: Final = ("_exec_command", "_start_query")
    joins_commands = True

    def in_transaction(self) -> bool:
        return bool(self.connection.pgconn.transaction_status != _IDLE)

    def _install(self) -> None:
        self._check_cursors(None, "execute", "executemany")
        for name in self.METHODS:
            setattr(self.connection, name, getattr(self, name))

    def _remove(self) -> None:
        super()._remove()
        for name in self.METHODS:
            delattr(self.connection, name)

    def _start_query(self) -> Generator[Any, Any]:
        self.guard.check(self.in_transaction())
        if self.observer is not None and not self._is_observed:
            self.observer("")
        self._is_observed = False
        yield from type(self.connection)._start_query(self.connection)

    def _exec_command(self, command: Any, *args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
        connection, text = self.connection, _text_of(command, self.connection)
        script = self.guard.script_for(text, self.in_transaction())
        if script is None or connection.closed or connection.pgconn.pipeline_status:
            return (yield from type(connection)._exec_command(connection, command, *args, **kwargs))
        outcome = yield from self._run(script)
        if isinstance(outcome, Exception):
            if not connection.closed and self.in_transaction():
                # Our script has failed and left a transaction open. Roll back, because psycopg
                # assumes that a failed command leaves none open.
                yield from self._run("ROLLBACK")
            if not failures.is_temporary(outcome) and self.guard.give_up_joining():
                return (yield from self._exec_command(command, *args, **kwargs))
            try:
                raise outcome
            finally:
                # The error's traceback refers to this frame. If a handler's rollback has failed,
                # that cycle would keep the handler's variables alive until a garbage collection.
                del outcome
        self.guard.sent(text, outcome)
        return None

    def _run(self, script: str) -> Generator[Any, Any, str | Exception]:
        """Run a script, and return the status of its last statement, or the server's error."""
        psycopg, connection = _module("psycopg"), self.connection
        connection.add_notice_handler(self._notice)
        try:
            encoding = "ascii" if script.isascii() else connection.info.encoding
            connection.pgconn.send_query(script.encode(encoding))
            results = yield from _module("psycopg.generators").execute(connection.pgconn)
        finally:
            connection.remove_notice_handler(self._notice)
        failed = psycopg.pq.ExecStatus.FATAL_ERROR
        for result in results:
            if result.status == failed:
                error: Exception = psycopg.errors.error_from_result(
                    result, encoding=connection.info.encoding
                )
                return error
        return (results[-1].command_status or b"").decode()

    def _notice(self, notice: Any) -> None:
        self.guard.lacks_standby |= notice.source_function == STANDBY_WAIT


# --- asyncpg --------------------------------------------------------------------------------------


class _AsyncpgHooks(Hooks):
    """The hooks for asyncpg. This object takes the place of the connection's protocol object,
    because all statements pass through there, including prepared statements and cursors.
    """

    ATTRIBUTES: Final = ("_protocol", "_transport")
    METHODS: Final = (
        *("bind", "bind_execute", "bind_execute_many", "copy_in", "copy_out", "query"),
        *("is_connected", "is_in_transaction"),
    )
    """The protocol's methods that must exist. If asyncpg renamed one, its calls would go
    unchecked."""
    joins_commands = True

    def in_transaction(self) -> bool:
        return bool(self._protocol.is_in_transaction())

    def _install(self) -> None:
        self._protocol, self.connection._protocol = self.connection._protocol, self
        # asyncpg calls these methods several times for each statement, and `__getattr__` is slow.
        self.is_connected = self._protocol.is_connected
        self.is_in_transaction = self._protocol.is_in_transaction

    def _remove(self) -> None:
        self.connection._protocol = self._protocol

    def __getattr__(self, name: str) -> Any:
        return getattr(self._protocol, name)

    def bind(self, state: Any, *args: Any, **kwargs: Any) -> Any:
        self.check(state.query)
        return self._protocol.bind(state, *args, **kwargs)

    def bind_execute(self, state: Any, *args: Any, **kwargs: Any) -> Any:
        self.check(state.query)
        return self._protocol.bind_execute(state, *args, **kwargs)

    def bind_execute_many(self, state: Any, *args: Any, **kwargs: Any) -> Any:
        self.check(state.query)
        return self._protocol.bind_execute_many(state, *args, **kwargs)

    def copy_in(self, *args: Any, **kwargs: Any) -> Any:
        self.check("")
        return self._protocol.copy_in(*args, **kwargs)

    def copy_out(self, *args: Any, **kwargs: Any) -> Any:
        self.check("")
        return self._protocol.copy_out(*args, **kwargs)

    async def query(self, text: str, timeout: Any) -> Any:  # noqa: ASYNC109 - asyncpg's signature
        command = text.removesuffix(";")
        script = None if ";" in command else self.guard.script_for(command, self.in_transaction())
        if script is None:
            self.check(text)
            return await self._protocol.query(text, timeout)
        is_commit = command == "COMMIT"  # only a commit can wait for the standby
        if is_commit:
            self.connection.add_log_listener(self._notice)
        try:
            status = await self._protocol.query(script, timeout)
        except Exception as error:
            if not failures.sqlstate(error):
                raise
            if self.in_transaction():
                # Our script has failed and left a transaction open. Roll back, because asyncpg
                # assumes that a failed command leaves none open.
                with suppress(Exception):
                    await self._protocol.query("ROLLBACK", timeout)
            if not failures.is_temporary(error) and self.guard.give_up_joining():
                return await self.query(text, timeout)
            raise
        finally:
            if is_commit:
                self.connection.remove_log_listener(self._notice)
        self.guard.sent(command, status)
        return command

    def _notice(self, _connection: object, notice: Any) -> None:
        self.guard.lacks_standby |= notice.server_source_function == STANDBY_WAIT
