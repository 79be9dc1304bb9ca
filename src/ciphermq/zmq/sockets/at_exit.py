"""Closes the sockets that the application has left open.

That happens when they are garbage-collected, when their context is destroyed, or when the program
ends. Like `close`, this module waits for the peer's acknowledgements, and logs how many are
missing.

One thread, which runs only while there is work, serves all collected sockets.
"""

from __future__ import annotations

# ruff: noqa: SLF001 - `OpenSocket` is private to the sockets
import atexit
import contextlib
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final, Protocol

import zmq
from ciphermq._common import limits
from ciphermq._common.process import threads
from ciphermq._common.process.process_mark import PerProcess
from ciphermq._common.telemetry.logger import get_logger
from ciphermq.zmq.sockets.socket_io import End

_log = get_logger("net.zmq")

_STEP: Final = 0.002
"""Seconds between attempts to send. The interval doubles while nothing comes from the peer."""

_SLOWEST: Final = 0.1

CLOSE_GRACE: Final = 1.0
"""If another thread is closing a socket when the program exits, the exit handler waits for that
thread. It waits for the timeout of that `close` call, plus this many seconds.
"""

_LAST: Final = -1000
"""The priority of the finaliser that closes sockets when a child process of `multiprocessing`
exits.

It is lower than the priorities of that module's own finalisers, so ours runs last.
"""


class OpenSocket(Protocol):
    """The interface through which this module closes a socket."""

    socket: Any
    _end: End

    def _is_open(self) -> bool: ...

    def _send_at_exit(self) -> tuple[bool, bool]:
        """Read and send what is possible without blocking.

        Return two flags: whether anything was read, and whether messages still wait to be sent or
        acknowledged.
        """

    def _close_at_exit(self) -> None:
        """Close the socket, and log how many messages are still unacknowledged."""

    def _wait_for_close(self) -> None:
        """Wait until another thread that is closing the socket has finished, if there is one."""


class _Closing:
    """Closes one socket, in three steps that together take at most its LINGER time.

    The steps are: wait until its messages are acknowledged, close it, and wait until ZeroMQ has
    sent what is in its queue. Any thread may take the next step.
    """

    def __init__(self, sock: OpenSocket) -> None:
        self.sock: OpenSocket | None = sock
        """The socket, or None once it is closed."""
        self.due = time.monotonic()
        """The time at which to try the next step."""
        self.deadline = self.due + _linger(sock)
        self._delay = _STEP
        self._lock = threading.RLock()
        self._monitor: zmq.Socket[bytes] | None = None
        sock._end.begin_ack_wait()

    def sends(self) -> bool:
        """Send what is possible without blocking, and return whether to call this again later."""
        with self._lock:
            if self.sock is None or self.sock.socket.closed:
                return False
            try:
                heard, pending = self.sock._send_at_exit()
            # the socket's ZeroMQ context has been terminated
            except zmq.ZMQError:
                return False
            self._back_off(afresh=heard)
            return pending and time.monotonic() < self.deadline

    def close(self, *, only_zeromq: bool = False, watch: bool = True) -> None:
        """Close the socket.

        If `watch` is true, also track when ZeroMQ has sent what the socket still has queued. The
        caller must then call the method `writes` repeatedly, until it returns False.

        With `only_zeromq`, only the underlying ZeroMQ socket is closed. The application keeps the
        TLS socket, whose calls then raise `ZMQError`.
        """
        with self._lock:
            if (sock := self.sock) is None:
                return
            sock.socket.on_close = None
            if watch and sock._is_open():
                left = self.deadline - time.monotonic()
                self.watch(sock)
                if self._monitor is not None:
                    with contextlib.suppress(zmq.ZMQError):
                        sock.socket.linger = max(0, math.ceil(1000 * left)) + 1
            if only_zeromq:
                sock.socket.close()
            else:
                sock._close_at_exit()
            self.sock = None

    def watch(self, sock: OpenSocket) -> None:
        """Attach a ZeroMQ monitor to a socket that is about to be closed.

        The monitor stops when ZeroMQ has sent what is in the socket's queue. `Context.term` would
        wait for that too, but it would also wait for the application's other sockets.

        The monitor subscribes to no event, because events could block ZeroMQ. We close our end of
        the monitor at the deadline, and a ZeroMQ thread that sent an event after that would block
        forever. That same thread releases all closed sockets of the context, so their ports would
        stay bound. No event is needed: ZeroMQ closes its own end of the monitor together with the
        socket, and the method `writes` notices that.
        """
        seconds = 0.0 if sock.socket.closed else sock._end.time_to_write()
        if not seconds:
            return
        self.deadline = min(self.deadline, time.monotonic() + seconds)
        self._back_off(afresh=True)
        address = f"inproc://ciphermq-exit-{os.urandom(8).hex()}"
        try:
            # Another thread may be destroying the context, which ZeroMQ frees once its last socket
            # is closed. So keep this socket open until the monitor exists. The context doesn't know
            # of the monitor, so `destroy` waits for it instead of closing it.
            with sock.socket.guard:
                sock.socket.monitor(address, events=0)
                self._monitor = zmq.Socket(sock.socket.context, zmq.PAIR)
                self._monitor.connect(address)
        except zmq.ZMQError:
            self._end_watch()

    def writes(self) -> bool:
        """Return whether to keep waiting for ZeroMQ to send what the closed socket had queued.

        The answer is False once ZeroMQ has finished, or the deadline has passed.
        """
        with self._lock:
            if self._monitor is None:
                return False
            try:
                # A PAIR is writable for as long as its peer is open.
                stopped = not int(self._monitor.get(zmq.EVENTS)) & zmq.POLLOUT
            # the socket's ZeroMQ context has been terminated
            except zmq.ZMQError:
                stopped = True
            if stopped or time.monotonic() >= self.deadline:
                self._end_watch()
                return False
            self._back_off(afresh=False)
            return True

    def _end_watch(self) -> None:
        monitor, self._monitor = self._monitor, None
        if monitor is not None:
            monitor.close(0)

    def _back_off(self, *, afresh: bool) -> None:
        self._delay = _STEP if afresh else min(2 * self._delay, _SLOWEST)
        self.due = time.monotonic() + self._delay


