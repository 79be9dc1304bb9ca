"""An event loop in its own thread, and how other threads run work there."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Generic, ParamSpec, TypeVar

from ciphermq._common import greenlets
from ciphermq.client.finaliser import Finaliser
from ciphermq.errors import UsageError
from ciphermq.transport.forking import forked

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
_Work = Coroutine[Any, Any, T]

_CLOSED = "this client is closed"
_CLOSED_MEANWHILE = f"{_CLOSED}: another thread has closed it"


class _LoopThread:
    """An event loop and its thread. It refers to no `Loop`, so that those can be collected."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.stopped = False
        self.process = os.getpid()
        self.ended = False
        # Reentrant: a signal handler may call `Loop.start` while it runs.
        self.starting = threading.RLock()
        self.thread = threading.Thread(target=self._run, name="ciphermq client", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        self.loop.run_forever()
        with self.starting:
            self.ended = True
        # Otherwise callers would wait forever for work that was added at the last moment.
        self.loop.run_until_complete(_cancel_others())
        with suppress(RuntimeError):  # this needs another thread, and the interpreter may be ending
            self.loop.run_until_complete(self.loop.shutdown_default_executor())
        self.loop.close()


class _BlockingCall(Generic[T]):
    """Work in the loop that one thread waits for. A plain lock does that with a fraction of the
    work of `asyncio.run_coroutine_threadsafe`, which chains two futures."""

    def __init__(self, work: _Work[T], loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._pending = threading.Lock()
        self._pending.acquire()
        loop.call_soon_threadsafe(self._begin, work)

    def _begin(self, work: _Work[T]) -> None:
        self._task = self._loop.create_task(work)
        self._task.add_done_callback(lambda _: self._pending.release())

    def result(self) -> T:
        """Wait for the result; Ctrl-C cancels the work."""
        try:
            self._pending.acquire()
        except BaseException:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._cancel)
            raise
        if self._task.cancelled():
            raise UsageError(_CLOSED_MEANWHILE)
        return self._task.result()

    def _cancel(self) -> None:
        self._task.cancel()


class Loop:
    """One client's use of an event loop in a thread. Made by `running_loop`.

    The client holds it, and so does all that the client has made: senders, receivers, messages.
    """

    def __init__(self, running: _LoopThread) -> None:
        self.loop = running.loop
        self._running = running
        self._finaliser: Finaliser | None = None

    # --- who may use it -------------------------------------------------------------------------

    @property
    def over(self) -> bool:
        """Whether the loop can do no more work: it has ended, belongs to another process, or the
        interpreter is ending, which stops all other threads."""
        return self._running.ended or os.getpid() != self._running.process or sys.is_finalizing()

    @property
    def inside(self) -> bool:
        """Whether the caller is in the loop's own thread, and would wait for itself."""
        return threading.get_ident() == self._running.thread.ident

    def check(self) -> None:
        """Raise `UsageError` if the loop can do no more work."""
        if os.getpid() != self._running.process:
            raise UsageError(forked(self._running.process))
        if self._running.ended:
            raise UsageError(_CLOSED)
        if sys.is_finalizing():
            raise UsageError("the interpreter is ending: this client can't be used any more")

    # --- running work ---------------------------------------------------------------------------

    def start(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start `work` in the loop. Raises `UsageError` if it could never run."""
        return self._hand_over(work, asyncio.run_coroutine_threadsafe)

    def _hand_over(
        self, work: _Work[T], begin: Callable[[_Work[T], asyncio.AbstractEventLoop], R]
    ) -> R:
        try:
            if os.getpid() != self._running.process:  # a thread may have held the lock at the fork
                self.check()
            with self._running.starting:
                self.check()
                return begin(work, self.loop)
        except BaseException:
            work.close()
            raise

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of `work`. Ctrl-C cancels it."""
        if self.inside:
            work.close()
            raise UsageError(
                "this was called in the client's own thread (by a `progress` function, or by the "
                "garbage collector), where it would wait for itself: call it from another"
            )
        return self._hand_over(work, _BlockingCall).result()

    def call(self, function: Callable[..., object], *args: object) -> None:
        """Have the loop's thread call `function` soon; does nothing once the loop has ended."""
        if os.getpid() != self._running.process:
            raise UsageError(forked(self._running.process))
        with suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(function, *args)

    # --- end ------------------------------------------------------------------------------------

    def stop(self) -> None:
        """End the thread."""
        stopped, self._running.stopped = self._running.stopped, True
        if stopped or self.over:
            return
        self.call(self.loop.stop)
        self.join()

    def join(self) -> None:
        """Wait for the thread's end, if `stop` has ended it."""
        if self._running.stopped and not self.inside:
            self._running.thread.join()

    def stop_after(self, work: Coroutine[Any, Any, object]) -> None:
        """Do `work`, then `stop`; for callers in that thread, which can't wait."""
        self.loop.create_task(work).add_done_callback(lambda _: self.stop())

    def when_dropped(self, close: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run `close` in the loop, then `stop`, once nothing refers to this object any more.
        `close` must not refer to it."""
        self._finaliser = Finaliser(self, partial(_close_dropped, Loop(self._running), close))

    def closing(self) -> bool:
        """The client is being closed. Returns False if `when_dropped` has begun that already."""
        return self._finaliser is None or self._finaliser.cancel()


def _close_dropped(loop: Loop, close: Callable[[], Coroutine[Any, Any, object]]) -> None:
    # The garbage collector runs in any thread, also in one that the loop waits for.
    if not loop.over:
        loop.call(lambda: loop.stop_after(close()))


def _new_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop: uvloop's, if that is installed."""
    if greenlets.are_threads():  # uvloop's waiting would block them all
        return greenlets.new_event_loop()
    try:
        import uvloop
    except ModuleNotFoundError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def running_loop() -> Loop:
    """A loop for one client."""
    return Loop(_LoopThread(_new_loop()))


def wait_for_result(future: concurrent.futures.Future[T]) -> T:
    """The future's result; Ctrl-C cancels the work."""
    try:
        return future.result()
    except concurrent.futures.CancelledError:
        raise UsageError(_CLOSED_MEANWHILE) from None
    except BaseException:
        future.cancel()
        raise


async def result_of(awaitable: Awaitable[T]) -> T:
    """`awaitable` as a coroutine, which a loop needs."""
    return await awaitable


async def called(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """A plain call, for objects that must be made in the loop."""
    return function(*args, **kwargs)


async def _cancel_others() -> None:
    await asyncio.sleep(0)  # work that was handed over is a task by then
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
