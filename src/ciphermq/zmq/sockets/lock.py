"""A socket's lock. A thread that waits for messages releases it when another thread needs it.

A ZeroMQ socket is for one thread at a time, so the receiving thread holds the lock while it waits.
It polls the socket and a pipe; a thread that wants to send writes to the pipe to request the lock.
If several threads wait for messages, one holds the lock and the others queue. The queued threads
don't write to the pipe until their own timeout has passed. Otherwise they would keep waking each
other.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading
from typing import Final

from ciphermq._common.process.process_mark import this_process
from ciphermq._common.system.posix.sockets import new_poll
from ciphermq.errors import UsageError
from ciphermq.transport.forking import forked
from ciphermq.zmq.sockets.socket_io import RawSocket, has_input

_PIPE_READ_SIZE: Final = 4096


class SocketLock:
    """The lock that lets only one thread at a time use a socket.

    To take it, first try to acquire the attribute `lock` without blocking. If that fails, call
    `enter`, which asks the current holder to release it.
    """

    def __init__(self, sock: RawSocket) -> None:
        self._sock = sock
        self._process = this_process()
        self.forget()
        self._asked, self._ask = os.pipe()
        for end in (self._asked, self._ask):
            os.set_blocking(end, False)
        self._poll = new_poll()
        self._poll.register(self._asked, select.POLLIN)
        self._poll.register(int(sock.fd), select.POLLIN)

    def forget(self) -> None:
        """Make new locks: in a forked child, the parent's threads may have held the old ones."""
        self.lock = threading.Lock()
        self._requesting = threading.Lock()
        """Held by a thread that has asked for `lock`, until that thread has got `lock`."""
        self._line = threading.Lock()
        """A second lock, on which threads queue for their turn to wait for messages. The thread
        that holds `_line` is the next in that queue to get `lock`.
        """

    def __del__(self) -> None:
        for end in (getattr(self, "_asked", None), getattr(self, "_ask", None)):
            if end is not None:
                os.close(end)

    def __enter__(self) -> None:
        if not self.lock.acquire(blocking=False):
            self.enter()

    def __exit__(self, *_: object) -> None:
        self.lock.release()

    def enter(self) -> None:
        """Ask the thread that holds the lock to release it, and then take it."""
        if self._process.is_inherited():  # the lock's holder is a thread of the parent process
            raise UsageError(forked(self._process, "socket"))
        with self._requesting:
            self.ring()
            self.lock.acquire()

    def ring(self) -> None:
        """Wake the thread that holds the lock while it waits for messages."""
        # If the pipe is full, the lock's holder will wake up anyway.
        with contextlib.suppress(BlockingIOError):
            os.write(self._ask, b"?")

    # --- with the lock held -------------------------------------------------------------------

    @property
    def asked(self) -> bool:
        return self._requesting.locked()

    @property
    def line(self) -> bool:
        """Whether another thread is waiting for the lock in order to receive messages."""
        return self._line.locked()

    def wait(self, milliseconds: int) -> None:
        """Wait until a message may have come, or another thread requests the lock."""
        # ZeroMQ's descriptor is edge-triggered, so check for a message that is already there.
        if has_input(self._sock):
            return
        for descriptor, _ in self._poll.poll(milliseconds):
            if descriptor == self._asked:
                os.read(self._asked, _PIPE_READ_SIZE)

    def yield_lock(self, timeout: float | None) -> None:
        """Release the lock so that other threads can use the socket, and then take it back.

        This method waits until those threads release the lock by themselves. If they keep it for
        `timeout` seconds, the method asks them to release it.
        """
        max_wait = -1.0 if timeout is None else max(0.0, timeout)
        self.lock.release()
        taken = False
        try:
            if self._line.acquire(timeout=max_wait):
                try:
                    with self._requesting:
                        # A thread that has asked for the lock holds `_requesting` until it has got
                        # the lock. So this wait lets that thread go first.
                        pass
                    taken = self.lock.acquire(timeout=max_wait)
                finally:
                    self._line.release()
            if not taken:
                self.enter()
                taken = True
        finally:
            if not taken:
                self.lock.acquire()
