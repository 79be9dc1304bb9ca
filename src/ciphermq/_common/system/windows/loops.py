"""The two event loops of asyncio, with the signal handlers that they lack on Windows."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
import threading
from collections.abc import Callable

assert sys.platform == "win32"  # noqa: S101


class _HandlingSignals(asyncio.BaseEventLoop):
    def __init__(self) -> None:
        self._handled: set[int] = set()
        super().__init__()

    def add_signal_handler[*Ts](
        self, sig: int, callback: Callable[[*Ts], object], *args: *Ts
    ) -> None:
        signal.signal(sig, lambda *_: self.call_soon_threadsafe(callback, *args))
        self._handled.add(sig)

    def remove_signal_handler(self, sig: int) -> bool:
        if sig not in self._handled:
            return False
        self._handled.remove(sig)
        signal.signal(sig, signal.default_int_handler if sig == signal.SIGINT else signal.SIG_DFL)
        return True

    def close(self) -> None:
        for number in list(self._handled):
            self.remove_signal_handler(number)
        super().close()


class SocketLoop(_HandlingSignals, asyncio.SelectorEventLoop):
    """A loop that can watch sockets."""

    _csock: socket.socket

    def run_forever(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            super().run_forever()
            return
        # A signal doesn't end a `select`. So let it write to the socket that wakes the loop.
        former = signal.set_wakeup_fd(self._csock.fileno())
        try:
            super().run_forever()
        finally:
            signal.set_wakeup_fd(former)


class ProcessLoop(_HandlingSignals, asyncio.ProactorEventLoop):
    """A loop that can start subprocesses and read their pipes."""
