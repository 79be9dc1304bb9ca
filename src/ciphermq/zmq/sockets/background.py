"""A blocking socket's background thread.

The application's threads send and receive; the background thread does what can't wait for them. It
sends small messages after a millisecond if no others have come to share their TLS write. A few
times a second, unless the application has done so, it also reads the socket and checks the
timeouts. So a server stays available to other clients while it works on a request, and a client
that only sends learns that its session has ended. The thread starts with `bind` or `connect`.

The thread holds the socket's lock and a reference to the socket only while it works. An unused
socket can therefore be garbage-collected, with a `ResourceWarning`, and its thread ends. `at_exit`
sends what is left.
"""

from __future__ import annotations

import contextlib
import threading
import time
import warnings
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final

import zmq
from ciphermq._common.background import surviving
from ciphermq._common.process import threads
from ciphermq._common.process.process_mark import this_process
from ciphermq._common.telemetry.logger import get_logger
from ciphermq.errors import UsageError
from ciphermq.transport.forking import leave_to_parent, why_closed
from ciphermq.zmq.protocol import limits
from ciphermq.zmq.sockets.at_exit import CLOSE_GRACE, close_abandoned, close_at_exit
from ciphermq.zmq.sockets.lock import SocketLock
from ciphermq.zmq.sockets.socket_io import End, configure, new_socket

_log = get_logger("net.zmq")

_SLOWEST: Final = 0.05
"""Maximum interval in seconds between the background thread's attempts to send."""

_NOT_WAITING: Final = -1

_Pause = tuple[threading.Event, float]
"""The event that the background thread waits for, and the timeout in seconds."""


