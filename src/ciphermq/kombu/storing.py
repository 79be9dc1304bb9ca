"""Chooses the transaction in which a call of a `TransactionalTask` is added to the Outbox."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from celery import signals

from ciphermq._common.telemetry import get_logger
from ciphermq.client.database.application import ApplicationSide
from ciphermq.client.database.operations import query
from ciphermq.client.outbox.postgres.postgres_tables import TABLES
from ciphermq.kombu import celery_hooks, eager, follow_ups
from ciphermq.kombu.outbox_producer import AddTask

StoreTask = Callable[[AddTask], None]

_JOINED: Final = "ciphermq_joined"
"""The attribute of an ordinary task's request with the transaction of its latest call."""

_SENDING: Final = ApplicationSide(TABLES)

_log = get_logger("client.kombu")


@dataclass
class TaskTransaction:
    """The transaction in which a worker runs a `TransactionalTask`."""

    task: Any
    connection: object
    retries: list[AddTask] = field(default_factory=list)
    """Messages with the task's own id. They are added last, since a retry rolls back the rest."""
    too_large: list[Callable[[], None]] = field(default_factory=list)
    """Functions that publish the ordinary follow-ups which don't fit the Outbox."""
    returned: bool = False
    """Whether the task's body has just returned, so that all calls are its successors."""
    committed: bool = False

    def note_commit(self) -> None:
        """Record that later errors can't undo the task."""
        self.committed = True

    def store(self, task_id: str | None) -> StoreTask:
        """Store a follow-up in this transaction."""
        if task_id == self.task.request.id:
            return self.retries.append
        return for_caller(self.connection)


def transaction_followed_by(name: str, options: Mapping[str, Any]) -> TaskTransaction | None:
    """The transaction of the running task, if the task `name` is its follow-up."""
    found: TaskTransaction | None = celery_hooks.transaction.get()
    if found is not None and (found.returned or follow_ups.kind_of(found.task, name, options)):
        return found
    return None


def for_caller(connection: object) -> StoreTask:
    """Store a task in a transaction that its caller commits."""
    return lambda add: add(connection)


def choose(running: Any, connection: object, name: str, options: Mapping[str, Any]) -> StoreTask:
    """Store the task `name` as its caller needs it. `running` is the worker's task, or None."""
    periodic = running is None and (options.get("headers") or {}).get("celery_beat_task")
    if periodic or follow_ups.kind_of(running, name, options):
        return partial(_add_alone, connection)
    # A worker's main process sends the errbacks of a killed task, and a scheduler has a producer.
    by_celery = options.get("root_id") or (options["producer"] and not options.get("group_id"))
    if running is not None or by_celery:
        return partial(_join_or_add_alone, running, connection)
    return for_caller(connection)


def _add_alone(connection: object, add: AddTask) -> None:
    if _SENDING.in_transaction(connection):
        # A mere query may have begun it. Nobody will commit it, and it is not ours to commit.
        add(None)
        return
    with _SENDING.transaction(connection):
        add(connection)


def _join_or_add_alone(running: Any, connection: object, add: AddTask) -> None:
    if not _SENDING.in_transaction(connection):
        _add_alone(connection, add)
        return
    add(connection)
    ordinary = running and not running.request.is_eager and celery_hooks.transaction.get() is None
    if ordinary and not eager.is_django(connection):
        setattr(running.request, _JOINED, (connection, _transaction_id(connection)))


def _transaction_id(connection: object) -> object:
    return _SENDING.run(connection, query("SELECT txid_current_if_assigned()"))


def _warn_if_uncommitted(sender: Any, **_: object) -> None:
    connection, joined = getattr(sender.request, _JOINED, (None, None))
    if joined and _SENDING.in_transaction(connection) and _transaction_id(connection) == joined:
        _log.warning(
            "a task has returned without committing its call of a TransactionalTask, which is "
            "sent only after that commit",
            task=sender.name,
        )


signals.task_success.connect(_warn_if_uncommitted)
