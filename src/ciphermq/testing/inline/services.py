"""The state of an open `InlineBroker`, and the stand-ins that take over each service's work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Any, Final, NamedTuple, cast

from ciphermq._common import arguments, system
from ciphermq.client.outbox.options import SendOptions
from ciphermq.client.outbox.outcomes.message_states import MessageCopies, MessageState, state_of
from ciphermq.client.receiving.calls.handling import check_result
from ciphermq.database import failures
from ciphermq.errors import UsageError
from ciphermq.protocol import ids
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.service import handlers, outside_writes, stand_in
from ciphermq.service.orm.sources import is_orm
from ciphermq.service.orm.uncommitted_sends import note_cancellation, note_send
from ciphermq.service.service import Service
from ciphermq.service.transactions import ServiceTransaction
from ciphermq.service.unawaited import requiring_await
from ciphermq.testing.engines import in_any_loop
from ciphermq.testing.inline import django_transactions, sending
from ciphermq.testing.inline.call_context import CallContext
from ciphermq.testing.inline.database import InlineDatabase, is_connection
from ciphermq.testing.inline.marks import SendMark
from ciphermq.testing.inline.queues import (
    InlineQueues,
    RecordedSend,
    RecordedWrite,
    not_rolled_back,
)
from ciphermq.testing.inline.sent import SentMessage
from ciphermq.testing.inline.session_commits import require_commit
from ciphermq.testing.inline.sqlite_marks import MarkTable

# ruff: noqa: SLF001 - a service shows its definition only to CipherMQ's own code

_AsyncCall = Callable[[], Coroutine[Any, Any, None]]


class _Lifespan(NamedTuple):
    database: InlineDatabase
    loop: asyncio.AbstractEventLoop
    stopping: asyncio.Event


_lifespans: Final[dict[Service, _Lifespan]] = {}
"""The services whose `lifespan` is open.

All `InlineBroker`s share this dict, because a module-wide `TestClient` keeps a lifespan open across
several tests, each of which has its own broker.
"""


def finish(work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends, without an event loop.

    Django's ORM would refuse to work inside an event loop.
    """
    with suppress(StopIteration):
        work.send(None)


class InlineServices:
    """The state of one open `InlineBroker`.

    Until `close`, each `Service` hands its work to the `InlineService` that `of` returns for it.
    """

    def __init__(self) -> None:
        self.queues = InlineQueues()
        self._services: dict[Service, InlineService] = {}
        outer = (each for each in reversed(stand_in.brokers) if isinstance(each, InlineServices))
        self._outer = next(outer, None)
        self._mark_table = MarkTable()
        django_transactions.adopt_open_blocks()
        stand_in.brokers.append(self)

    def close(self) -> None:
        """Stop taking over the services' work. If this broker is nested, the outer one takes over.

        This also drops the SQLite table in which this broker has tracked which sends committed.
        """
        stand_in.brokers.remove(self)
        self._mark_table.drop()

    def of(self, service: Service) -> InlineService:
        """Return the `InlineService` that works in place of `service`.

        It inherits the database that the test gave to `use` on an enclosing `InlineBroker`.
        """
        if not isinstance(cast("object", service), Service):
            raise arguments.wrong("service", "a `ciphermq.Service`", service)
        if service not in self._services:
            made = InlineService(service, self.queues, self._used_by(service))
            self._services.setdefault(service, made)
        return self._services[service]

    __call__ = of

    def _used_by(self, service: Service) -> InlineDatabase | None:
        if service in self._services:
            return self._services[service].used
        return None if self._outer is None else self._outer._used_by(service)

    def sent(self, service: Service) -> list[SentMessage]:
        """See `InlineBroker.sent`."""
        name = self.of(service).name
        sends = [each for each in self.queues.sends if each.sent.sender == name and each.sent.to]
        return [each.sent for each in not_rolled_back(sends) if each.is_committed]


