"""Requeues a task whose database is unavailable, without counting a delivery attempt."""

from __future__ import annotations

from typing import Any

from celery.exceptions import Reject
from celery.worker.request import Request


class RejectForOutage(Reject):
    """A `Reject` that says that the database is unavailable, so the task is not at fault.

    A pool process raises it to tell the worker's main process, which holds the message.
    """


class OutageRequest(Request):
    """Celery's request class, extended to handle `RejectForOutage`.

    A task that raises `RejectForOutage` is requeued without counting a delivery attempt. This class
    runs in the worker's main process. It is needed because Kombu's `reject` can't carry a reason.
    """

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        if issubclass(exc_info.type, RejectForOutage):
            # Celery's own `on_failure` will reject the message next. That has no effect, because we
            # requeue the message first.
            self.message.channel.qos.release(self.message.delivery_tag)
        return super().on_failure(exc_info, *args, **kwargs)