class BackgroundSocket(ABC):
    """A ZeroMQ socket with its state machine, lock and background thread."""

    def __init__(
        self, kind: int, context: zmq.Context[Any] | None, end: Callable[..., End]
    ) -> None:
        self.socket = new_socket(kind, context)
        """The ZeroMQ socket, for its options, and to bind and connect before the first message.

        Do not poll, read or write it: the background thread uses it too, and may have read the
        messages already.
        """
        configure(self.socket)
        self._end = end(self.socket)
        self._process = this_process()
        self._socket_lock = SocketLock(self.socket)
        self._lock = self._socket_lock.lock
        self._pushed = 0.0
        self._pushes = 0
        self._ticked = 0.0
        self._send_due = threading.Event()
        """Set when the background thread has to send the queued messages."""
        self._pushes_at_wait = _NOT_WAITING
        self._send_delay = limits.ZMQ_TAIL_DELAY
        self._retries_slowly = False
        """Whether the background thread's last attempt left messages unsent. It then waits longer
        before each further attempt.
        """
        self._woken = threading.Event()
        self._thread: threading.Thread | None = None
        self._closed = threading.Event()
        self._close_deadline: float | None = None
        """The time at which the first call of `close` stops waiting for the peer. None before that
        call.
        """
        self._close_finished = threading.Event()
        self._program_ends = False
        self._collected = False
        """Whether the socket is being garbage-collected, so that the module `at_exit` sends its
        last messages instead of the background thread.
        """
        self.socket.on_endpoint = weakref.WeakMethod(self._begin)
        self.socket.names.on_result = self._send_due.set
        leave_to_parent(self)
        close_at_exit(self, self.socket, self._socket_lock)

    def abandon(self) -> None:
        """Internal: give the socket up in a forked child, since it belongs to the parent."""
        self._socket_lock.forget()
        self._lock = self._socket_lock.lock
        self._closed = threading.Event()
        self._closed.set()
        self._close_deadline = None
        self.socket.on_close = None
        self._forget_all()

    def __del__(self) -> None:
        closed = getattr(self, "_closed", None)
        if closed is None or closed.is_set() or self._process.is_inherited():
            return
        self._collected = True
        try:
            warnings.warn(f"unclosed {self!r}", ResourceWarning, stacklevel=2, source=self)
        finally:
            with contextlib.suppress(Exception):  # modules may be gone at interpreter exit
                close_abandoned(self)

    def _begin(self) -> None:
        self._end.begin()
        self._start_thread()

    def _is_open(self) -> bool:
        return not self._closed.is_set()

    def _send_at_exit(self) -> tuple[bool, bool]:
        with self._socket_lock, self.socket.guard:
            if self._closed.is_set():
                return False, False
            self._push()
            self._end.request_acks()
            return self._look(time.monotonic()), self._end.awaits_peer()

    def _close_at_exit(self) -> None:
        self._program_ends = True
        self._shut(0.0)

    def _wait_for_close(self) -> None:
        if self._close_deadline is not None:
            left = max(0.0, self._close_deadline - time.monotonic())
            self._close_finished.wait(min(left + CLOSE_GRACE, threading.TIMEOUT_MAX))

    # --- with the lock held -------------------------------------------------------------------

    @abstractmethod
    def _may_read(self) -> bool:
        """Return whether to read more messages: not while too many wait for the application."""

    def _is_idle(self) -> bool:
        """Whether the background thread has nothing to do until the application's next call."""
        return False

    @abstractmethod
    def _forget_all(self) -> None:
        """Drop all received messages, because the socket closes."""

    @abstractmethod
    def _shut(self, timeout: float) -> None:
        """Close the socket within `timeout` seconds. Takes the lock itself."""

    def _push(self) -> None:
        self._end.push()
        self._pushes += 1
        self._pushed = time.monotonic()

    def _look(self, now: float) -> bool:
        """Read messages, check the timeouts, and send what results. Return whether anything was
        read."""
        self._ticked = now
        self._end.follow_crls()
        # Read first, so that a peer whose messages are merely unread doesn't time out.
        came = self._end.catch_up()
        # Don't check the timeouts while reading is paused because the inbox is full. The peer would
        # seem silent, although its messages are merely unread.
        if self._may_read():
            self._end.tick()
        self._push()
        return came

    def _check_open(self) -> None:
        if self._closed.is_set() or self._process.is_inherited():
            if self._program_ends and threading.current_thread().daemon:
                # The program is ending, so end this daemon thread without a traceback.
                raise SystemExit
            raise UsageError(why_closed(self._process))

    def _send_soon(self) -> None:
        """Have the background thread send the queued messages, if no other call does so soon."""
        self._send_due.set()
        if self._thread is None:
            self._start_thread()

    def _start_thread(self) -> None:
        with self.socket.guard:
            if self._thread is None:
                thread = threads.Thread(
                    target=_run, args=(weakref.ref(self),), name="ciphermq zmq", daemon=True
                )
                thread.start()
                self._thread = thread

    # --- the background thread ----------------------------------------------------------------

    def _run_step(self) -> _Pause | None:
        """Run one step of the background thread.

        Return what it waits for next, or None when it should end.
        """
        if self._closed.is_set() or self._collected:
            return None
        if self._send_due.is_set():
            return self._push_after_delay()
        if self._is_idle():
            self._end.look_up_again()
        elif time.monotonic() - self._ticked >= limits.ZMQ_TICK:
            with self._socket_lock, self.socket.guard:
                if self._closed.is_set():
                    return None
                now = time.monotonic()
                if now - self._ticked >= limits.ZMQ_TICK:
                    self._look(now)
        return self._send_due, limits.ZMQ_TICK

    def _push_after_delay(self) -> _Pause | None:
        """Send the queued messages after a short delay, unless the application sends them first.

        This method doesn't wait itself. It returns what the background thread is to wait for next,
        or None if the thread should end.
        """
        if self._pushes_at_wait == _NOT_WAITING:
            return self._pause_for(limits.ZMQ_TAIL_DELAY)
        if self._woken.is_set():
            self._woken.clear()
            self._send_delay = limits.ZMQ_TAIL_DELAY
        with self._socket_lock, self.socket.guard:
            if self._closed.is_set():
                return None
            now = time.monotonic()
            if now - self._ticked >= limits.ZMQ_TICK:
                self._look(now)
            elif self._pushes != self._pushes_at_wait and self._end.pending():
                return self._pause_for(limits.ZMQ_TAIL_DELAY)
            else:
                self._push()
                if self._end.pending():
                    # Flow control may be holding messages back, and an acknowledgement that allows
                    # more may have arrived. So read the socket. This also reads the peer's data
                    # messages, but flow control limits how many of those there can be.
                    self._end.take_in()
                    self._push()
            self._retries_slowly = self._end.pending()
            if self._retries_slowly:
                return self._pause_for(min(2 * self._send_delay, _SLOWEST))
            self._send_due.clear()
            self._pushes_at_wait = _NOT_WAITING
        return self._send_due, limits.ZMQ_TICK

    def _pause_for(self, delay: float) -> _Pause:
        self._pushes_at_wait, self._send_delay = self._pushes, delay
        return self._woken, delay


def _run(of: weakref.ref[BackgroundSocket]) -> None:
    after_error = threading.Event(), limits.ZMQ_TICK
    while True:
        kept = of()
        if kept is None:
            return
        pause: _Pause | None = after_error
        with surviving(_run):
            try:
                pause = kept._run_step()  # noqa: SLF001 - the same module
            except zmq.ZMQError as error:
                # The context was terminated: the application's next call raises the error.
                _log.debug("the thread of a ZeroMQ socket ends", error=str(error))
                return
        del kept
        if pause is None:
            return
        event, delay = pause
        event.wait(delay)