class _Closer:
    """The thread that closes garbage-collected sockets. `add` runs in finalisers, so it must never
    wait for a lock.
    """

    def __init__(self) -> None:
        self.sockets: weakref.WeakKeyDictionary[OpenSocket, tuple[object, ...]] = (
            weakref.WeakKeyDictionary()
        )
        """The sockets that were given to `close_at_exit`, each with its parts."""
        self.closings: set[_Closing] = set()
        self.ends_with_child = False
        self._running = threading.Lock()
        self._woken: SimpleQueue[None] = SimpleQueue()

    def add(self, closing: _Closing) -> None:
        self.closings.add(closing)
        self._woken.put(None)
        if self._running.acquire(blocking=False):
            try:
                # The thread can be a daemon: when the program exits, `_close_all` closes the
                # sockets that the thread has not finished with.
                threads.Thread(target=self._run, name="ciphermq zmq closer", daemon=True).start()
            except RuntimeError:
                self._running.release()
                _finish([closing])

    def _run(self) -> None:
        while True:
            while self.closings:
                self._step()
            self._running.release()
            if not (self.closings and self._running.acquire(blocking=False)):
                return

    def _step(self) -> None:
        for closing in self.closings.copy():
            if closing.due > time.monotonic():
                continue
            try:
                if closing.sends():
                    continue
                closing.close()
                if closing.writes():
                    continue
            except Exception as error:  # noqa: BLE001 - the other sockets still need the thread
                _log.error("a socket could not be closed", exc_info=error)
            self.closings.discard(closing)
        due = min((closing.due for closing in self.closings.copy()), default=0.0)
        with contextlib.suppress(Empty):
            self._woken.get(timeout=max(_STEP, due - time.monotonic()))


_closer = PerProcess(_Closer)
"""Each process closes only its own sockets, and a forked child lacks its parent's thread."""


def close_at_exit(sock: OpenSocket, *parts: object) -> None:
    """Register `sock`, so that its last messages are sent even if the application never closes it.

    The messages are sent when the socket's ZeroMQ context is destroyed or the program ends. `parts`
    are objects that the socket needs for sending them, such as its ZeroMQ socket. Those objects
    would close themselves when garbage-collected, so this module keeps them alive until `sock` is
    collected.
    """
    _closer.get().sockets[sock] = parts
    sock.socket.on_close = partial(_on_destroy, weakref.ref(sock))
    if not _closer.get().ends_with_child and _is_child():
        import multiprocessing.util

        _closer.get().ends_with_child = True
        # A child process that was started with "spawn" runs the `atexit` handlers, which close the
        # sockets. Other child processes end with `os._exit`, which skips those handlers. For them,
        # register a finaliser with `multiprocessing` instead.
        if multiprocessing.get_start_method(allow_none=True) != "spawn":
            multiprocessing.util.Finalize(None, _on_child_exit, exitpriority=_LAST)


def before_close(sock: OpenSocket) -> None:
    """Note that the application is closing the socket, so this module needn't close it later.

    A child process of `multiprocessing` could exit before ZeroMQ has sent what is in the closed
    socket's queue. So make the child's exit wait for that.
    """
    if sock.socket.on_close is not None and _is_child() and _linger(sock):
        closing = _Closing(sock)
        closing.watch(sock)
        closing.sock = None
        if closing.writes():
            _closer.get().add(closing)
    sock.socket.on_close = None


