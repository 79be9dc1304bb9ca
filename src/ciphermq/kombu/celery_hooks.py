"""The transport's hooks into Celery. Nothing here imports Celery, since Kombu works without it."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from typing import Any, Final

from kombu.common import Broadcast, oid_from

_THREAD_ID: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[35][0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")

ORIGIN: Final = "ciphermq_origin"
"""The property in which a task finds its message's verified sender and id."""


def install(driver_type: str) -> None:
    """Hook into the parts of Celery that are loaded. Idempotent."""
    # A starting worker learns from the others which tasks are revoked ("mingle"). Celery does that
    # only on the transports that it lists, and it looks at the list after it has made a transport.
    if (mingle := sys.modules.get("celery.worker.consumer.mingle")) is not None:
        mingle.Mingle.compatible_transports.add(driver_type)


def at_pool_process_exit(receiver: Callable[..., None]) -> None:
    """Call `receiver` when a process of Celery's pool ends, which runs no `atexit` functions. The
    receiver is held weakly."""
    if (signals := sys.modules.get("celery.signals")) is not None:
        signals.worker_process_shutdown.connect(receiver)


def has_transactional_tasks() -> bool:
    """Whether this program may have a `TransactionalTask`."""
    return "ciphermq.kombu.tasks" in sys.modules


def _apps() -> list[Any]:
    state = sys.modules.get("celery._state")
    return list(state._get_active_apps()) if state else []  # noqa: SLF001 - there is no public way


def broadcast_type(exchange: str) -> str | None:
    """The type of `exchange`, if an application of this process has a `Broadcast` queue on it.

    Celery declares the exchange of every other queue before it sends a task."""
    for app in _apps():
        for queue in list(app.amqp.queues.values()) if app.configured else ():
            if isinstance(queue, Broadcast) and queue.exchange.name == exchange:
                return str(queue.exchange.type)
    return None


def is_control(name: str) -> bool:
    """Whether an exchange or queue carries control commands, or the replies to them."""
    return name.endswith(".pidbox")


def is_results(queue: str) -> bool:
    """Whether this is a thread's result queue, which is named after a UUID of the thread."""
    return _THREAD_ID.fullmatch(queue) is not None


def is_own_results(queue: str) -> bool:
    """Whether a queue is that for the calling thread's results."""
    return any(oid_from(app) == queue for app in _apps())


def is_events(queue: str) -> bool:
    """Whether a queue is that of a monitor such as Flower."""
    return queue.startswith("celeryev.")
