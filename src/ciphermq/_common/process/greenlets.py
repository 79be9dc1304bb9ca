"""Event loops for processes in which gevent or eventlet has patched threads.

asyncio records the running loop per operating-system thread, and all greenlets share one such
thread. So a loop in one greenlet seems to run in all of them: Django then refuses every query, and
no second loop can start. The loop in this module therefore swaps asyncio's per-thread state out
whenever its greenlet is suspended, and back in when it resumes.

Running the loop in a real thread would not work. The loop's code shares locks and futures with the
application's greenlets, and patched locks and futures are unreliable across real threads.
"""

from __future__ import annotations

import asyncio
import selectors
import sys
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from typing import Any

from ciphermq._common import system

# ruff: noqa: SLF001 - asyncio exports these functions for the authors of event loops


def are_threads() -> bool:
    """Return whether gevent or eventlet has patched `threading` to start greenlets."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    return bool(
        (gevent and gevent.is_module_patched("threading"))
        or (eventlet and eventlet.is_monkey_patched("thread"))
    )


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create an asyncio loop for a thread of its own, which may be a greenlet."""
    return _GreenletLoop() if are_threads() else system.new_standard_loop()


class _GreenletLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        state = self._greenlet_state = _AsyncioState()
        selector: Any = selectors.DefaultSelector()
        wait = selector.select

        def select_unseen(timeout: float | None = None) -> Any:
            state.leave()
            try:
                return wait(timeout)
            finally:
                state.enter()

        selector.select = select_unseen
        super().__init__(selector)

    def run_forever(self) -> None:
        with self._greenlet_state.entered():
            super().run_forever()

    def run_until_complete[T](self, future: Awaitable[T]) -> T:
        with self._greenlet_state.entered():
            return super().run_until_complete(future)


class _AsyncioState:
    """Swaps asyncio's per-thread state: the running loop, the current task and generator hooks.

    This object stores whichever state is not installed: the event loop's state while the loop's
    greenlet is suspended, and the other greenlets' state while the loop runs.
    """

    def __init__(self) -> None:
        self._saved: tuple[Any, Any, Any] = None, None, (None, None)
        self._tracer: _SwitchTracer | None = None

    def swap(self) -> None:
        loop = asyncio._get_running_loop()
        task = None if loop is None else asyncio.current_task(loop)
        # The current task is per thread, not per loop.
        if loop is not None and task is not None:
            asyncio._leave_task(loop, task)
        present = loop, task, sys.get_asyncgen_hooks()
        (next_loop, next_task, hooks), self._saved = self._saved, present
        asyncio._set_running_loop(next_loop)
        sys.set_asyncgen_hooks(*hooks)
        if next_task is not None:
            asyncio._enter_task(next_loop, next_task)

    def enter(self) -> None:
        self.swap()
        self._tracer = _SwitchTracer(self)

    def leave(self) -> None:
        if self._tracer is not None:
            self._tracer.end()
            self._tracer = None
            self.swap()

    @contextmanager
    def entered(self) -> Iterator[None]:
        if self._tracer is None:
            self.enter()
        try:
            yield
        finally:
            self.leave()


class _SwitchTracer:
    """Swaps asyncio's per-thread state when an event loop's callback yields to another greenlet.

    A callback yields when it blocks, for example on a lock or in a log handler. The tracer is
    installed only while callbacks run, so it doesn't slow down the application's own switches
    between greenlets.
    """

    def __init__(self, state: _AsyncioState) -> None:
        greenlet = sys.modules["greenlet"]
        self._state = state
        self._greenlet = greenlet.getcurrent()
        self._previous = greenlet.settrace(self)

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        if self._greenlet in greenlets:
            self._state.swap()
        if self._previous is not None:
            self._previous(event, greenlets)

    def end(self) -> None:
        self._greenlet = None
        greenlet = sys.modules["greenlet"]
        newer = greenlet.gettrace()
        if newer is self:
            greenlet.settrace(self._previous)
            return
        # This tracer is not the newest one, because other event loops have installed theirs while
        # this loop was blocked. Each tracer refers to the one before it, so they form a linked
        # list. Remove this tracer from the middle of that list.
        while isinstance(newer, _SwitchTracer):
            if newer._previous is self:
                newer._previous = self._previous
            newer = newer._previous
