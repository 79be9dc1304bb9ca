"""Handles signals for the duration of a block."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

SAME_REQUEST: Final = 0.1
"""Signals within this many seconds count as one request. ``timeout`` sends a process two of them,
and uvloop reports a signal twice if it comes right after another."""


@contextmanager
def stopping_on_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Call `stop` at the first SIGTERM or SIGINT. A second signal has its former effect.

    Outside of the main thread this does nothing.
    """
    former: dict[int, Any] = {}

    def restore() -> None:
        for number, handler in former.items():
            if signal.getsignal(number) is handle:
                signal.signal(number, handler)

    def handle(*_: object) -> None:
        restore()
        stop()

    with suppress(ValueError):  # not the main thread
        for number in (signal.SIGTERM, signal.SIGINT):
            # None is the handler of a program that embeds Python, which couldn't be restored.
            if signal.getsignal(number) not in (None, signal.SIG_IGN):
                former[number] = signal.signal(number, handle)
    try:
        yield
    finally:
        restore()


@contextmanager
def handling_then_ignoring(number: int, callback: Callable[[], object]) -> Iterator[None]:
    """Call `callback` on the running uvloop at each signal `number`, and ignore it after the block.

    This is for a signal that must never end the process. The loop's own `add_signal_handler` won't
    do: removing that handler, or closing the loop, restores the default action.
    """
    loop = asyncio.get_running_loop()

    def handle(*_: object) -> None:
        loop.call_soon_threadsafe(call)

    def call() -> None:
        if signal.getsignal(number) is handle:  # the block may have ended since
            callback()

    signal.signal(number, handle)
    signal.siginterrupt(number, False)  # a system call of a C library continues
    try:
        yield
    finally:
        signal.signal(number, signal.SIG_IGN)
