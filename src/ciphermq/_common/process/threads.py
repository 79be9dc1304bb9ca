"""Threads, and a pool for work that waits for a disk, a name look-up or a device.

The standard library's pool, which `asyncio.to_thread` uses, refuses all work once the main thread
has ended, although other threads go on. In a forked child it relies on the parent's threads, and
waits for ever. This pool avoids both.

This module also re-exports the standard classes that start or wait for a thread, and CipherMQ's
core uses them as ``threads.Thread`` and so on. A simulation replaces these names to run all threads
in a single one. Locks need no replacement, because a simulated thread is never interrupted between
two statements.

Every thread of ours starts through this module, so that `uwsgi.py` can refuse it.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from queue import Empty, SimpleQueue
from threading import Condition, Event
from typing import Any, Final
from weakref import WeakSet

from ciphermq._common import clock
from ciphermq._common.process.process_mark import PerProcess
from ciphermq._common.process.uwsgi import CheckedThread as Thread
from ciphermq._common.process.uwsgi import check_thread_start

__all__ = [
    "Condition",
    "Event",
    "Future",
    "SimpleQueue",
    "Thread",
    "Threads",
    "in_background",
    "in_daemon_thread",
    "in_thread",
    "shared",
    "standard_pool",
    "thread_and_task",
]


_SHARED_THREADS: Final = 16
_EXIT_WAIT: Final = 5.0
"""Seconds that an exiting process waits for the pools' unfinished work."""

_Job = Callable[[], None]


class Threads(Executor):
    """A pool of threads that live as long as the process, or until `shutdown`.

    A forked child lacks its parent's threads, so it starts with an empty pool.
    """

    def __init__(self, most: int, name: str) -> None:
        """Create a pool that starts up to `most` threads, each called `name`."""
        self._name = name
        self._ended = False
        self._workers = PerProcess(partial(_Workers, most, name))
        _pools.add(self)

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Call `fn` in one of the threads; returns a future with its result."""
        if self._ended:
            raise RuntimeError(f"the threads {self._name} have been shut down")
        return self._workers.get().submit(partial(fn, *args, **kwargs))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more work, and end the threads when all is done."""
        self._ended = True
        self._workers.get().shutdown(wait)

    def wait(self, deadline: float) -> None:
        """Wait until all work is done, or until `deadline` on the monotonic clock."""
        while self._workers.get().under_way and clock.source.monotonic() < deadline:
            clock.source.sleep(0.01)


class _Workers:
    """The threads and the jobs that a pool has in one process."""

    def __init__(self, most: int, name: str) -> None:
        self.under_way: set[Future[Any]] = set()
        self._most = most
        self._name = name
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._idle = threading.Semaphore(0)
        self._threads: list[Thread] = []
        self._starting = threading.Lock()

    def submit[T](self, call: Callable[[], T]) -> Future[T]:
        if not self._threads:
            check_thread_start()  # a refused job must not stay in the queue
        future: Future[T] = Future()
        self.under_way.add(future)
        future.add_done_callback(self.under_way.discard)
        self._jobs.put(partial(_settle, future, call))
        if not self._idle.acquire(blocking=False):
            self._start()
        return future

    def shutdown(self, wait: bool) -> None:
        threads = self._threads
        for _ in threads:
            self._jobs.put(None)
        if wait:
            for thread in threads:
                thread.join()

    def _start(self) -> None:
        with self._starting:
            if len(self._threads) >= self._most:
                return
            thread = Thread(target=self._work, name=self._name, daemon=True)
            try:
                thread.start()
            except RuntimeError:
                # The interpreter is exiting and starts no more threads, so do the work in the
                # calling thread.
                if not self._threads:
                    self._run_queued_jobs()
                return
            self._threads.append(thread)

    def _run_queued_jobs(self) -> None:
        while True:
            try:
                job = self._jobs.get_nowait()
            except Empty:
                return
            if job is not None:
                job()

    def _work(self) -> None:
        jobs, idle = self._jobs, self._idle
        while True:
            try:
                job = jobs.get_nowait()
            except Empty:
                idle.release()
                job = jobs.get()
            if job is None:
                return
            job()
            # Otherwise the variable would keep the job's data in memory while the thread waits for
            # the next job.
            del job


def standard_pool(most: int, name: str) -> Executor:
    """Return a `ThreadPoolExecutor` with up to `most` threads, whose names begin with `name`.

    The class is imported only by this call, because importing it fails once the main thread has
    ended.
    """
    check_thread_start()
    return concurrent.futures.ThreadPoolExecutor(most, name)


def _settle[T](future: Future[T], call: Callable[[], T]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = call()
    except BaseException as error:  # noqa: BLE001 - raised in the waiting thread
        future.set_exception(error)
    else:
        future.set_result(result)


async def in_thread[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `function` in the shared pool and return its result, like `asyncio.to_thread`."""
    context = contextvars.copy_context()
    call = partial(context.run, function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(shared, call)


async def in_daemon_thread[T](call: Callable[[], T]) -> T:
    """Run `call` in a daemon thread, where it can block for ever and still let the program exit.

    `asyncio.to_thread` won't do for a call such as a read from a terminal where nobody types. Its
    threads are joined at exit, and nothing can interrupt that read.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def settle(result: T | None, error: BaseException | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)  # type: ignore[arg-type]

    def work() -> None:
        result: T | None = None
        error: BaseException | None = None
        try:
            result = call()
        except BaseException as raised:  # noqa: BLE001  (passed on to the caller)
            error = raised
        if not loop.is_closed():
            loop.call_soon_threadsafe(settle, result, error)

    Thread(target=work, name="ciphermq input", daemon=True).start()
    return await future


def thread_and_task() -> tuple[int, object]:
    """Identify the caller: its thread, and its asyncio task if it has one."""
    try:
        return threading.get_ident(), asyncio.current_task()
    except RuntimeError:
        return threading.get_ident(), None


def in_background[**P](function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> None:
    """Run `function` in another thread, and don't wait for it."""
    shared.submit(function, *args, **kwargs)


_pools: WeakSet[Threads] = WeakSet()
shared = Threads(_SHARED_THREADS, "ciphermq work")
"""The pool of `in_thread` and `in_background`."""


def _wait_at_exit() -> None:
    # The process may crash if the exiting interpreter kills a thread inside another library's code.
    # So wait briefly for the pools' work to finish.
    deadline = clock.source.monotonic() + _EXIT_WAIT
    for pool in list(_pools):
        pool.wait(deadline)


atexit.register(_wait_at_exit)
