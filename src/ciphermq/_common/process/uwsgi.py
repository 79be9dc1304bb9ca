"""Refuses to start a thread in a process that uWSGI will fork without telling Python.

By default, uWSGI imports the application and then forks, whatever the other threads are doing. If
one of them is running Python code at that moment, the worker inherits the interpreter's lock in its
locked state, and hangs before it can run any code of ours. Waiting until our threads are idle would
not help, because a timer can wake them, and uWSGI forks again whenever it replaces a worker.
"""

from __future__ import annotations

import os
import sys
import threading
from typing import Final

from ciphermq.errors import UsageError

_FORKS_WITHOUT_HOOKS: Final = frozenset({"mule", "mules", "spooler", "daemonize2"})
"""The settings that cause a fork after the import, for which uWSGI never runs Python's hooks."""

_FALSE: Final = frozenset({b"false", b"off", b"no", b"0"})
"""The values that switch a setting off. uWSGI takes any other value for true."""


def _will_fork_without_hooks() -> bool:
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):
        return False
    master = uwsgi.masterpid()  # 0 if uWSGI runs without a master
    if uwsgi.worker_id() or master not in {0, os.getpid()}:
        return False
    if not _FORKS_WITHOUT_HOOKS.isdisjoint(uwsgi.opt):
        return True
    if not master and uwsgi.numproc == 1:
        return False  # this process becomes the only worker
    hooks = uwsgi.opt.get("py-call-uwsgi-fork-hooks", b"false")
    if isinstance(hooks, list):  # the setting is repeated, and its last value applies
        hooks = hooks[-1]
    return isinstance(hooks, bytes) and hooks.lower() in _FALSE


def check_thread_start() -> None:
    """Raise `UsageError` if this process must not start a thread.

    `CheckedThread` calls this function. Call it directly before a library starts a thread for us,
    or before a step that a refusal would leave half done.
    """
    if _will_fork_without_hooks():
        raise UsageError(
            "this call needs a thread, but uWSGI has yet to fork this process, and a thread could "
            "make the forked workers hang: set `lazy-apps = true` in uWSGI's settings, or make the "
            "call in a worker and not during the import. A module in `shared-import` is imported "
            "before the fork even with `lazy-apps`"
        )


class CheckedThread(threading.Thread):
    """The class of all our threads, which other modules use as ``threads.Thread``."""

    def start(self) -> None:
        """Start the thread, or raise as `check_thread_start` does."""
        check_thread_start()
        super().start()
