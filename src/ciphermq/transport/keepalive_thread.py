"""Sends PINGs for clients whose event loop is blocked.

An application may block its event loop for minutes. The client then can't read, answer PINGs or
send them. After a minute of silence the server would treat the client as dead, and deliver its
messages to another client. So one thread checks the connections of all clients in the process, and
sends a PING on each whose event loop has not run for a while. `TcpTlsConnection.exchange` does the
sending.
"""

from __future__ import annotations

import threading
from typing import Final
from weakref import WeakSet

from ciphermq._common.background import surviving
from ciphermq._common.process import threads
from ciphermq._common.process.process_mark import PerProcess
from ciphermq.transport.frame_connection import FrameConnection

_CHECKS_PER_HEARTBEAT: Final = 4
"""How many times in each heartbeat interval the thread checks the connections."""


class _Pinger:
    """One process's connections, and the thread that checks them for as long as there are any."""

    def __init__(self) -> None:
        self._connections: WeakSet[FrameConnection] = WeakSet()
        self._lock = threading.Lock()
        self._is_running = False
        self._connection_added = threading.Event()
        """Wakes the thread when a connection is added.

        The new connection may have a shorter heartbeat interval, so the thread must recompute its
        sleep.
        """

    def add(self, connection: FrameConnection) -> None:
        with self._lock:
            self._connections.add(connection)
            self._connection_added.set()
            if not self._is_running:
                self._is_running = True
                threads.Thread(target=self._run, name="ciphermq keepalive", daemon=True).start()

    def _run(self) -> None:
        while True:
            with self._lock:
                self._connection_added.clear()
                connections = list(self._connections)
                if not connections:
                    self._is_running = False
                    return
            for connection in connections:
                with surviving(self._run):
                    connection.send_if_blocked()
            shortest = min(connection.options.heartbeat for connection in connections)
            # Drop these references, so that closed connections can be garbage-collected during the
            # wait.
            del connection, connections
            self._connection_added.wait(shortest / _CHECKS_PER_HEARTBEAT)


_pinger = PerProcess(_Pinger)


def keep_alive(connection: FrameConnection) -> None:
    """Send PINGs for `connection` from now on, whenever its event loop is blocked."""
    _pinger.get().add(connection)
