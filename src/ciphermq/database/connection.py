"""A connection of our own, for the work outside the application's transactions.

The connection uses asyncpg, whatever the application uses, and has its own event loop and thread.
So blocking and asynchronous callers can share it, and it keeps working while the application's loop
is blocked.

Each operation is one transaction. If its ``BEGIN`` finds the connection broken, the operation has
done nothing yet, and runs on a new connection. So a restart or a failover between two operations
causes no error. An operation that fails later is never retried here, because an unanswered
``COMMIT`` may have succeeded.

A transaction would triple the round trips of a single read-only query. So such a query is normally
sent without one, once it has run on this connection before. If it then fails, it is repeated inside
a transaction.

The thread runs asyncio's own loop. uvloop would save about 5 % of a poll, but its name look-ups
leave threads that crash a forked child.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final, cast

from ciphermq._common import clock, limits
from ciphermq._common.process import greenlets, threads, uwsgi
from ciphermq._common.process.process_mark import PerProcess, this_process
from ciphermq._common.telemetry import sentry
from ciphermq.database import failures, shortage
from ciphermq.database.guard import DURABLE
from ciphermq.database.guard_hooks import STANDBY_WAIT
from ciphermq.database.login import (
    ASYNCPG_FAILURES,
    DATABASE_CONNECT,
    DatabaseLogin,
    is_read_only,
)
from ciphermq.database.notifications import ChannelListener, Watch
from ciphermq.database.operations import Operation, Rows, Sql, perform_async, query
from ciphermq.database.schema import TableSet
from ciphermq.errors import InboxError, StoreError, UsageError

DATABASE_MIGRATION: Final = 3600.0  # limit
"""How long a statement of `create_tables` may take: an upgrade may have to rewrite a table."""


_READ_ONLY: Final = "SELECT WHERE current_setting('transaction_read_only') = 'on'"

_MAX_CACHED_STATEMENTS: Final = 128

_LASTING_PLANS: Final = (
    " set_config('plan_cache_mode', 'force_generic_plan', true),"
    " set_config('enable_seqscan', 'off', true),"
)
"""Makes PostgreSQL plan a prepared statement only once, and with indexes. A plan that was made for
an empty table would otherwise scan that whole table for as long as the plan stays in use.
"""

_INHERITED: Final[list[object]] = []
"""The `_DatabaseSession` objects that a forked child has inherited and dropped. This list keeps
them alive, because garbage collection would close sockets that the parent still uses.
"""


class OwnConnection:
    """A connection that is opened at first use, and reopened when necessary. Any thread may use
    it."""

    def __init__(
        self, where: object, tables: TableSet, *, timeout: float = limits.STORE_TIMEOUT
    ) -> None:
        """`timeout` limits each statement. Raises `UsageError` for a malformed `where`."""
        if not isinstance(cast("object", timeout), int | float) or not 0 < timeout < math.inf:
            raise UsageError(f"timeout is a number of seconds above 0, not {timeout!r}")
        self._login = where if isinstance(where, DatabaseLogin) else DatabaseLogin(where)
        self._is_reserved = self._login is not where
        """Whether the connection stays open while it is idle. A connection that shares its
        `DatabaseLogin` with others is by default closed when idle, so that the others don't run
        into the server's connection limit.
        """
        self._tables = tables
        self._timeout = timeout
        self._slot = PerProcess(_SessionSlot)
        """A forked child needs a session of its own. The child has inherited the socket of its
        parent's session, but not the thread that serves that socket.
        """
        _connections.add(self)

    @property
    def place(self) -> str:
        """Where the database is, without a password."""
        return str(self._login)

    def reserve(self) -> None:
        """Keep the connection open while it is idle, even if the server has no room for other
        connections of the same `DatabaseLogin`.
        """
        with self._slot.get().lock:
            self._is_reserved = True
            if self._session is not None:
                self._session.is_reserved = True

    def run[T](self, operation: Operation[T]) -> T:
        """Run `operation` in a transaction of its own, and wait for its commit."""
        return self._submit(operation).result()

    def run_next[T](self, operation: Operation[T]) -> T:
        """Do what `run` does, ahead of all the operations that are waiting for the connection."""
        with self._slot.get().lock:
            session = self._started()
            answer = session.submit(session.transact(operation, self._timeout, is_urgent=True))
        return answer.result()

    def start[T](self, operation: Operation[T], *, lock_wait_ms: int) -> Future[T]:
        """Start a `run` without waiting for it. A statement fails if it waits for a lock for
        `lock_wait_ms`. The operation's first step runs once the transaction has begun.

        This method is for frequent operations that find their rows by key. Planning their
        statements would cost more than running them, so the statements stay prepared, except behind
        a pooler. Their texts must therefore come from a small, fixed set.
        """
        with self._slot.get().lock:
            session = self._started()
            work = session.transact(operation, self._timeout, lock_wait_ms=lock_wait_ms)
            return session.submit(work)

    async def run_async[T](self, operation: Operation[T]) -> T:
        """Run `operation` in a transaction of its own. If cancelled, it may still be committed."""
        return await asyncio.wrap_future(self._submit(operation))

    def read[T](self, operation: Operation[T]) -> T:
        """Run an operation that changes and locks nothing."""
        return self._submit(operation, reading=True).result()

    async def read_async[T](self, operation: Operation[T]) -> T:
        """Do what `read` does, without blocking the event loop."""
        return await asyncio.wrap_future(self._submit(operation, reading=True))

    def read_soon(self, operation: Operation[None]) -> None:
        """Start a `read` without waiting for it. It runs before any later operation.

        A failure only closes the connection. Unlike `read`, this method doesn't reconnect after
        `close`.
        """
        with self._slot.get().lock:
            if (session := self._session) is not None:
                session.submit(session.transact(operation, self._timeout, reading=True))

    @property
    def is_listening(self) -> bool:
        """Whether `listen` has taken effect on the present connection."""
        session = self._session
        return bool(session and session.listener and session.listener.is_listening)

    def listen(
        self, channel: str, on_notify: Callable[[], None], on_loss: Callable[[], None]
    ) -> None:
        """Listen on `channel`, beginning with the next operation.

        `on_notify` is called in the connection's thread for each ``NOTIFY``, and `on_loss` when a
        listening connection has ended. Behind a pooler nothing listens, because the pooler's other
        clients would get the notifications.
        """
        with self._slot.get().lock:
            session = self._started()
        if session.listener is None or session.listener.channel != channel:
            session.listener = ChannelListener(channel, on_notify, on_loss)

    @contextmanager
    def watching(self, text: str, interval: float, on_end: Callable[[], None]) -> Iterator[None]:
        """Repeat a query while the block runs, and call `on_end` when it finds a row or fails."""
        with self._slot.get().lock, _untraced(), sentry.ignoring_queries():
            watch = self._started().watch(text, interval, on_end)
        try:
            yield
        finally:
            watch.is_stopped = True

    def create_tables(self) -> None:
        """Create or upgrade the tables, unless they are up to date."""
        with self._slot.get().lock:
            session = self._started()
            creation = session.transact(session.create_tables(), DATABASE_MIGRATION, creating=True)
            answer = session.submit(creation)
        answer.result()

    def first_schema(self) -> str | None:
        """Return the schema in which `create_tables` would create the tables."""
        rows = self._submit(query("SELECT current_schema()::text"), creating=True).result()
        return cast("str | None", rows[0][0])

    @property
    def interrupted_at(self) -> float:
        """When the connection was last found lost or the database down, on the monotonic clock."""
        session = self._session
        return -math.inf if session is None else session.interrupted_at

    @property
    def has_connected(self) -> bool:
        """Whether a login has succeeded, which shows that the address leads to a database."""
        session = self._session
        return session is not None and session.has_connected

    def probe(self, *, anew: bool) -> None:
        """Raise a temporary error unless the database accepts writes. With `anew`, it must also
        accept a new connection.
        """
        with self._slot.get().lock:
            session = self._started()
            answer = session.submit(session.probe(min(self._timeout, DATABASE_CONNECT), anew))
        answer.result()

    def close(self) -> None:
        """Disconnect, once the operations under way have ended. A later call connects again."""
        slot = self._slot.get()
        with slot.lock:
            session, slot.session = slot.session, None
        if session is not None:
            session.end()

    @property
    def _session(self) -> _DatabaseSession | None:
        return self._slot.get().session

    def _started(self) -> _DatabaseSession:
        slot = self._slot.get()
        if slot.session is None:
            slot.session = _DatabaseSession(self, self._login, self._tables, self._timeout)
            slot.session.is_reserved = self._is_reserved
        return slot.session

    def _submit[T](
        self, operation: Operation[T], *, creating: bool = False, reading: bool = False
    ) -> Future[T]:
        with self._slot.get().lock:
            session = self._started()
            return session.submit(session.transact(operation, self._timeout, creating, reading))


class _SessionSlot:
    """The session that an `OwnConnection` has in one process, and the lock for starting it."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.session: _DatabaseSession | None = None


