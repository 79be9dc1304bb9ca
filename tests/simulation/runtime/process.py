"""A simulated process: an event loop on the scheduler's time, which can be killed at any event."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from simulation.runtime.scheduler import SECOND, Scheduler

EPOCH_NS: Final = 1_800_000_000 * SECOND
"""The time of day at which every simulation starts."""
_UPTIME_NS: Final = 1_000 * SECOND


class _Disposed(BaseException):
    """Raised at every `await` of a dead process's task, until the task has ended."""


@dataclass
class Machine:
    """What outlasts a process."""

    name: str
    clock_error: float = 0.0
    """Seconds by which its time of day is ahead."""
    slept: float = 0.0
    """Seconds for which it was suspended. Only the event loops' clock stood still."""


class Process:
    """One life of a program. Killing it runs none of its code, as with SIGKILL."""

    def __init__(
        self, scheduler: Scheduler, machine: Machine, on_error: Callable[[BaseException], None]
    ) -> None:
        """`on_error` gets the exceptions that nobody in the process has caught."""
        self.scheduler = scheduler
        self.machine = machine
        self.on_error = on_error
        self.alive = True
        self.loop: Any = ProcessLoop(self)
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """Unfinished tasks. Collecting those of a dead process would run their `finally` blocks."""
        self.on_kill: list[Callable[[bool], None]] = []
        self.on_dispose: list[Callable[[], None]] = []
        self._countdown: tuple[int, Callable[[], None]] | None = None

    def enter(self) -> None:
        """Make this process's loop the running one."""
        if self.scheduler.entered is not self:
            self.scheduler.entered = self
            asyncio._set_running_loop(self.loop)
        if self._countdown is not None:
            left, call = self._countdown
            self._countdown = (left - 1, call) if left else None
            if not left:
                self.scheduler.after(0, call)

    def after_events(self, count: int, call: Callable[[], None]) -> None:
        """Run `call` after so many more events of this process: most probably amid its work."""
        self._countdown = count, call

    def after(self, seconds: float, call: Callable[[], object]) -> None:
        """Run `call` in this process, if it still lives then."""
        self.scheduler.after(seconds, call, self)

    def monotonic_ns(self) -> int:
        """The machine's steady clock."""
        return _UPTIME_NS + self.scheduler.now_ns

    def boottime_ns(self) -> int:
        """The machine's steady clock that goes on while it is suspended."""
        return self.monotonic_ns() + round(self.machine.slept * SECOND)

    def time_ns(self) -> int:
        """The machine's time of day."""
        ahead = self.machine.clock_error + self.machine.slept
        return EPOCH_NS + self.scheduler.now_ns + round(ahead * SECOND)

    def kill(self, *, power_cut: bool = False) -> None:
        """End now. After a power cut, not even the kernel closes the connections."""
        if self.alive:
            self.alive = False
            for call in self.on_kill:
                call(power_cut)

    def dispose(self) -> None:
        """Unwind the tasks and threads of a dead process, once the verdict is known."""
        self.scheduler.actor = self.scheduler.entered = self
        asyncio._set_running_loop(self.loop)
        while self.tasks:
            task: Any = self.tasks.popitem()[0]
            task._log_destroy_pending = False
            coroutine = task.get_coro()
            while getattr(coroutine, "cr_frame", None) is not None:
                with suppress(Exception, BaseExceptionGroup, asyncio.CancelledError, _Disposed):
                    coroutine.throw(_Disposed())
        for call in self.on_dispose:
            call()
        self.scheduler.actor = None


def current(scheduler: Scheduler) -> Process:
    """The process whose event runs now."""
    assert isinstance(scheduler.actor, Process), "the product's code runs outside of a process"
    return scheduler.actor


class _NumberedTask(asyncio.Task[Any]):
    """Hashed by a number instead of its address: a `TaskGroup` cancels in the order of a set."""

    def __init__(self, number: int, coro: Coroutine[Any, Any, Any], **options: Any) -> None:
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number


class _Callback:
    """Stands for asyncio's handles, which cost several times as much to make and to run."""

    __slots__ = ("_arguments", "_call", "_context", "_loop")

    def __init__(
        self,
        call: Callable[..., object],
        arguments: tuple[Any, ...],
        loop: ProcessLoop,
        context: Context | None,
    ) -> None:
        self._call: Callable[..., object] | None = call
        self._arguments = arguments
        self._loop = loop
        self._context = copy_context() if context is None else context

    def cancel(self) -> None:
        self._call, self._arguments = None, ()

    def cancelled(self) -> bool:
        return self._call is None

    def run(self) -> None:
        if self._call is not None:
            try:
                self._context.run(self._call, *self._arguments)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001 - reported as a fault
                self._loop.call_exception_handler({"exception": error})


class ProcessLoop(asyncio.BaseEventLoop):
    """The part of an event loop that the product uses. Its sockets are those of `network`."""

    def __init__(self, process: Process) -> None:
        super().__init__()
        self.set_debug(False)
        self._process = process
        self._scheduler = process.scheduler
        self._task_numbers = itertools.count()
        self.default_pool: Any = None

    def __del__(self) -> None:
        """Nothing was opened."""

    def time(self) -> float:
        return (_UPTIME_NS + self._scheduler.now_ns) / SECOND

    get_debug = staticmethod(bool)  # False, without a call into Python for each future and handle

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> _Callback:
        handle = _Callback(callback, args, self, context)
        self._scheduler.after(0, handle.run, self._process)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> _Callback:
        # A kill can come before a thread's coroutine has its task, and Python would warn of that.
        if getattr(callback, "__qualname__", "").startswith("run_coroutine_threadsafe."):
            held = [cell.cell_contents for cell in callback.__closure__ or ()]
            self._process.on_dispose += [each.close for each in held if isinstance(each, Coroutine)]
        return self.call_soon(callback, *args, context=context)

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> _Callback:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> _Callback:
        handle = _Callback(callback, args, self, context)
        if when != math.inf:
            self._scheduler.after(when - self.time(), handle.run, self._process)
        return handle

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = _NumberedTask(next(self._task_numbers), coro, loop=self, **options)
        self._process.tasks[task] = None
        task.add_done_callback(lambda done: self._process.tasks.pop(done, None))
        return task

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:  # type: ignore[override]
        return asyncio.wrap_future((executor or self.default_pool).submit(func, *args), loop=self)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # An error that a plain future was given, and nobody asked for, was caught before.
        abandoned = "future" in context and not isinstance(context["future"], asyncio.Task)
        if self._process.alive and not abandoned and "exception" in context:
            self._process.on_error(context["exception"])

    def add_reader(self, fd: Any, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        fd.watch(partial(callback, *args))

    def remove_reader(self, fd: Any) -> bool:
        fd.watch(None)
        return True

    async def create_connection(self, protocol_factory: Any, *, sock: Any) -> Any:  # type: ignore[override]
        return await self.connect_accepted_socket(protocol_factory, sock)

    async def connect_accepted_socket(self, protocol_factory: Any, sock: Any) -> Any:  # type: ignore[override]
        protocol = protocol_factory()
        transport = sock.transport(protocol)
        try:
            await asyncio.sleep(0)
        except BaseException:
            transport.close()
            raise
        return transport, protocol
