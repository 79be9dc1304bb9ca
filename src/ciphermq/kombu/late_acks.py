"""Keeps a worker from acking a task with `acks_late` whose follow-up could not be sent.

A follow-up is a task that Celery sends because another has run, such as a chain's next step. If
sending it fails, Celery treats the error as the task's own failure. It acks the task, and the rest
of the chain is lost. Celery has no hook between sending and acking. So importing this module wraps
each task's tracer, the function that runs the task and then sends its follow-ups.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from celery import Task, states
from celery.app import trace
from celery.exceptions import Reject
from kombu.exceptions import EncodeError

from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.database import failures
from ciphermq.errors import BatchTooLarge, UsageError
from ciphermq.kombu import celery_hooks, follow_ups

FOLLOW_UP_PAUSE: Final = 5.0  # limit
"""How long a Celery worker waits after failing to send a task's follow-up, such as the next step of
a chain. It then requeues the task or tries to send again."""

_log = get_logger("client.kombu")


@dataclass
class _TaskRun:
    has_sent: bool = False
    """Whether any of the task's follow-ups, such as a callback, has been sent."""


_run: ContextVar[_TaskRun | None] = ContextVar("ciphermq task run", default=None)


class _FollowUpNotSent(BaseException):
    """Raised when Celery can't send a task's follow-up, such as the next step of its chain.

    It is a `BaseException` because Celery's tracer, the function that runs the task, would catch an
    `Exception` and store it as the task's result.
    """

    def __init__(self, reason: str, *, requeue: bool) -> None:
        self.reason = reason
        self.requeue = requeue


def _send(app: Any, send: Callable[..., Any], /, name: str, *args: Any, **options: Any) -> Any:
    run, running = _run.get(), app.current_worker_task
    # If a `TransactionalTask` is running, a failed send rolls back its transaction, and that class
    # handles the error. So such a send needs no protection here.
    if run is None or celery_hooks.transaction.get() is not None:
        return send(name, *args, **options)
    if (kind := follow_ups.kind_of(running, name, options)) is None:
        return send(name, *args, **options)
    outage = OutageLog(_log, "a task has sent its follow-up", task=running.name)
    while True:
        try:
            result = send(name, *args, **options)
        # The task's return value can't be serialised, so the task itself has failed.
        except EncodeError:
            raise
        except Exception as error:
            reason = f"its {kind} {name} was not sent: {failures.reason(error)}"
            # Sending again can't fix these errors, so dead-letter the task. The exception is an
            # errback that can't be sent. Celery would react to a dead letter by sending the
            # errbacks, and would fail again, so in that case requeue the task.
            if isinstance(error, BatchTooLarge | UsageError):
                raise _FollowUpNotSent(reason, requeue=kind == "errback") from error
            # Requeue the task only if running it again is harmless. If a follow-up was already
            # sent, a second run would send it twice. If the unsent follow-up is a chord's body, a
            # second run would not send it at all, because a chord counts each member only once. In
            # those two cases, keep trying to send.
            if not run.has_sent and kind != "chord body":
                raise _FollowUpNotSent(reason, requeue=True) from error
            outage.warning("a task waits to send its follow-up", reason=reason)
            time.sleep(FOLLOW_UP_PAUSE)
        else:
            outage.end()
            run.has_sent = True
            return result


def _trace(
    task: Any, tracer: Callable[..., Any], task_id: str, args: Any, kwargs: Any, request: Any = None
) -> Any:
    token = _run.set(_TaskRun())
    try:
        return tracer(task_id, args, kwargs, request)
    except _FollowUpNotSent as failure:
        return _rejected(task, failure.reason, requeue=failure.requeue)
    except Reject, MemoryError:
        raise
    except Exception as error:
        # Celery updates a task's chord and sends its errbacks only after it has stored the task's
        # result. If storing the result has failed, those steps would never happen. So requeue a
        # task that has a chord or errbacks.
        if not request or not (request.get("chord") or request.get("errbacks")):
            raise
        return _rejected(task, f"its result was not stored: {failures.reason(error)}", requeue=True)
    finally:
        _run.reset(token)


def _rejected(task: Any, reason: str, *, requeue: bool) -> Any:
    """Log that the task is rejected, and return what Celery's tracer returns for `Reject`."""
    if requeue:
        _log.warning("a task is requeued", task=task.name, reason=reason)
        time.sleep(FOLLOW_UP_PAUSE)
    else:
        _log.error("a task becomes a dead letter", task=task.name, reason=reason)
    try:
        raise Reject(reason, requeue=requeue) from None
    except Reject as rejection:
        info = trace.TraceInfo(states.REJECTED, rejection)
        return trace.trace_ok_t(trace.ExceptionInfo(internal=True), info, None, None)


def _get_tracer(task: Any) -> Any:
    return vars(task).get("__trace__")


def _set_tracer(task: Any, tracer: Callable[..., Any] | None) -> None:
    if tracer is not None and task.acks_late and celery_hooks.uses_ciphermq(task.app):
        celery_hooks.wrap_send_task(task.app, _send)
        tracer = partial(_trace, task, tracer)
    vars(task)["__trace__"] = tracer


Task.__trace__ = property(_get_tracer, _set_tracer)
