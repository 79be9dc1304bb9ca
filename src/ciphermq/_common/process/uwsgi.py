"""Recognises a uWSGI process that is about to fork its workers without telling Python.

By default, uWSGI imports the application and then forks, whatever the other threads are doing. If
one of them is running Python code at that moment, the worker inherits the interpreter's lock in its
locked state, and hangs before it can run any code of ours. Only uWSGI's settings rule that out.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from ciphermq._common import clock

_QUIET: Final = 0.02
"""Seconds for which the other threads must use no CPU time to count as idle."""

_MOST_CHECKS: Final = 10
"""How often to check that. The application's own threads may never be idle."""

_ANSWER_WAIT: Final = 2.0
"""Seconds for which one call waits for the brokers' answers. Another thread of the application may
send requests all the time, so that some answer is always due.
"""


def will_fork_without_hooks() -> bool:
    """Return whether this is the process from which uWSGI forks its workers, without hooks."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):
        return False
    is_spooler = hasattr(uwsgi, "i_am_the_spooler") and uwsgi.i_am_the_spooler()
    if uwsgi.worker_id() or uwsgi.mule_id() or is_spooler:
        return False
    value = uwsgi.opt.get("py-call-uwsgi-fork-hooks", b"false")
    return isinstance(value, bytes) and value.lower() in {b"false", b"off", b"no", b"0"}


@cache
def forget_waiting_threads_at_fork() -> None:
    """Make uWSGI's workers forget which of the master's threads were waiting for a lock.

    Python keeps such threads in lists whose entries are on the threads' stacks. Its fork hook
    empties those lists. Without the hook, a worker's new threads reuse the stacks, and the worker
    crashes at a later use of an unrelated lock. Even our idle threads wait for a lock. So we
    register Python's private function for emptying the lists with `pthread_atfork`.
    """
    if not will_fork_without_hooks():
        return
    import ctypes

    if (empty_lists := getattr(ctypes.pythonapi, "_PyParkingLot_AfterFork", None)) is None:
        return
    library = ctypes.CDLL(None)
    # glibc has `pthread_atfork` only under this name, and with a fourth argument that may be null.
    register = getattr(library, "__register_atfork", None) or library.pthread_atfork
    register(None, None, empty_lists, None)


def warn_of_thread(owner: str) -> None:
    """Warn that `owner`, such as "a client", has a thread that keeps waking in uWSGI's master."""
    # `connect` imports this module in the event loop's thread, which must not wait for msgspec.
    from ciphermq._common.telemetry import get_logger

    get_logger("client").warning(
        f"{owner} is open in uWSGI's master, so a worker that is forked while its thread is busy "
        "can hang",
        remedy="set `py-call-uwsgi-fork-hooks = true` or `lazy-apps = true` in uWSGI's settings",
    )


def wait_for_idle_threads(awaits_answer: Callable[[], bool] = lambda: False) -> None:
    """In an import that uWSGI's fork will follow, give other threads a moment to finish their work.

    Our threads have some work left after each call, such as sending an ack. If that call is the
    last statement of the application's import, uWSGI would fork in the middle of that work. We
    can't know which call is the last, so every call waits, even one from a finaliser.

    `awaits_answer` returns whether a broker's answer is due. That answer will wake a thread, so we
    wait for it too.
    """
    if not will_fork_without_hooks() or threading.current_thread() is not threading.main_thread():
        return
    deadline = clock.source.monotonic() + _ANSWER_WAIT
    for _ in range(_MOST_CHECKS):
        before = _cpu_time_of_other_threads()
        clock.source.sleep(_QUIET)
        while awaits_answer() and clock.source.monotonic() < deadline:
            clock.source.sleep(_QUIET)
        is_quiet = _cpu_time_of_other_threads() - before < _QUIET / 1000
        if is_quiet and not _is_another_thread_runnable():
            return


def _cpu_time_of_other_threads() -> float:
    return time.process_time() - time.thread_time()


def _is_another_thread_runnable() -> bool:
    """Return whether Linux lists another thread of this process as running or waiting for a core.

    On an overloaded machine, a thread with unfinished work may get no CPU time for a while. Its CPU
    time alone would then make that thread look idle.
    """
    own = str(threading.get_native_id())
    for status in Path("/proc/self/task").glob("*/stat"):
        with suppress(OSError):  # The thread has ended meanwhile.
            state = status.read_bytes().rpartition(b") ")[2][:1]
            if state == b"R" and status.parent.name != own:
                return True
    return False