def close_abandoned(sock: OpenSocket) -> None:
    """Send the messages of a socket that is being garbage-collected, and close it."""
    closing = _closing_of(sock)
    if not sock._end.awaits_peer() or sock.socket.closed:
        closing.close(watch=False)
    elif threading.main_thread().is_alive():
        sock.socket.on_close = partial(_finish, [closing])
        _closer.get().add(closing)
    else:
        # The program is ending, and Python doesn't wait for daemon threads. The current thread may
        # be one, such as the socket's background thread. So register `closing`, which makes the
        # exit handler `_close_all` wait for it.
        _closer.get().closings.add(closing)
        _finish([closing])
        _closer.get().closings.discard(closing)


def warn_of_unacknowledged(messages: int, reason: str) -> None:
    """Log how many messages of a closed socket are unacknowledged, if any are."""
    if messages:
        _log.warning(
            "a socket was closed with unacknowledged messages, which may be lost",
            messages=messages,
            reason=reason,
        )


def _on_destroy(of: weakref.ref[OpenSocket]) -> None:
    """Send a socket's remaining messages when its ZeroMQ socket is closed from outside, as
    `Context.destroy` does.
    """
    sock = of()
    if sock is not None and sock._is_open():
        closing = _Closing(sock)
        while closing.sends():
            _pause([closing])
        closing.close(only_zeromq=True)
        _finish([closing])


def _is_child() -> bool:
    module = sys.modules.get("multiprocessing.process")
    return module is not None and module.parent_process() is not None


def _on_child_exit() -> None:
    if threading.main_thread().is_alive():
        # Some versions of Python run a child process's finalisers before they wait for the child's
        # threads. Those threads may still use sockets, so close the sockets only after the threads
        # have ended.
        threads.Thread(target=_close_after_threads, name="ciphermq zmq", daemon=False).start()
    else:
        _close_all()


def _close_after_threads() -> None:
    this = threading.current_thread()
    while others := [
        each for each in threading.enumerate() if each is not this and not each.daemon
        if each.is_alive()
    ]:  # fmt: skip
        others[0].join()
    _close_all()


class _AfterExitHandlers:
    """Closes the sockets after all `atexit` handlers have run.

    Any of those handlers may still send messages. For example, `logging` flushes its log handlers
    at exit.

    An instance is registered as the argument of a dummy `atexit` handler. CPython releases such
    arguments once all handlers have run, and before it finalises anything else, so `__del__` runs
    at the right moment.
    """

    def __del__(self) -> None:
        _close_all()


atexit.register(id, _AfterExitHandlers())


def _close_all() -> None:
    sockets = [sock for ref in _closer.get().sockets.keyrefs() if (sock := ref()) is not None]
    # First wait for the sockets that other threads are closing. Such a socket may need
    # acknowledgements from a peer in this process, so that peer must stay open meanwhile.
    for sock in sockets:
        sock._wait_for_close()
    closings = {_closing_of(sock) for sock in sockets if sock._is_open()}
    # `closings` has the garbage-collected sockets that are being closed. Read it last, so
    # that it includes any socket that was collected while this function ran.
    _finish(list(closings | _closer.get().closings))
    # Other threads may have begun to close more of the sockets meanwhile, so wait again.
    for sock in sockets:
        sock._wait_for_close()
    # In a child process of `multiprocessing`, the sockets that other threads have just closed may
    # still have messages in ZeroMQ's queue. Wait until those are sent.
    _finish(list(_closer.get().closings))


def _closing_of(sock: OpenSocket) -> _Closing:
    """Return the object that is closing the socket, creating it if necessary.

    One thread may garbage-collect the socket while another ends the program. Both must use the same
    object.
    """
    closing: _Closing = vars(sock).setdefault("_closing", _Closing(sock))
    return closing


def _finish(closings: Sequence[_Closing]) -> None:
    # One socket may be the peer of another, and must acknowledge its messages. So close none of the
    # sockets until all have finished sending.
    while any([closing.sends() for closing in closings]):  # noqa: C419
        _pause(closings)
    for closing in closings:
        closing.close()
    for closing in closings:
        while closing.writes():
            _pause([closing])


def _pause(closings: Sequence[_Closing]) -> None:
    time.sleep(max(_STEP, min(closing.due for closing in closings) - time.monotonic()))


def _linger(sock: OpenSocket) -> float:
    """Return the socket's LINGER in seconds. An infinite LINGER is replaced by the default, so that
    the program can end.
    """
    try:
        milliseconds: int = sock.socket.linger
    except zmq.ZMQError:
        return 0.0
    return milliseconds / 1000 if milliseconds >= 0 else limits.LINGER
