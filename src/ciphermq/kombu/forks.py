"""Gives each forked process its own ``rpc://`` result queue.

Celery names a result queue after the process and the thread, and keeps that name and the queue's
consumer in a `threading.local`. A forked child inherits both. So if a web server's master has
called a task, as it can with gunicorn's ``--preload``, the master and all workers share one queue,
and take each other's results. Under uWSGI, even a call that we have refused in the master names the
queue. Celery resets nothing after such a fork, and uWSGI runs no fork hooks. So we replace that
`threading.local` with one for each process.
"""

from __future__ import annotations

import sys
import threading
from typing import Any

from ciphermq._common.process.process_mark import PerProcess, this_process


class _ProcessLocal:
    """Acts as a `threading.local` that is empty again in a forked child."""

    def __init__(self, app: Any, local: object) -> None:
        parent = this_process()

        def make() -> object:
            if not parent.is_inherited():
                return local
            # With `result_backend_thread_safe`, Celery keeps the backend in the app itself, and it
            # would wait on the parent's queue. Celery reads the queue's name from this object
            # before a call uses the backend, so we can drop the backend here.
            vars(app)["_backend_cache"] = None
            return threading.local()

        vars(self)["_locals"] = PerProcess(make)

    def _local(self) -> object:
        return vars(self)["_locals"].get()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._local(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._local(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._local(), name)


def separate_results(app: Any) -> None:
    """Keep later children of this process from sharing the result queues of a Celery `app`."""
    local, backend = vars(app).get("_local"), app.backend
    rpc = sys.modules.get("celery.backends.rpc")
    if rpc is None or not isinstance(backend, rpc.RPCBackend):
        return
    if local is not None and not isinstance(local, _ProcessLocal):
        vars(app)["_local"] = _ProcessLocal(app, local)
