"""Celery tasks that are sent in the caller's transaction, and have their effect exactly once.

Calling such a task adds its message to an Outbox instead of publishing it. A worker runs the task
in a transaction that first records the message in an Inbox. The Inbox entry's key is the verified
sender and the message's id. The task's id can't be the key, because a retry keeps that id.

A retry is a new message, so an Inbox can't tell that it replaces the original. If the retry were
published at once, a crash before the original's ack would make both messages run. So the task's
work is rolled back, and a second transaction both records the original in the Inbox and adds the
retry to the Outbox.

Celery would send a chain's next step and the callbacks after the commit. A crash in between would
lose them for good, because the redelivered task is a duplicate and doesn't run again. So these
follow-ups are added to the Outbox in the task's transaction. The exception is a follow-up that is
an ordinary task and is too large for the Outbox: it is published after the commit.

With receipts, a worker sends the receipt "rejected" for a `TransactionalTask` that has failed. It
sends "done" for any other task that it acks, even a revoked or expired task. Workers report no
gaps.

A task that returns while a generator is suspended inside Django's `atomic` is rolled back, and
becomes a dead letter. A call that is added to the Outbox causes no ``task-sent`` event. But if the
result backend polls for chords, its ``celery.chord_unlock`` task is sent at once.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import cached_property, partial, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from ciphermq._common import django_connections
from ciphermq._common.installed import needing
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.client.inbox.postgres_tables import TABLES as INBOX_TABLES
from ciphermq.database import failures
from ciphermq.database.application import ApplicationSide
from ciphermq.errors import BatchTooLarge, InboxError, StoreError, UsageError
from ciphermq.kombu import celery_hooks, eager
from ciphermq.kombu.outbox_producer import OutboxProducer
from ciphermq.kombu.payload import decode_origin

with needing("a Celery task"):
    from celery import Task, signals, signature
    from celery.app.task import Context
    from celery.exceptions import Ignore, Reject, Retry
    from celery.local import Proxy

    from ciphermq.kombu import follow_ups, storing

if TYPE_CHECKING:
    from ciphermq.client.inbox.postgres_inbox import PostgresInbox
    from ciphermq.client.outbox.postgres.postgres_outbox import PostgresOutbox

__all__ = ["TransactionalTask"]

TASK_REQUEUE_PAUSE: Final = 5.0  # limit
"""How long a Celery task whose database has failed waits before it is requeued."""

_MAPS: Final = ("celery.map", "celery.starmap", "celery.chunks")
"""Celery's built-in tasks that call another task as a function."""

_RECEIVING: Final = ApplicationSide(INBOX_TABLES)

_log = get_logger("client.kombu")


