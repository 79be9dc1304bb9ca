"""Keeps the consumer of a thread that has ended from taking a later thread's task results.

With ``rpc://``, Celery names a thread's result queue after the thread's id, and never cancels its
consumer. A later thread or greenlet can get the same id, and so the same queue. The broker would
then split the results between the old and the new consumer until the old one is garbage-collected,
which under gevent never happens. So when a thread first calls a task, it cancels the consumers that
earlier threads have left on its queue.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from weakref import WeakValueDictionary

from kombu.utils.compat import detect_environment

from ciphermq.kombu import celery_hooks


class ResultQueue:
    """One thread's use of a result queue. It lives while the thread or a consumer refers to it."""

    def __init__(self) -> None:
        self.cancels: list[Callable[[], None]] = []
        """For each of the queue's consumers, a function that cancels it."""


_newest: WeakValueDictionary[str, ResultQueue] = WeakValueDictionary()
_thread = threading.local()


def claim(reply_to: object) -> None:
    """Claim the result queue `reply_to` for this thread, and cancel earlier threads' consumers.

    Call this before sending a message whose answer goes to that queue.
    """
    if not isinstance(reply_to, str) or not celery_hooks.is_results(reply_to):
        return
    claimed: dict[str, ResultQueue] = vars(_thread)
    # Claim a queue only once, and only if it is this thread's own. A worker passes on its callers'
    # queues, and a program may give all its threads the same queue.
    if reply_to in claimed or not celery_hooks.is_own_results(reply_to):
        return
    former = _newest.get(reply_to)
    _newest[reply_to] = claimed[reply_to] = ResultQueue()
    for cancel in former.cancels if former else ():
        cancel()


def register(queue: str, cancel: Callable[[], None]) -> ResultQueue | None:
    """Register how to cancel a new consumer of `queue`, if a thread has claimed that queue.

    Return the claim, to which the consumer must keep a reference, or None if there is no claim.
    """
    found = _newest.get(queue)
    if found is not None:
        found.cancels.append(cancel)
    return found


def end_if_in_background() -> None:
    """End the calling greenlet, which waits on a consumer that `claim` has cancelled.

    `claim` cancels a consumer when a new thread or greenlet reuses the id of its owner. Under
    gevent and eventlet, the caller is then a background greenlet that Celery started to collect
    that former owner's results, and it would otherwise run for ever. Without greenlets this does
    nothing, because the caller is a thread that really waits for one of those results.
    """
    if detect_environment() != "default":
        raise sys.modules["greenlet"].GreenletExit
