"""Chooses the transaction in which a call of a `TransactionalTask` is added to the Outbox."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from celery import signals

from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox.postgres.postgres_tables import TABLES
from ciphermq.database.application import ApplicationSide
from ciphermq.database.operations import query
from ciphermq.kombu import celery_hooks, eager, follow_ups
from ciphermq.kombu.outbox_producer import AddTask

StoreTask = Callable[[AddTask], None]

_JOINED: Final = "ciphermq_joined"
"""The name of an attribute that we set on an ordinary task's request when the task calls a
`TransactionalTask` in an open transaction. The attribute identifies that transaction, so that we
can warn if the task returns without committing it.
"""

_SENDING: Final = ApplicationSide(TABLES)

_log = get_logger("client.kombu")


@dataclass
class TaskTransaction:
    """The transaction in which a worker runs a `TransactionalTask`."""

    task: Any
    connection: object
    retries: list[AddTask] = field(default_factory=list)
    """Functions that each add a retry of this task to the Outbox. They are called only after the
    task has ended, because asking for a retry rolls back the task's work, and the retry must
    survive that rollback.
    """
    too_large: list[Callable[[], None]] = field(default_factory=list)
    """Functions that publish a follow-up task, such as a chain's next step, directly to the broker
    after the commit. They are for follow-ups that are too large for the Outbox.

    A follow-up that is itself a `TransactionalTask` is never published in this way.
    """
    returned: bool = False
    """Whether the task's body has returned, and its callbacks and next chain step are being sent.

    While this is True, every task that is sent counts as a follow-up of this task.
    """
    committed: bool = False

    def note_commit(self) -> None:
        """Record that the transaction has committed, so later errors can't undo the task."""
        self.committed = True

    def store(self, task_id: str | None) -> StoreTask:
        """Return a function that adds the task `task_id` to the Outbox in this transaction.

        A retry of the running task is only noted in `retries`, because asking for a retry rolls
        this transaction back.
        """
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
    """Return a function that adds the task `name` to the Outbox, in the right transaction.

    Periodic tasks and follow-ups, such as a chain's next step, get a transaction of their own. A
    call from inside a task, or by Celery itself, joins the open transaction, or commits at once if
    none is open. Any other call uses the caller's transaction. `running` is the task that the
    worker is running, or None.
    """
    periodic = running is None and (options.get("headers") or {}).get("celery_beat_task")
    if periodic or follow_ups.kind_of(running, name, options):
        return partial(_add_and_commit, connection)
    # Celery itself also sends tasks while no task is running, and we recognise those calls by their
    # options. When a task is killed, the worker's main process sends its errbacks with a `root_id`.
    # A scheduler passes a `producer`.
    by_celery = options.get("root_id") or (options["producer"] and not options.get("group_id"))
    if running is not None or by_celery:
        return partial(_join_or_commit, running, connection)
    return for_caller(connection)


def _add_and_commit(connection: object, add: AddTask) -> None:
    if _SENDING.in_transaction(connection):
        # The connection already has an open transaction, perhaps only because of a query. Nobody
        # will commit that transaction for us, and we must not commit other code's work. So commit
        # the task on the Outbox's own connection.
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
