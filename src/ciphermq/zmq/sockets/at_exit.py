"""Sends the waiting messages of sockets that are still open when the program ends."""

from __future__ import annotations

import atexit
import contextlib
import os
import time
from collections.abc import Iterator
from typing import Any, Final, Protocol
from weakref import WeakSet

import zmq
from ciphermq._common import limits
from ciphermq._common.telemetry.logger import get_logger

_log = get_logger("net.zmq")

_STEP: Final = 0.002
"""Seconds between attempts to send."""


class OpenSocket(Protocol):
    """What the end of the program needs of a socket."""

    socket: Any

    def _is_open(self) -> bool: ...

    def _send_at_exit(self) -> bool:
        """Read and send what is possible at once; return whether more waits to be sent."""

    def _close_at_exit(self) -> None:
        """Close the socket, and log what it drops."""


_sockets: WeakSet[OpenSocket] = WeakSet()


def close_at_exit(sock: OpenSocket) -> None:
    """Have `sock` send its messages and close when the program ends, if it is still open."""
    _sockets.add(sock)


def warn_of_unsent(messages: int, reason: str) -> None:
    """Log that a socket has dropped messages, if it has."""
    if messages:
        _log.warning("a socket was closed before all was sent", messages=messages, reason=reason)


@atexit.register
def _close_all() -> None:
    # ruff: noqa: SLF001 - `OpenSocket` is private to the sockets
    began = time.monotonic()
    deadlines = {sock: began + _linger(sock) for sock in list(_sockets) if sock._is_open()}
    # All sockets work until the last is done: one may be another's peer.
    while any([_sends(sock) and time.monotonic() < end for sock, end in deadlines.items()]):  # noqa: C419
        time.sleep(_STEP)
    with contextlib.ExitStack() as waits:
        for sock, deadline in deadlines.items():
            with contextlib.suppress(zmq.ZMQError):
                waits.enter_context(_until_written(sock.socket, deadline))
            sock._close_at_exit()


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


@contextlib.contextmanager
def _until_written(sock: zmq.Socket[bytes], deadline: float) -> Iterator[None]:
    """After the block, which closes `sock`, wait until ZeroMQ's thread has written its queue.

    `Context.term` would wait for that too, but also for the application's own sockets. A socket's
    monitor stops when ZeroMQ has finished with the socket.
    """
    address = f"inproc://ciphermq-exit-{os.urandom(8).hex()}"
    with zmq.Socket(sock.context, zmq.PAIR) as monitor:
        sock.monitor(address, zmq.EVENT_MONITOR_STOPPED)
        monitor.connect(address)
        yield
        monitor.poll(max(0, round(1000 * (deadline - time.monotonic()))))
