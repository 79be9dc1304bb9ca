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
"""The name of an attribute on an ordinary task's request. It records the transaction that the
task's latest call of a `TransactionalTask` has joined."""

_SENDING: Final = ApplicationSide(TABLES)

_log = get_logger("client.kombu")


@dataclass
class TaskTransaction:
    """The transaction in which a worker runs a `TransactionalTask`."""

    task: Any
    connection: object
    retries: list[AddTask] = field(default_factory=list)
    """Functions that add the task's retries, which are messages with the task's own id. They are
    called last, because a retry rolls back the rest of the task's work."""
    too_large: list[Callable[[], None]] = field(default_factory=list)
    """Functions that publish, after the commit, the follow-ups that are too large for the Outbox.

    Only an ordinary task, which is no `TransactionalTask`, is published in this way.
    """
    returned: bool = False
    """Whether the task's body has just returned.

    Every task that is sent while this is True follows from that result, as a callback or a chain's
    next step does.
    """
    committed: bool = False

    def note_commit(self) -> None:
        """Record that the transaction has committed, so later errors can't undo the task."""
        self.committed = True

    def store(self, task_id: str | None) -> StoreTask:
        """Return a function that adds the task `task_id` to the Outbox in this transaction."""
        if task_id == self.task.request.id:
            return self.retries.append
        return for_caller(self.connection)


def transaction_followed_by(name: str, options: Mapping[str, Any]) -> TaskTransaction | None:
    """Return the running task's transaction if the task `name` is its follow-up, or else None.

    A follow-up is a task that Celery sends because another has run, such as a chain's next step.
    """
    found: TaskTransaction | None = celery_hooks.transaction.get()
    if found is not None and (found.returned or follow_ups.kind_of(found.task, name, options)):
        return found
    return None


def for_caller(connection: object) -> StoreTask:
    """Return a function that stores a task in the transaction that the caller commits."""
    return lambda add: add(connection)


def choose(running: Any, connection: object, name: str, options: Mapping[str, Any]) -> StoreTask:
    """Return the function that stores the task `name` in the right transaction for its caller.

    Periodic tasks and follow-ups, such as a chain's next step, get a transaction of their own.
    Calls in a worker or by Celery join an open transaction if there is one. Other calls always use
    the caller's transaction. `running` is the task that the worker is running, or None.
    """
    periodic = running is None and (options.get("headers") or {}).get("celery_beat_task")
    if periodic or follow_ups.kind_of(running, name, options):
        return partial(_add_and_commit, connection)
    # Recognise Celery's own calls outside a task. The errbacks that a worker's main process sends
    # for a killed task have a `root_id`, and a scheduler passes a producer.
    by_celery = options.get("root_id") or (options["producer"] and not options.get("group_id"))
    if running is not None or by_celery:
        return partial(_join_or_commit, running, connection)
    return for_caller(connection)


def _add_and_commit(connection: object, add: AddTask) -> None:
    if _SENDING.in_transaction(connection):
        # A transaction is open, perhaps only because of a query. Nobody will commit it, and we must
        # not. So commit the task on the Outbox's own connection.
        add(None)
        return
    with _SENDING.transaction(connection):
        add(connection)


def _join_or_commit(running: Any, connection: object, add: AddTask) -> None:
    if not _SENDING.in_transaction(connection):
        _add_and_commit(connection, add)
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
