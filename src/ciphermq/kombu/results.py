"""Keeps a thread that has ended from taking the results of a later one.

With ``rpc://`` Celery names a thread's result queue by the thread's id, and never cancels its
consumer. A later thread or greenlet gets the same id, and with it the same queue. Until the old
consumer is collected, which under gevent is never, the broker would share the results between both.
So a thread's first call of a task cancels the consumers that its predecessors have left.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from weakref import WeakValueDictionary

from kombu.utils.compat import detect_environment

from ciphermq.kombu import celery_hooks


class ResultQueue:
    """One thread's use of a result queue. The thread and the queue's consumers hold it."""

    def __init__(self) -> None:
        self.cancels: list[Callable[[], None]] = []
        """Each cancels one of the consumers."""


_newest: WeakValueDictionary[str, ResultQueue] = WeakValueDictionary()
_thread = threading.local()


def claim(reply_to: object) -> None:
    """The calling thread is about to send a message whose answer goes to the queue `reply_to`."""
    if not isinstance(reply_to, str) or not celery_hooks.is_results(reply_to):
        return
    claimed: dict[str, ResultQueue] = vars(_thread)
    # A worker passes on its callers' queues, and a program may give all its threads the same.
    if reply_to in claimed or not celery_hooks.is_own_results(reply_to):
        return
    former = _newest.get(reply_to)
    _newest[reply_to] = claimed[reply_to] = ResultQueue()
    for cancel in former.cancels if former else ():
        cancel()


def register(queue: str, cancel: Callable[[], None]) -> ResultQueue | None:
    """Note a new consumer, which must hold the result; None if `queue` is no thread's."""
    found = _newest.get(queue)
    if found is not None:
        found.cancels.append(cancel)
    return found


def end_if_in_background() -> None:
    """Called when a program waits on a consumer that `claim` has cancelled.

    Under gevent and eventlet that is a greenlet that Celery started for the old backend. It would
    run for ever, so it ends here. Otherwise a thread really waits for an old result."""
    if detect_environment() != "default":
        raise sys.modules["greenlet"].GreenletExit