class TransactionalTask(Task):
    """The base of Celery tasks that are sent in a transaction, and whose effect happens once.

    Make a subclass that sets `database`, `outbox` and `inbox`, and give it to `app.task` as `base`.
    `delay` and `apply_async` then add the task to the Outbox, in the open transaction.

    A worker runs the task inside a transaction, which the task must neither commit nor roll back.
    If the task returns, the transaction is committed together with the task's callbacks and the
    next step of its chain. If the task raises `Ignore`, the transaction is committed, but the
    callbacks and the next step are not sent. A duplicate of a task is ignored. A task that fails is
    rolled back and becomes a dead letter. If the cause was a database outage or conflict, the task
    is requeued instead. An eager task runs in a savepoint of its caller's transaction.

    An outage of the database counts no delivery attempt, but a conflict does. A task that exceeds
    its hard `time_limit` is requeued too, whereas a `soft_time_limit` makes it fail. A retry goes
    through the Outbox. An error in an `on_commit` hook is only logged.

    A call from inside a task joins that task's open transaction, which an ordinary task must commit
    itself. With SQLAlchemy or psycopg, even a query opens a transaction. If none is open there, the
    call is committed at once. An errback that Celery calls directly runs in its own transaction.

    A next step of over 1 MiB doesn't fit into the Outbox. If that step is an ordinary task or a
    chord's result, it is sent after the commit, with a warning, and a crash in between loses it. If
    it is a `TransactionalTask`, the first task fails.

    Sending such a task through `map`, `starmap` or `chunks` raises `UsageError`. Use a `group`
    instead.

    Attributes:
        database: The current thread's connection: Django's `connection`, a `scoped_session` of
            SQLAlchemy, or a property that returns a psycopg connection. A single call can use
            another connection through the option `database` of `apply_async`.
        outbox: The `PostgresOutbox` for calls and retries.
        inbox: The `PostgresInbox` that the workers share.
        acks_late: True, so that a message stays with the broker until its transaction is committed.
        reject_on_worker_lost: True, so that the task of a killed process is requeued.
        retry_on_worker_lost: False, because a killed process may already have committed its task.
        acks_on_failure_or_timeout: False, so that a failed task becomes a dead letter.
        ignore_result: True, because with `rpc://` each call would need the broker, to declare a
            result queue.
        Request: Celery's request class. If you replace it, database outages count as delivery
            attempts.
    """

    database: Any = None
    outbox: PostgresOutbox | None = None
    inbox: PostgresInbox | None = None

    acks_late = True
    reject_on_worker_lost = True
    retry_on_worker_lost = False
    acks_on_failure_or_timeout = False
    ignore_result = True
    Request = "ciphermq.kombu.outages:OutageRequest"

    @classmethod
    def bind(cls, app: Any) -> Any:
        """Bind the task to its application. Celery calls this.

        Args:
            app: The Celery application.

        Returns:
            The application.
        """
        if not issubclass(type(app), Proxy):  # Celery binds a base class to the proxy `current_app`
            celery_hooks.wrap_send_task(app, _send_task)
        if app.finalized:
            _ack_chord_parts_late(app)
        app.on_after_finalize.connect(_ack_chord_parts_late)
        return super().bind(app)

    def apply_async(
        self,
        args: Any = None,
        kwargs: Any = None,
        task_id: str | None = None,
        producer: Any = None,
        *more: Any,
        database: Any = None,
        **options: Any,
    ) -> Any:
        """Add the task to the Outbox, in the open transaction.

        Args:
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
            task_id: The task's id, or None to generate one.
            producer: Celery's producer, which only a result backend uses here.
            *more: Celery's further positional options.
            database: The connection that has the transaction, or None for the class's `database`.
            **options: Celery's options, such as `countdown` and `queue`.

        Returns:
            Celery's `AsyncResult`.

        Raises:
            UsageError: The connection is in autocommit mode and has no open transaction, an
                attribute of the class is not set, or an option would break the guarantee.
            BatchTooLarge: The task's message has more than 1 MiB.
            StoreError: The database is down, or a table or a privilege is missing.
        """
        call = partial(super().apply_async, args, kwargs, task_id)
        running = self.app.current_worker_task
        if self.app.conf.task_always_eager:
            if database is None and running is None:
                eager.begin_as_a_call_would(self.database)
            return call(producer, *more, **options)
        self._check_options(options)
        if options.get("chord"):  # most result backends find a chord's members by their results
            options["ignore_result"] = False
        outbox = self._required("outbox")
        sent_with = options | {"task_id": task_id, "producer": producer}
        connection = self._required("database") if database is None else database
        transaction = storing.transaction_followed_by(self.name, sent_with)
        if transaction is not None:
            store = transaction.store(task_id)
            # The task being sent is a follow-up of the running task, such as its chain's next step,
            # so it is stored in the running task's transaction. The follow-up's own Outbox may be
            # in another database, so use the running task's Outbox.
            if connection is not transaction.connection:
                outbox = transaction.task._required("outbox")  # noqa: SLF001
        elif database is not None:
            store = storing.for_caller(connection)
        else:
            store = storing.choose(running, connection, self.name, sent_with)
        with self.app.producer_or_acquire(producer) as real:
            return call(OutboxProducer(self.app, real, outbox, store), *more, **options)

    def delay_on_commit(self, *args: Any, **kwargs: Any) -> None:
        """Call `apply_async_on_commit` with the task's arguments.

        Args:
            *args: The task's positional arguments.
            **kwargs: The task's keyword arguments.
        """
        self.apply_async_on_commit(args, kwargs)

    def apply_async_on_commit(self, *args: Any, **options: Any) -> None:
        """Call `apply_async`. This replaces the method that Celery offers in Django projects.

        If no Django transaction is open, the task is added to the Outbox in a transaction of its
        own, which commits at once.

        Args:
            *args: The positional arguments of `apply_async`.
            **options: The keyword arguments of `apply_async`.
        """
        call = partial(self.apply_async, *args, **options)
        is_eager = self.app.conf.task_always_eager
        connection = options.get("database") or self.database
        if not eager.is_django(connection) or (connection.in_atomic_block and not is_eager):
            call()
            return
        django = import_module("django.db.transaction")
        # If the task's database has no open transaction, the caller may still have one on Django's
        # default database. In that case, add the task after that transaction commits.
        using = connection.alias if connection.in_atomic_block else None
        django.on_commit(django.atomic(connection.alias)(call), using)

    def _check_options(self, options: Mapping[str, Any]) -> None:
        if options.get("connection") is not None:
            raise UsageError(
                "the option `connection` would send the task past the Outbox: give the database's "
                "connection as `database`"
            )
        if not self.acks_late:
            raise UsageError(
                f"{self.name} is a TransactionalTask, and would be lost if its worker failed "
                "before the commit: remove `acks_late=False`"
            )
        if self.retry_on_worker_lost:
            raise UsageError(
                f"{self.name} is a TransactionalTask, and would have its effect twice if its "
                "worker failed after the commit: remove `retry_on_worker_lost`"
            )

    # --- running ------------------------------------------------------------------------------

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self.request.is_eager:
            return self._execute(super().__call__, *args, **kwargs)
        if not self.request.called_directly:
            return self._execute(self.run, *args, **kwargs)
        running = self.app.current_worker_task
        if running is not None and running.name in _MAPS:
            raise _map_refused(running.name, self.name)
        # Celery calls some errbacks as plain functions, with the failed task's request as the first
        # argument, and commits nothing afterwards. So if this task is called as such an errback,
        # run it in a transaction.
        failed = args[0] if args and isinstance(args[0], Context) else None
        if failed is None:
            block: Any = nullcontext()
        elif failed.is_eager:
            block = eager.atomic(self.database)
        else:
            connection = self._required("database")
            is_own = running is not None and running.request.id == failed.id
            has_ended = is_own and celery_hooks.transaction.get() is None
            if has_ended and _RECEIVING.in_transaction(connection):
                # The failed task has left a transaction open, perhaps only through a query. Roll it
                # back, so that the errback starts a new transaction.
                connection.rollback()
            block = _RECEIVING.transaction(connection)
        with block:
            return super().__call__(*args, **kwargs)

    def _execute(self, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        request, body = self.request, partial(run, *args, **kwargs)
        if request.is_eager:
            return _commit_also_if_ignored(eager.atomic(self.database), body)
        if request.called_directly or celery_hooks.transaction.get() is not None:
            return body()  # a direct or recursive call, which needs no transaction of its own
        transaction = storing.TaskTransaction(self, None)
        token = celery_hooks.transaction.set(transaction)
        try:
            transaction.connection = self._required("database")
            return self._run_once(body, transaction)
        except Ignore, Reject, Retry:
            raise
        except Exception as error:
            self._requeue_if_database_failed(error)
            raise
        finally:
            celery_hooks.transaction.reset(token)

    def _run_once(self, body: Callable[[], Any], transaction: storing.TaskTransaction) -> Any:
        def with_successors() -> Any:
            # An `atomic` block that is left open on another database must fail the task before its
            # commit, or the task would count as done without that block's writes.
            result = django_connections.call_ending_blocks(body, successes=(Ignore,))
            transaction.returned = True
            follow_ups.send_successors(self, result)
            # Django's `on_commit` hooks run next. Clear the flag, or any task that a hook sends
            # would be mistaken for a callback or the next chain step of this task.
            transaction.returned = False
            return result

        def in_transaction() -> Any:
            return _commit_also_if_ignored(self._inbox_transaction(transaction), with_successors)

        try:
            # A block that is left open on the task's own database makes the commit fail, but keeps
            # the connection inside `atomic`, where all later tasks would fail too. If a commit hook
            # leaves a block open, the task is done all the same.
            result = django_connections.call_ending_blocks(in_transaction, lambda: None)
        except Retry:
            transaction.too_large.clear()
            if transaction.retries:
                with self._inbox_transaction(transaction):
                    pass
            raise
        # The callbacks and the next chain step are in the Outbox now, so Celery must not send them
        # again. A subclass's `__call__` may have pushed a copy of the request on top of the one
        # that Celery reads, so remove them from every request on the stack.
        for request in self.request_stack.stack:
            follow_ups.forget_successors(request)
        return result

    @contextmanager
    def _inbox_transaction(self, transaction: storing.TaskTransaction) -> Iterator[None]:
        """Run the block in a transaction that also records the task's message in the Inbox.

        If the task has asked for a retry, the same transaction adds the retry to the Outbox. If the
        Inbox already has the message, the block is skipped and `Ignore` is raised.
        """
        connection, inbox = transaction.connection, self._required("inbox")
        origin = (getattr(self.request, "properties", None) or {}).get(celery_hooks.ORIGIN)
        if origin is None:
            raise UsageError(f"{self.name} is a TransactionalTask, so its broker must be cmq://")
        is_new = False

        def note_commit() -> None:
            if is_new:
                transaction.note_commit()

        try:
            # Commit even if the Inbox reports a duplicate. Another transaction wrote the Inbox
            # entry, and that write may not be durable yet. Our commit makes it durable before the
            # message is acked.
            with _RECEIVING.transaction(connection, note_commit):
                if is_new := inbox.claim(connection, *decode_origin(origin)):
                    yield
                    for add in transaction.retries:
                        add(connection)
        except Exception:
            if not transaction.committed:
                raise
            # The task has committed, so this error comes from an `on_commit` hook. Only log it. If
            # it were raised, Celery would call the errbacks of a task that has succeeded.
            _log.exception("a task is done, but its `on_commit` hook has failed", task=self.name)
        self._database_outage.end()
        if not is_new:
            raise Ignore
        for publish in transaction.too_large:
            self._publish_after_commit(publish)

    def _publish_after_commit(self, publish: Callable[[], None]) -> None:
        _log.warning(
            "a follow-up of more than 1 MiB is sent after its task's commit, and is lost if the "
            "worker ends first: pass an id in place of the large value",
            task=self.name,
        )
        # The task has already committed, so keep retrying the publish here. If we requeued the
        # task, the Inbox would drop it as a duplicate, and its follow-ups would never be sent.
        outage = OutageLog(_log, "a task has sent its follow-up", task=self.name)
        while True:
            try:
                publish()
            except BatchTooLarge, UsageError:
                raise
            except Exception as error:  # noqa: BLE001 - Kombu's errors have no common base
                outage.warning("a task waits to send its follow-up", reason=failures.reason(error))
                time.sleep(TASK_REQUEUE_PAUSE)
            else:
                outage.end()
                return

    @cached_property
    def _database_outage(self) -> OutageLog:
        return OutageLog(_log, "a task's database is available again", task=self.name)

    def _requeue_if_database_failed(self, error: Exception) -> None:
        # Imported here because the module imports Celery's worker, which a producer doesn't need.
        from ciphermq.kombu.outages import RejectForOutage

        conflict = failures.sqlstate(error) in failures.CONFLICTS
        inbox, reason = self.inbox, failures.reason(error)
        outage = not conflict and inbox is not None and inbox.is_outage(error, self.request.id)
        ours = isinstance(error, InboxError) or (isinstance(error, StoreError) and error.temporary)
        if conflict or outage or ours or failures.is_database_failure(error):
            # During an outage, tasks fail without end, because no delivery attempt is counted.
            warn = (
                self._database_outage.warning if outage else partial(_log.warning, task=self.name)
            )
            warn("a task is requeued, since its transaction has failed", reason=reason)
            time.sleep(0 if conflict else TASK_REQUEUE_PAUSE)
            raise (RejectForOutage if outage else Reject)(reason, requeue=True) from error

    def _required(self, name: str) -> Any:
        if (value := getattr(self, name)) is None:
            raise UsageError(f"the task {self.name} has no `{name}`: set it in its base class")
        return value


def _commit_also_if_ignored(block: Any, body: Callable[[], Any]) -> Any:
    with block:
        try:
            return body()
        except Ignore as ignored:  # `Task.replace` ends a task by raising Ignore
            ending = ignored
    raise ending


# --- hooks into Celery ----------------------------------------------------------------------------


def _send_task(
    app: Any,
    send: Callable[..., Any],
    /,
    name: str,
    args: Any = None,
    kwargs: Any = None,
    *more: Any,
    **options: Any,
) -> Any:
    """Wrap `send_task` for an application that has a `TransactionalTask`.

    The wrapper raises `UsageError` if a `TransactionalTask` is sent through Celery's `map`,
    `starmap` or `chunks`. And while a `TransactionalTask` runs, the wrapper adds its follow-ups,
    such as its chain's next step, to the Outbox in the running task's transaction.
    """
    for each in ({"task": name, "kwargs": kwargs}, *follow_ups.linked(options)):
        if each["task"] in _MAPS:
            mapped = signature((each["kwargs"] or {}).get("task"), app=app).task
            if isinstance(app.tasks.get(mapped), TransactionalTask):
                raise _map_refused(each["task"], mapped)
    stored = isinstance(options.get("producer"), OutboxProducer)
    transaction = None if stored else storing.transaction_followed_by(name, options)
    if transaction is None:
        return send(name, args, kwargs, *more, **options)
    outbox = transaction.task._required("outbox")  # noqa: SLF001
    store = transaction.store(options.get("task_id"))
    with app.producer_or_acquire(options.pop("producer", None)) as real:
        # This follow-up is an ordinary task, so don't ask its receiver for a receipt. The Outbox
        # resends a message whose receipt is late, and an ordinary task has no Inbox to drop the
        # duplicate, so it would run twice.
        producer = OutboxProducer(
            app, real, outbox, store, receipt=False, too_large=transaction.too_large.append
        )
        return send(name, args, kwargs, *more, producer=producer, **options)


def _map_refused(built_in: str, name: str) -> UsageError:
    return UsageError(
        f"{name} is a TransactionalTask, and `map`, `starmap` and `chunks` would run it inside the "
        f"ordinary task {built_in}, without Outbox and Inbox: send a `group` of its signatures"
    )


def _ack_chord_parts_late(sender: Any, **_: object) -> None:
    if (task := sender.tasks.get(follow_ups.CHORD_PART)) is not None:
        task.acks_late = task.reject_on_worker_lost = True


def _guard_run(task: Any, **_: object) -> None:
    """Wrap `run` in the task's transaction if a subclass overrides `__call__`.

    An overriding `__call__` may call `run` directly, and so bypass the transaction that
    `TransactionalTask.__call__` starts. The example in Flask's manual does that.
    """
    overridden = type(task).__call__ is not TransactionalTask.__call__
    if overridden and isinstance(task, TransactionalTask) and "_ciphermq_run" not in vars(task):
        guarded = wraps(task.run)(partial(task._execute, task.run))  # noqa: SLF001
        task.__dict__.update(run=guarded, _ciphermq_run=True)


signals.task_prerun.connect(_guard_run)