class _DatabaseSession:
    """The thread, the event loop and the current connection of an `OwnConnection`."""

    def __init__(
        self, owner: OwnConnection, login: DatabaseLogin, tables: TableSet, timeout: float
    ) -> None:
        self.interrupted_at = -math.inf
        self.has_connected = self.has_pooler = False
        self.listener: ChannelListener | None = None
        self._timeout = timeout
        self.is_reserved = True
        self._expiry: asyncio.TimerHandle | None = None
        self._has_ended = False
        self._login = login
        self._place = str(login)
        self._inherits_options = False
        self._dropped_schema = ""
        self._lacks_standby = False
        self._local: dict[str, str] = {}
        """The role and the search path that each transaction must set, because the session doesn't
        have them after the login.
        """
        self._tables = tables
        self._connection: Any = None
        self._described: dict[str, Any] = {}
        """The most recent statements, cached so that asyncpg need not ask for their types again.
        They are unnamed, so the server keeps nothing and gets the text each time.
        """
        self._prepared: dict[str, Any] = {}
        """The named statements of `OwnConnection.start`, whose plans the server keeps."""
        self._statement_numbers = itertools.count()
        self._reads_directly = False
        """Whether a read-only query may be sent on its own, outside a transaction. It then runs
        without the settings that we apply at the start of each of our transactions.
        """
        self._checked = False
        self._lock = asyncio.Lock()
        self._queue = asyncio.Lock()
        """Operations wait for this lock before they wait for `_lock`, which guards the connection.
        An urgent operation skips this lock, and so overtakes the others.
        """
        uwsgi.check_thread_start()  # a later refusal would leave the new loop open
        self._loop = greenlets.new_event_loop()
        threads.Thread(target=self._serve, name="ciphermq database", daemon=True).start()
        self.end = weakref.finalize(owner, self._end_soon)
        """Call this finaliser to end the thread. It also runs if the `OwnConnection` is
        garbage-collected without being closed.
        """
        self.end.atexit = False
        self._process = this_process()
        login.shortage.on_refusal(self._release)

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        # The task copies this context, so it is not traced either.
        with _untraced(), sentry.ignoring_queries():
            return asyncio.run_coroutine_threadsafe(work, self._loop)

    def watch(self, text: str, interval: float, on_end: Callable[[], None]) -> Watch:
        watch = Watch(self._ask, text, interval, on_end)
        self._loop.call_soon_threadsafe(watch.pause)
        return watch

    async def _ask(self, text: str) -> Rows:
        if self._has_ended:
            return []
        return await self.transact(query(text), self._timeout, reading=True)

    def _is_spare(self) -> bool:
        return not (self.is_reserved or self._connection is None or self._lock.locked())

    def _release(self) -> bool:
        """Close the connection if it is idle and not reserved. Return whether it will be closed.

        Any thread may call this method.
        """
        if is_spare := not self._process.is_inherited() and self._is_spare():
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._close_if_spare)
        return is_spare

    def _close_if_spare(self) -> None:
        if self._is_spare():
            self._disconnect()

    def _expire_later(self) -> None:
        if self.is_reserved:
            return
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = self._loop.call_later(shortage.SERVICE_IDLE_CONNECTION, self._close_if_spare)

    def _serve(self) -> None:
        try:
            self._loop.run_forever()
            # The timer of a polling `Watch` may have started one last task. That task sends no
            # query, so we let it finish.
            if tasks := asyncio.all_tasks(self._loop):
                self._loop.run_until_complete(asyncio.wait(tasks))
        finally:
            self._loop.close()

    def _end_soon(self) -> None:
        if self._process.is_inherited():
            _INHERITED.append(self)
        else:
            self.submit(self._end())

    async def _end(self) -> None:
        self._has_ended = True
        async with self._queue, self._lock:
            self._disconnect()
        self._loop.call_soon(self._loop.stop)

    async def probe(self, seconds: float, anew: bool) -> None:
        try:
            async with asyncio.timeout(seconds):
                read_only = await self.transact(query(_READ_ONLY), seconds)
                if read_only:  # another host may have become the primary
                    self.interrupted_at = clock.source.monotonic()
                if anew or read_only:
                    await self._connect_anew()
        except TimeoutError as error:
            self.interrupted_at = clock.source.monotonic()
            raise failures.explained(error, self._tables, self._place) from error

    async def _connect_anew(self) -> None:
        """Replace the connection with a new one. The old one stays open until the new one works,
        because a server at its connection limit might not let us in again.
        """
        async with self._queue, self._lock:
            present, self._connection = self._connection, None
            try:
                await self._connect()
            except BaseException:
                self._disconnect()
                self._connection = present
                raise
            if present is not None:
                present.terminate()

    async def transact[T](
        self,
        operation: Operation[T],
        seconds: float,
        creating: bool = False,
        reading: bool = False,
        *,
        is_urgent: bool = False,
        lock_wait_ms: int | None = None,
    ) -> T:
        begun = False

        async def begin() -> None:
            nonlocal begun
            await self._begin(seconds, lock_wait_ms)
            await perform_async(self._set_up(creating), partial(self._fetch, seconds=seconds))
            begun = True

        async def execute(statement: Sql) -> Rows:
            if reading and not begun:
                rows = await self._read_directly(statement, seconds)
                if rows is not None:
                    return rows
            if not begun:
                await begin()
            prepares = lock_wait_ms is not None and not self.has_pooler  # see `OwnConnection.start`
            fetch = self._fetch_prepared if prepares else self._fetch
            return await fetch(statement, seconds)

        async with nullcontext() if is_urgent else self._queue, self._lock:
            try:
                await self._listen(seconds)
                if lock_wait_ms is not None:  # see `OwnConnection.start`
                    await begin()
                result = await perform_async(operation, execute)
                if begun:
                    async with asyncio.timeout(seconds):
                        await self._connection.execute("COMMIT")
                    if self._lacks_standby:
                        raise failures.lacks_standby(self._tables)
                    await self._listen(seconds)  # the connection may be new
            except BaseException as error:
                await self._abandon(error, seconds)
                if isinstance(error, ASYNCPG_FAILURES):
                    if failures.is_lost(error):
                        self.interrupted_at = clock.source.monotonic()
                    raise failures.explained(error, self._tables, self._place) from error
                raise
            self._expire_later()
            return result

    async def _read_directly(self, statement: Sql, seconds: float) -> Rows | None:
        """Run a query outside a transaction. Return None if the query needs a transaction."""
        if not (self._reads_directly and statement.text in self._described):
            return None
        try:
            rows = await self._fetch(statement, seconds)
            # After a failover, the former primary may keep answering queries as a read-only server.
            # So we disconnect if the server has become read-only.
            if not is_read_only(self._connection):
                return rows
        except ASYNCPG_FAILURES as error:
            if failures.is_lost(error):
                self.interrupted_at = clock.source.monotonic()
        self._disconnect()
        return None

    async def _abandon(self, error: BaseException, seconds: float) -> None:
        """End the transaction that `error` has interrupted."""
        is_rolled_back = False
        try:
            # A locked row says nothing against the connection, and may be met again and again. So
            # it must not cost a new login each time.
            if self._connection is not None and failures.is_locked(error):
                with suppress(*ASYNCPG_FAILURES):
                    async with asyncio.timeout(seconds):
                        await self._connection.execute("ROLLBACK")
                    is_rolled_back = True
        finally:
            if is_rolled_back:
                self._expire_later()
            else:
                # Disconnecting rolls the transaction back, without waiting for a standby or for a
                # server that may be gone.
                self._disconnect()

    async def _listen(self, seconds: float) -> None:
        can = self._connection is not None and not self.has_pooler
        if can and self.listener and not await self.listener.attach(self._connection, seconds):
            self._disconnect()

    async def _fetch(self, statement: Sql, seconds: float) -> Rows:
        text, known = statement.text, self._described
        async with asyncio.timeout(seconds):
            known[text] = known.pop(text, None) or await self._connection.prepare(text, name="")
            rows = await known[text].fetch(*statement.values)
        if len(known) > _MAX_CACHED_STATEMENTS:
            del known[next(iter(known))]
        return [tuple(row) for row in rows]

    async def _fetch_prepared(self, statement: Sql, seconds: float) -> Rows:
        text, known = statement.text, self._prepared
        async with asyncio.timeout(seconds):
            if text not in known:
                name = f"ciphermq_{next(self._statement_numbers)}"
                known[text] = await self._connection.prepare(text, name=name)
            rows = await known[text].fetch(*statement.values)
        return [tuple(row) for row in rows]

    def create_tables(self) -> Operation[None]:
        yield from self._tables.create()
        if self._dropped_schema:
            yield from self._tables.note_used_for(self._dropped_schema)

    def _set_up(self, creating: bool) -> Operation[None]:
        for setting in self._local.items():
            yield Sql("SELECT set_config($1::text, $2::text, true)", *setting)
        if creating and (self._inherits_options or "search_path" in self._local):
            yield from self._tables.check_not_left_behind()
        if not self._checked and not creating:
            yield from self._tables.check()
            self._checked = True

    def _begin_sql(self, seconds: float, lock_wait_ms: int | None) -> str:
        # The server's timeouts release our locks if this process or its machine freezes.
        most = min(max(1, int(seconds * 1000)), 2**31 - 1)
        of_start = ""
        if lock_wait_ms is not None:
            of_start = f" set_config('lock_timeout', '{lock_wait_ms}', true),"
            if not self.has_pooler:
                of_start += _LASTING_PLANS
        return (
            "BEGIN ISOLATION LEVEL READ COMMITTED;"
            f" SELECT set_config('statement_timeout', '{most}', true),{of_start}"
            # JIT compilation takes longer than any of our statements, so turn it off. The setting
            # lasts for the whole session, so that it also covers our reads outside a transaction.
            # Behind a pooler, which shares the session with others, it lasts only for this
            # transaction.
            f" set_config('jit', 'off', {self.has_pooler}),"
            f" set_config('idle_in_transaction_session_timeout', '{most}', true), {DURABLE}"
        )

    async def _begin(self, seconds: float, lock_wait_ms: int | None) -> None:
        if self._connection is not None:
            try:
                async with asyncio.timeout(seconds):
                    await self._connection.execute(self._begin_sql(seconds, lock_wait_ms))
                if not is_read_only(self._connection):
                    return
            except ASYNCPG_FAILURES:
                pass
            self.interrupted_at = clock.source.monotonic()
            self._disconnect()
        await self._connect()
        async with asyncio.timeout(seconds):
            await self._connection.execute(self._begin_sql(seconds, lock_wait_ms))

    async def _connect(self) -> None:
        self._described, self._prepared, self._lacks_standby = {}, {}, False
        try:
            # We cache statements ourselves, because a pooler would not keep asyncpg's named ones.
            login = partial(self._login.asyncpg, self._tables, prepares=False)
            self._connection, session = await self._login.shortage.connect_async(login)
        except InboxError, StoreError:
            self.interrupted_at = clock.source.monotonic()
            raise
        self._connection.add_log_listener(self._notice)
        self.has_connected, self._place, self._local = True, session.place, session.local
        self._inherits_options, self.has_pooler = session.inherits_options, session.has_pooler
        self._dropped_schema = session.dropped_schema
        # Sending a read-only query without a transaction saves round trips. But the query then runs
        # at the session's default isolation level, and a serialisable query could make the
        # application's transactions fail. It would also lack the role and search path in `_local`,
        # which each of our transactions sets.
        self._reads_directly = not session.is_serialisable and not self._local

    def _notice(self, _connection: object, notice: Any) -> None:
        self._lacks_standby |= notice.server_source_function == STANDBY_WAIT

    def _disconnect(self) -> None:
        connection, self._connection, self._checked = self._connection, None, False
        self._described, self._prepared = {}, {}
        if connection is not None:
            connection.terminate()


@contextmanager
def _untraced() -> Iterator[None]:
    """Keep OpenTelemetry's instrumentation for asyncpg from making a trace of each poll."""
    # An application that has not imported OpenTelemetry has no spans to suppress.
    if "opentelemetry.context" not in sys.modules:
        yield
        return
    from opentelemetry import context

    token = context.attach(context.set_value("suppress_instrumentation", True))
    try:
        yield
    finally:
        context.detach(token)


_connections: weakref.WeakSet[OwnConnection] = weakref.WeakSet()


def close_all() -> None:
    """Close every connection of this process, so that a test's database can be dropped."""
    for connection in list(_connections):
        connection.close()
