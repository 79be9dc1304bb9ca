"""Keeps a Celery worker from running tasks that the broker has taken back.

When a connection is lost, the broker requeues its unacked tasks, and may give them to another
worker. With RabbitMQ, a worker then restarts its consumer, and forgets the tasks that it has
prefetched. Our client reconnects by itself, so that a running task can still be acked if it is
redelivered to the same worker. Celery therefore never sees the loss, and this module stands in:

- A prefetched task starts only if the worker holds its message on a connection that is alive.
- With `worker_cancel_long_running_tasks_on_connection_loss`, running tasks are cancelled.

Only a worker imports this module.

The pools ``solo`` and ``threads`` can't cancel a running task.
"""

from __future__ import annotations

import sys
from typing import Any

from celery import signals
from celery.backends.rpc import RPCBackend
from celery.concurrency import thread
from celery.concurrency.base import BasePool
from celery.exceptions import TaskRevokedError
from celery.worker import state

from ciphermq._common.telemetry import get_logger
from ciphermq.kombu.consumer import HeldMessage

_log = get_logger("client.kombu")


class _LostTasks:
    """Skips and cancels the tasks of one worker."""

    def __init__(self, consumer: Any) -> None:
        """`consumer` is Celery's `Consumer`, the part of a worker that receives tasks."""
        self._consumer = consumer
        self._request_classes: dict[type, type] = {}
        self._slots_to_free = 0

    def watch(self, request: Any) -> None:
        """Make a newly received task check, just before it starts, that it is still ours."""
        # Celery has no hook that can keep a received task from starting, except for revoking it.
        # But a revoked task is reported as such to its caller. So we extend the request's class.
        base = type(request)
        if base not in self._request_classes:
            self._request_classes[base] = self._checking_subclass(base)
        request.__class__ = self._request_classes[base]
        request.message.channel.connection.link.on_loss = self._note_loss

    def _checking_subclass(self, base: Any) -> type:
        pool, free_slot = self._consumer.pool, self._free_slot
        # These pools take a task before they have capacity for it, so the task can still wait after
        # `execute_using_pool`. They call `on_accepted` in the task's thread, just before the task.
        waits_in_pool = pool.is_green or isinstance(pool, thread.TaskPool)

        class Request(base):
            def execute_using_pool(self, *args: Any, **options: Any) -> Any:
                if _skip_if_lost(self):
                    return free_slot()
                return super().execute_using_pool(*args, **options)

            def on_accepted(self, *args: Any, **options: Any) -> Any:
                if waits_in_pool and _skip_if_lost(self):
                    # Each pool ends a task silently at the exception that is chosen for it here.
                    if pool.is_green:
                        raise sys.modules["greenlet"].GreenletExit
                    raise TaskRevokedError(self.id)
                return super().on_accepted(*args, **options)

        return Request

    def _free_slot(self) -> None:
        """Let the next prefetched task have the pool process that a skipped task was to get."""
        semaphore = self._consumer.controller.semaphore
        if semaphore is None:
            return
        # Releasing the semaphore calls the next task, which may be skipped too. Hundreds of nested
        # calls would exceed Python's recursion limit, so only the outermost call releases.
        self._slots_to_free += 1
        if self._slots_to_free > 1:
            return
        try:
            while self._slots_to_free:
                semaphore.release()
                self._slots_to_free -= 1
        finally:
            self._slots_to_free = 0

    def _note_loss(self) -> None:
        """Have the worker react to a lost connection. This runs in the client's thread."""
        if self._consumer.pool.is_green:
            # A full green pool blocks the worker's loop, but a timer has its own greenlet.
            self._consumer.timer.call_after(0, self._connection_lost)
        else:
            self._consumer.call_soon(self._connection_lost)

    def _connection_lost(self) -> None:
        consumer = self._consumer
        if consumer.pool.uses_semaphore and not consumer.controller.pool_putlocks:
            # Without `worker_pool_putlocks`, prefetched tasks wait in the pool's buffer, where they
            # have already passed the check.
            consumer.pool.flush()
            for request in set(state.reserved_requests) - set(state.active_requests):
                _skip(request)
        # The pools `solo` and `threads` can't end a task, and inherit a method that only raises.
        terminate = getattr(consumer.pool.terminate_job, "__func__", None)
        can_cancel = terminate is not BasePool.terminate_job
        if can_cancel and consumer.app.conf.worker_cancel_long_running_tasks_on_connection_loss:
            for request in tuple(state.active_requests):
                if request.task.acks_late and not request.acknowledged:
                    self._cancel(request)

    def _cancel(self, request: Any) -> None:
        _log.warning(
            "a running task is cancelled, because the connection to the broker was lost",
            task=request.name,
            id=request.id,
        )
        # Give the message up first. Under gevent and eventlet, Celery acks a task that it has
        # killed, and that ack would remove the task's redelivery from the queue.
        _release(request)
        # Celery stores the state RETRY for a cancelled task. With `rpc://`, that would wait for the
        # broker while the other tasks keep running.
        needs_broker = isinstance(request.task.backend, RPCBackend)
        try:
            request.cancel(self._consumer.pool, emit_retry=not needs_broker)
        except Exception as error:  # noqa: BLE001 - any result backend or `on_retry` can raise it
            _log.warning("a task's cancellation has failed", task=request.name, reason=str(error))


def _skip_if_lost(request: Any) -> bool:
    """Forget a task and return True if the broker has taken it back."""
    if request.message.held.is_ours:
        return False
    _skip(request)
    return True


def _skip(request: Any) -> None:
    _log.info(
        "a prefetched task is skipped, because the broker has requeued it after a lost connection",
        task=request.name,
        id=request.id,
    )
    state.task_ready(request)
    _release(request)


def _release(request: Any) -> None:
    """Give up a task's message, so that a redelivery of it is received as a new task."""
    request.message.channel.qos.release(request.message.delivery_tag)


def _task_received(sender: Any, request: Any, **_: object) -> None:
    # The same process may also run a worker for another kind of broker.
    if isinstance(getattr(request.message, "held", None), HeldMessage):
        if "_ciphermq_lost_tasks" not in vars(sender):
            vars(sender)["_ciphermq_lost_tasks"] = _LostTasks(sender)
        vars(sender)["_ciphermq_lost_tasks"].watch(request)


signals.task_received.connect(_task_received)
