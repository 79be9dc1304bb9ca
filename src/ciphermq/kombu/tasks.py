"""Celery tasks that are sent in the caller's transaction, and have their effect exactly once.

A call adds the task's message to an Outbox, where the transport would have published it. A worker
runs the task in a transaction that begins with the message's entry in an Inbox. The entry's key is
the verified sender and the message's id, not the task's id, which a retry keeps.

A retry is another message, so an Inbox can't tell that it replaces the first. If it were published
at once, a crash before the ack would have both run. So the retry is added to the Outbox in a
transaction that has the first message's entry and nothing of its effect.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from ciphermq._common.installed import needing
from ciphermq._common.telemetry import get_logger
from ciphermq.client.database import failures
from ciphermq.client.database.drivers import ApplicationSide
from ciphermq.client.inbox.postgres_tables import TABLES as INBOX_TABLES
from ciphermq.client.outbox.postgres_tables import TABLES as OUTBOX_TABLES
from ciphermq.errors import InboxError, StoreError, UsageError
from ciphermq.kombu import celery_hooks
from ciphermq.kombu.connection import read_settings
from ciphermq.kombu.payload import decode_origin, encode
from ciphermq.kombu.publishing import timing

with needing("a Celery task"):
    from celery import Task
    from celery.exceptions import Ignore, Reject, Retry

    from kombu import Producer

if TYPE_CHECKING:
    from ciphermq.client.inbox.postgres_inbox import PostgresInbox
    from ciphermq.client.outbox.postgres_outbox import PostgresOutbox

__all__ = ["TransactionalTask"]

TASK_REQUEUE_PAUSE: Final = 5.0  # limit
"""How long a Celery task whose database is unavailable waits before it is requeued. Without that, a
failover would use up its delivery attempts."""

_SUCCESSORS: Final = "ciphermq_successors"
"""The attribute of a running task's request that collects the messages with the same task id."""

_SENDING: Final = ApplicationSide(OUTBOX_TABLES)
_RECEIVING: Final = ApplicationSide(INBOX_TABLES)

_log = get_logger("client.kombu")


