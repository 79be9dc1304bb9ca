"""Sends PINGs for clients whose event loop is blocked.

An application may block its event loop for minutes. The client then can't read, answer PINGs or
send them. After a minute of silence the server would treat the client as dead, and deliver its
messages to another client. So one thread checks the connections of all clients in the process, and
sends a PING on each whose event loop has not run for a while. `TcpTlsConnection.exchange` does the
sending.
"""

from __future__ import annotations

import os
import threading
from typing import Final
from weakref import WeakSet

from ciphermq._common.background import surviving
from ciphermq.transport.frame_connection import FrameConnection

_CHECKS_PER_HEARTBEAT: Final = 4
"""How many times in each heartbeat interval the thread checks the connections."""

_connections: WeakSet[FrameConnection] = WeakSet()
_lock = threading.Lock()
_thread: threading.Thread | None = None
_connection_added = threading.Event()
"""Wakes the thread when a connection is added.

The new connection may have a shorter heartbeat interval, so the thread must recompute its sleep.
"""


def keep_alive(connection: FrameConnection) -> None:
    """Send PINGs for `connection` from now on, whenever its event loop is blocked."""
    global _thread
    with _lock:
        _connections.add(connection)
        _connection_added.set()
        if _thread is None:
            _thread = threading.Thread(target=_keepalive, name="ciphermq keepalive", daemon=True)
            _thread.start()


def _keepalive() -> None:
    global _thread
    while True:
        with _lock:
            _connection_added.clear()
            connections = list(_connections)
            if not connections:
                _thread = None
                return
        for connection in connections:
            with surviving(_keepalive):
                connection.send_if_blocked()
        shortest = min(connection.options.heartbeat for connection in connections)
        # Drop these references, so that closed connections can be garbage-collected during the
        # wait.
        del connection, connections
        _connection_added.wait(shortest / _CHECKS_PER_HEARTBEAT)


def _after_fork() -> None:
    global _thread, _lock, _connection_added
    _thread, _lock, _connection_added = None, threading.Lock(), threading.Event()
    _connections.clear()


os.register_at_fork(after_in_child=_after_fork)