class InlineService:
    """Does the work of one `Service` while an `InlineBroker` is open: it records the service's
    sends, and calls its functions. This class implements `StandIn`.
    """

    def __init__(self, service: Service, queues: InlineQueues, used: InlineDatabase | None) -> None:
        self.name = service.name
        self.handlers = service._handlers
        self.used = used
        self._service = service
        self._queues = queues
        self._own = InlineDatabase(service._where, service._choose)
        self._started_on: object = None
        """The database in which the `on_start` functions have run."""
        self._sent_at: object = None
        """The database URL of the service's latest send through SQLAlchemy, or None."""
        service._hint.note_run()

    @property
    def database(self) -> InlineDatabase:
        """The database that the test gave to `use`, or else the application's own database."""
        lifespan = _lifespans.get(self._service)
        return self.used or (self._own if lifespan is None else lifespan.database)

    def use(self, where: object) -> None:
        """See `InlineBroker.use`."""
        if sending.is_django(where):
            django_transactions.adopt_open_blocks()
        self.used = self.database.inside(where) if is_connection(where) else self._at(where)

    def _at(self, where: object) -> InlineDatabase:
        return InlineDatabase(where, self._service._chooser(where, None))

    # --- sending --------------------------------------------------------------------------------

    def transaction(self) -> ServiceTransaction:
        """See `Service.transaction`.

        If the service uses no ORM, entering the block first runs the `on_start` functions unless
        they have run already, because they may create the application's tables.
        """
        database = self.database
        return ServiceTransaction(database) if is_orm(database.where) else _AfterStart(self)

    def add(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        """See `ServiceDatabase.add`."""
        send = RecordedSend(self.name, message, options, self._queues.offset_ms)
        send.mark = sending.mark(db)
        return self._record(db, send)

    async def add_async(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        """See `ServiceDatabase.add_async`."""
        send = RecordedSend(self.name, message, options, self._queues.offset_ms)
        send.mark = await sending.mark_async(db)
        return self._record(db, send)

    def _record(self, db: Any, send: RecordedSend) -> str:
        note_send(db)
        self._watch_commit(db, send)
        return self._queues.add(send)

    def cancel(self, db: object, message_id: str) -> bool:
        """See `ServiceDatabase.cancel`."""
        return self._cancel(db, self._find(message_id), sending.mark(db, "cancel"))

    async def cancel_async(self, db: object, message_id: str) -> bool:
        """See `ServiceDatabase.cancel_async`."""
        return self._cancel(db, self._find(message_id), await sending.mark_async(db))

    def _find(self, message_id: str) -> RecordedSend | None:
        return self._queues.by_id.get(ids.message_id(*ids.parse_message_id(message_id)))

    def _cancel(self, db: object, job: RecordedSend | None, mark: SendMark) -> bool:
        if job is None or not job.can_be_cancelled(self.name, self._queues.now_ms()):
            return False
        cancellation = RecordedWrite()
        cancellation.mark = mark
        note_cancellation(db)
        self._watch_commit(db, cancellation)
        job.cancellation = cancellation
        self._queues.cancelled.append(job)
        return True

    def _watch_commit(self, db: Any, write: RecordedWrite) -> None:
        """Tell `write` what counts as its commit if `db` is inside the test's transaction."""
        bound = sending.bound_connection(db)
        known = self.database.test_connection()
        if bound and not known and failures.library(self.database.where) == "sqlalchemy":
            self.use(bound)  # on another connection, handlers would not see the test's rows
        if sending.is_django(db):
            write.is_in_test_transaction = db.in_atomic_block and db.commit_on_exit
            write.is_block_open = django_transactions.watch_own_block(db)
        else:
            write.is_in_test_transaction = bool(bound) or sending.is_on(db, known)
            write.is_block_open = self.database.watch_own_block()
        if bound:
            require_commit(db, write)
        self._sent_at = sending.engine_url(db) or self._sent_at

    def state(self, message_id: str) -> MessageState:
        """See `Service.state`."""
        message_id = ids.message_id(*ids.parse_message_id(message_id))
        send = self._queues.by_id.get(message_id)
        if send is None or send.sent.sender != self.name:
            return state_of(message_id, MessageCopies())
        return send.state(self._queues.now_ms())

    # --- running --------------------------------------------------------------------------------

    @asynccontextmanager
    async def lifespan(self, database: object) -> AsyncIterator[None]:
        """See `Service.lifespan`."""
        service = self._service
        if service in _lifespans:
            raise UsageError(f"the service {self.name!r} is running already")
        chosen = self._own if database is None else self._at(database)
        _lifespans[service] = _Lifespan(chosen, asyncio.get_running_loop(), asyncio.Event())
        try:
            async with self.database.real().pooling(1):
                await self._start(blocks=False)
                yield
        finally:
            del _lifespans[service]

    async def run(self, database: object) -> None:
        """See `Service.run`."""
        async with self.lifespan(database):
            await _lifespans[self._service].stopping.wait()

    def stop(self) -> None:
        """See `Service.stop`."""
        if (lifespan := _lifespans.get(self._service)) is not None:
            lifespan.loop.call_soon_threadsafe(lifespan.stopping.set)

    async def start(self, *, blocks: bool) -> None:
        """Check the handlers and call the `on_start` functions, once for each database."""
        if self._sent_at and not self.used and self.database.differs_from(self._sent_at):
            raise UsageError(
                f"the service {self.name!r} has sent in another database than its `database`, to "
                "which its handlers would write: give the test's own `sessionmaker` or engine to "
                "`use(service, database=…)`"
            )
        real = self.database.real()
        lifespan = _lifespans.get(self._service)
        if real is not self._started_on and not (lifespan and lifespan.database.real() is real):
            await self._start(blocks=blocks)

    async def _start(self, *, blocks: bool) -> None:
        database = self.database

        def plain(function: Callable[[Any], Any]) -> None:
            with (
                database.calling(at_start=True) as db,
                requiring_await(db),
                outside_writes.allowed(),
            ):
                handlers.check_not_coroutine(function, result := function(db))
                check_result(result)

        async def asynchronous(function: Callable[[Any], Any]) -> None:
            async with database.calling_async() as db:
                with requiring_await(db), outside_writes.allowed():
                    await function(db)

        self._service._check_functions(database.real())
        # Mark the service as started before we call the `on_start` functions. They may call
        # `transaction`, which would otherwise start the service again.
        self._started_on = database.real()
        try:
            for it in self._service._on_start:
                await self.call(it, partial(plain, it), partial(asynchronous, it), blocks=blocks)
        except BaseException:
            self._started_on = None
            raise

    async def call(
        self,
        function: Callable[..., Any],
        plain: Callable[[], None],
        asynchronous: _AsyncCall,
        *,
        blocks: bool,
        has_transaction: bool = True,
    ) -> None:
        """Run a handler or an `on_start` function, given as `function`.

        `plain` and `asynchronous` are two wrappers that call `function`. We use `asynchronous` if
        `function` is async, and `plain` otherwise.

        `blocks` is true if the test has called a non-async method, such as `run_until_idle`. This
        coroutine then never suspends, so it can run without an event loop.
        """
        check = self.database.real().check_function if has_transaction else _allow_any_function
        if not handlers.starts_async(function, check):
            plain = partial(CallContext(self.database).run, plain)
            with suppress(handlers.ReturnsCoroutine):
                if not blocks and failures.library(self.database.where) == "django":
                    await import_module("asgiref.sync").sync_to_async(plain)()
                else:
                    plain()
                return
            with handlers.naming(function):
                check(is_async=True)
        asynchronous = partial(CallContext(self.database).run_async, asynchronous)
        # If `Service.lifespan` is open in another event loop, run the function in that loop. The
        # application's pooled connections work only there.
        lifespan = _lifespans.get(self._service)
        running = _running_loop()
        if lifespan and lifespan.loop is not running and lifespan.loop.is_running():
            done = asyncio.run_coroutine_threadsafe(asynchronous(), lifespan.loop)
            if not blocks:
                await asyncio.wrap_future(done)
            done.result()
        elif not blocks:
            await asynchronous()
        elif running is not None:
            raise UsageError(
                f"`{handlers.name_of(function)}` is async, and this call would block its event "
                "loop: await `run_until_idle_async` or `deliver_async`"
            )
        else:
            # We pass a `loop_factory`, because `asyncio.Runner` would otherwise replace the
            # thread's current event loop, which the test may still need.
            runner = asyncio.Runner(loop_factory=system.new_standard_loop)
            with in_any_loop(self.database.where), runner:
                runner.run(asynchronous())


class _AfterStart(ServiceTransaction):
    """A `Service.transaction` block that first runs the service's `on_start` functions, unless they
    have run.
    """

    def __init__(self, service: InlineService) -> None:
        super().__init__(service.database)
        self._service = service

    def __enter__(self) -> Any:
        finish(self._service.start(blocks=True))
        return super().__enter__()

    async def __aenter__(self) -> Any:
        await self._service.start(blocks=False)
        return await super().__aenter__()


def _allow_any_function(*, is_async: bool) -> None:
    """Accept both plain and async functions. This replaces the database's `check_function` for a
    handler with `transaction=False`, which gets no `db`.
    """


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
