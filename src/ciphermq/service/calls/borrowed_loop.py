"""Lets blocking receivers in threads use the service's async client, so that the service needs only
one connection to the broker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from ciphermq._common.process import threads
from ciphermq.client.sync.loop import Loop
from ciphermq.errors import UsageError


class BorrowedLoop(Loop):
    """Lets a blocking client use the service's running event loop. Such a client would otherwise
    start its own loop in a thread.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.returned = False
        """Whether the service has shut down, and no longer waits for its handler threads. A hung
        handler thread that wakes up after that must not use the event loop.
        """

    @property
    def over(self) -> bool:
        return self.returned

    @property
    def inside(self) -> bool:
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:
            return False

    def check(self) -> None:
        if self.returned:
            raise UsageError("the service has ended")

    def start[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        try:
            self.check()
            return asyncio.run_coroutine_threadsafe(work, self.loop)
        except BaseException:
            work.close()
            raise

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        # We wait on a `threads.Event` instead of the future, because the deterministic simulation
        # in our tests can replace that kind of wait.
        future, done = self.start(work), threads.Event()
        future.add_done_callback(lambda _: done.set())
        done.wait()
        return future.result()

    def call(self, function: Callable[..., object], *args: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(function, *args)

    def when_dropped(self, close: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Do nothing: the service closes the client."""
