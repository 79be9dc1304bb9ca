"""Lets SIGTERM and Ctrl-C end a long-running call in order."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any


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