class TransactionalTask(Task):
    """The base of Celery tasks that are sent in a transaction, and whose effect happens once.

    Make a subclass that sets `database`, `outbox` and `inbox`, and give it to `app.task` as `base`.
    `delay` and `apply_async` then add the task to the Outbox, in the open transaction.

    A worker runs the task inside a transaction, which the task must neither commit nor roll back.
    If the task returns or raises `Ignore`, that is committed. A duplicate is ignored. A task that
    fails is rolled back and becomes a dead letter, unless the database was unavailable or reported
    a conflict: then it is requeued.

    Attributes:
        database: The present thread's connection: Django's `connection`, a `scoped_session` of
            SQLAlchemy, or a property that returns a psycopg connection. For a call, the option
            `database` of `apply_async` can name another.
        outbox: The `PostgresOutbox` for calls and retries.
        inbox: The `PostgresInbox` that the workers share.
        acks_late: True: a message stays with the broker until its transaction is committed.
        reject_on_worker_lost: True: the task of a killed process is requeued.
        acks_on_failure_or_timeout: False: a failed task becomes a dead letter.
        ignore_result: True, since with `rpc://` a call needs the broker to declare a queue.
    """

    database: Any = None
    outbox: PostgresOutbox | None = None
    inbox: PostgresInbox | None = None

    acks_late = True
    reject_on_worker_lost = True
    acks_on_failure_or_timeout = False
    ignore_result = True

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
            task_id: The task's id. None: a new one.
            producer: Celery's producer, which only a result backend uses here.
            *more: Celery's further positional options.
            database: The connection that has the transaction. None: that of the class.
            **options: Celery's options, such as `countdown` and `queue`.

        Returns:
            Celery's `AsyncResult`.

        Raises:
            UsageError: The connection is in autocommit mode and has no open transaction, or an
                attribute of the class is not set.
            BatchTooLarge: The task's message has more than 1 MiB.
            StoreError: The database is down, or a table or a right is missing.
        """
        call = partial(super().apply_async, args, kwargs, task_id)
        if self.app.conf.task_always_eager:
            return call(producer, *more, **options)
        if options.get("connection") is not None:
            raise UsageError(
                "the option `connection` would send the task past the Outbox: give the database's "
                "connection as `database`"
            )
        connection = self._required("database") if database is None else database
        running = self.app.current_worker_task
        successors = getattr(running.request, _SUCCESSORS, None) if running else None
        # No application is there to commit what Celery calls by itself: the next task of a chain,
        # after the last one has ended, and a task of `celery beat`.
        by_celery = running is not None or (producer is not None and not options.get("group_id"))

        def publish(message: dict[str, Any], exchange: str, key: str) -> None:
            add = self._adding(connection, message, exchange, key)
            if successors is not None and task_id == running.request.id:
                successors.append(add)
                return
            alone = by_celery and database is None and not _SENDING.in_transaction(connection)
            with _SENDING.transaction(connection) if alone else nullcontext():
                add()

        with self.app.producer_or_acquire(producer) as real:
            return call(_OutboxProducer(real, publish), *more, **options)

    def _adding(
        self, connection: object, message: dict[str, Any], exchange: str, key: str
    ) -> Callable[[], object]:
        """The call that adds a message to the Outbox, with the transport's names and format."""
        outbox, conf = self._required("outbox"), self.app.conf
        settings = read_settings(conf.broker_write_url or conf.broker_url or "")
        message["properties"]["delivery_info"] = {"exchange": exchange, "routing_key": key}
        ttl, due = timing(message)
        return partial(
            outbox.add,
            connection,
            encode(message),
            to=settings.to or outbox.sender,
            exchange=exchange and settings.prefix + exchange,
            routing_key=key if exchange else settings.prefix + key,
            ttl=ttl,
            at=due,
        )

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        request = self.request
        if request.called_directly or request.is_eager:
            return super().__call__(*args, **kwargs)
        if hasattr(request, _SUCCESSORS):  # it calls itself, inside its transaction
            return self.run(*args, **kwargs)
        successors: list[Callable[[], object]] = []
        setattr(request, _SUCCESSORS, successors)
        try:
            return self._run_once(partial(self.run, *args, **kwargs), successors)
        except Exception as error:
            conflict = failures.sqlstate(error) in failures.CONFLICTS
            if not conflict and not self._is_outage(error):
                raise
            _log.warning(
                "a task is requeued, since its transaction has failed",
                task=self.name,
                reason=failures.reason(error),
            )
            time.sleep(0 if conflict else TASK_REQUEUE_PAUSE)
            raise Reject(failures.reason(error), requeue=True) from error
        finally:
            delattr(request, _SUCCESSORS)

    def _run_once(self, run: Callable[[], Any], successors: list[Callable[[], object]]) -> Any:
        result, ending = None, None
        try:
            with self._once(successors):
                try:
                    result = run()
                except Ignore as ignored:  # `replace` ends so
                    ending = ignored
        except Retry:
            if successors:
                with self._once(successors):
                    pass
            raise
        if ending is not None:
            raise ending
        return result

    @contextmanager
    def _once(self, successors: list[Callable[[], object]]) -> Iterator[None]:
        """Commit the block with the message's Inbox entry and its successors. Raises `Ignore` if
        the entry is there."""
        connection, inbox = self._required("database"), self._required("inbox")
        origin = (getattr(self.request, "properties", None) or {}).get(celery_hooks.ORIGIN)
        if origin is None:
            raise UsageError(f"{self.name} is a TransactionalTask, so its broker must be cmq://")
        with _RECEIVING.transaction(connection):
            if not inbox.claim(connection, *decode_origin(origin)):
                raise Ignore
            yield
            for add in successors:
                add()

    def _is_outage(self, error: Exception) -> bool:
        """Whether the database failed, and not the task."""
        if isinstance(error, InboxError | StoreError):
            return error.temporary or isinstance(error, InboxError)
        return self.inbox is not None and self.inbox.is_outage(error)

    def _required(self, name: str) -> Any:
        if (value := getattr(self, name)) is None:
            raise UsageError(f"the task {self.name} has no `{name}`: set it in its base class")
        return value


class _OutboxProducer:
    """Takes the place of Kombu's producer in one call. It is also the channel of a real one, which
    serialises and compresses."""

    def __init__(self, real: Any, publish: Callable[[dict[str, Any], str, str], None]) -> None:
        self._real = real
        self._publish = publish

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def publish(self, body: Any, **options: Any) -> None:
        # This event would announce a task that may be rolled back.
        if options.get("routing_key") == "task.sent" and isinstance(body, dict) and "type" in body:
            return
        # Workers declare their queues. Until one has, the relay holds the task.
        options |= {"declare": None, "retry": False}
        Producer(self, auto_declare=False).publish(body, **options)

    def prepare_message(
        self,
        body: bytes | str,
        priority: int | None,
        content_type: str,
        content_encoding: str,
        headers: dict[str, Any],
        properties: dict[str, Any],
    ) -> dict[str, Any]:
        return {
            "body": body,
            "content-encoding": content_encoding,
            "content-type": content_type,
            "headers": headers,
            "properties": {"priority": priority or 0, **properties},
        }

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any
    ) -> None:
        self._publish(message, exchange or "", routing_key or "")
