"""Requeues a task whose database is unavailable, without counting a delivery attempt."""

from __future__ import annotations

from typing import Any

from celery.exceptions import Reject
from celery.worker.request import Request


class RejectForOutage(Reject):
    """Tells the worker's main process, which has the message, that the task is not at fault."""


class OutageRequest(Request):
    """A task's request in the worker's main process. Kombu's `reject` can't carry a reason."""

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        if issubclass(exc_info.type, RejectForOutage):
            # Celery's own reject follows, and finds the message settled.
            self.message.channel.qos.release(self.message.delivery_tag)
        return super().on_failure(exc_info, *args, **kwargs)
