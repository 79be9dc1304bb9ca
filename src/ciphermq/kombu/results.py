"""Stops the result consumer of an ended thread from taking a later thread's task results.

With ``rpc://``, Celery names a thread's result queue after the thread's id, and never cancels its
consumer. A later thread or greenlet can get the same id, and so the same queue. The broker would
then split the results between the old and the new consumer until the old one is garbage-collected,
which under gevent never happens. So when a thread first calls a task, it cancels the consumers that
earlier threads have left on its queue.

Acking a result when it arrives would save a hand-off between threads. But results that nobody reads
would then fill the caller's memory, and be lost when their consumer is cancelled.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from weakref import WeakValueDictionary

from kombu.utils.compat import detect_environment

from ciphermq.kombu import celery_hooks, forks


class ResultQueue:
    """One thread's claim on a Celery result queue, with the means to cancel its consumers.

    The object lives as long as the thread or one of those consumers refers to it.
    """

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
    # Claim a queue only once, and only if it is this thread's own result queue. `reply_to` can name
    # another thread's queue: a worker passes on its caller's queue, and a program may give all its
    # threads the same queue.
    if reply_to in claimed or (app := celery_hooks.app_of_results(reply_to)) is None:
        return
    forks.separate_results(app)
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

    `claim` cancels a result consumer when a new thread or greenlet gets the same id as the
    consumer's owner. Under gevent and eventlet, Celery collects results in a background greenlet.
    That greenlet would start a new consumer, and go on taking the new owner's results for ever.
    Without greenlets this function does nothing, because the caller is then an application thread
    that still wants a result.
    """
    if detect_environment() != "default":
        raise sys.modules["greenlet"].GreenletExit
