"""Sends the waiting messages of sockets that are still open when the program ends, or when they
are garbage-collected."""

from __future__ import annotations

# ruff: noqa: SLF001 - `OpenSocket` is private to the sockets
import atexit
import contextlib
import os
import threading
import time
from collections.abc import Iterable
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

import zmq
from ciphermq._common import limits
from ciphermq._common.telemetry.logger import get_logger
from ciphermq.zmq.sockets.socket_io import End

_log = get_logger("net.zmq")

_STEP: Final = 0.002
"""Seconds between attempts to send."""


class OpenSocket(Protocol):
    """What the end of the program needs of a socket."""

    socket: Any
    _end: End

    def _is_open(self) -> bool: ...

    def _send_at_exit(self) -> bool:
        """Read and send what is possible at once; return whether more waits to be sent."""

    def _close_at_exit(self) -> None:
        """Close the socket, and log what it drops."""


_sockets: WeakKeyDictionary[OpenSocket, tuple[object, ...]] = WeakKeyDictionary()


def close_at_exit(sock: OpenSocket, *parts: object) -> None:
    """Have `sock` send its messages and close when the program ends, if it is still open.

    `parts` close themselves when they are garbage, so they are kept until `sock` is collected.
    """
    _sockets[sock] = parts


def close_abandoned(sock: OpenSocket) -> None:
    """Send the messages of a socket that is being garbage-collected, and close it."""
    if not (sock._end.pending() or sock._end.unacknowledged()):
        warn_of_unsent(*sock._end.lost())
        sock._close_at_exit()
    elif threading.main_thread().is_alive():
        # Not a daemon: the program waits for it, also as a child of multiprocessing.
        threading.Thread(target=_close, args=([sock],), name="ciphermq zmq", daemon=False).start()
    else:
        _close([sock])


def warn_of_unsent(messages: int, reason: str) -> None:
    """Log that a socket has dropped messages, if it has."""
    if messages:
        _log.warning("a socket was closed before all was sent", messages=messages, reason=reason)


class _AfterExitHandlers:
    """Closes the sockets after every `atexit` handler, any of which may still send: logging's does.
    CPython releases the handlers' arguments once all have run, before it finalises anything."""

    def __del__(self) -> None:
        _close(list(_sockets))


atexit.register(id, _AfterExitHandlers())


def _close(sockets: Iterable[OpenSocket]) -> None:
    began = time.monotonic()
    deadlines = {sock: began + _linger(sock) for sock in sockets if sock._is_open()}
    # All sockets work until the last is done: one may be another's peer.
    while any([_sends(sock) and time.monotonic() < end for sock, end in deadlines.items()]):  # noqa: C419
        time.sleep(_STEP)
    closed = []
    for sock, deadline in deadlines.items():
        warn_of_unsent(*sock._end.lost())
        closed.append((_monitor(sock.socket), deadline, sock._end.unacknowledged()))
        sock._close_at_exit()
    for monitor, deadline, messages in closed:
        if not _is_written(monitor, deadline):
            warn_of_unsent(messages, "the peer has neither acknowledged nor taken them in time")


def _linger(sock: OpenSocket) -> float:
    """The socket's LINGER in seconds. An endless one must not keep the program from ending."""
    try:
        milliseconds: int = sock.socket.linger
    except zmq.ZMQError:
        return 0.0
    return milliseconds / 1000 if milliseconds >= 0 else limits.LINGER


def _sends(sock: OpenSocket) -> bool:
    try:
        return sock._send_at_exit()
    except zmq.ZMQError:  # its context is terminated
        return False


def _monitor(sock: zmq.Socket[bytes]) -> zmq.Socket[bytes] | None:
    """A socket that becomes readable when `sock` is closed and ZeroMQ has written its queue.

    `Context.term` would wait for that too, but also for the application's own sockets.
    """
    address = f"inproc://ciphermq-exit-{os.urandom(8).hex()}"
    try:
        sock.monitor(address, zmq.EVENT_MONITOR_STOPPED)
        monitor: zmq.Socket[bytes] = zmq.Socket(sock.context, zmq.PAIR)
        monitor.connect(address)
    except zmq.ZMQError:  # its context is terminated
        return None
    return monitor


def _is_written(monitor: zmq.Socket[bytes] | None, deadline: float) -> bool:
    if monitor is None:
        return False
    # Once the linger time is over, the monitor also stops because ZeroMQ has dropped the queue.
    with monitor, contextlib.suppress(zmq.ZMQError):
        left = int(1000 * (deadline - time.monotonic()))
        return left > 0 and bool(monitor.poll(left)) and time.monotonic() < deadline
    return False
