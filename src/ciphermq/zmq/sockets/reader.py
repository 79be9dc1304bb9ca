"""Reads a ZeroMQ socket on the event loop.

A ZeroMQ socket's descriptor is edge-triggered, so the socket must be checked after every send or
receive. Each check reads a limited number of messages, and schedules another check while there may
be more.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

import zmq
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.packet import Buffer
from ciphermq.zmq.sockets.socket_io import NOBLOCK, RawSocket, read, write


class ZmqReader:
    """Reads one socket on the event loop, and owns it. Only the loop's thread may use it."""

    def __init__(
        self,
        sock: RawSocket,
        on_message: Callable[[list[Buffer]], None],
        on_broken: Callable[[zmq.ZMQError], None] | None = None,
    ) -> None:
        """`on_broken` is called once if the socket or its context is closed elsewhere."""
        self.sock = sock
        self._on_message = on_message
        self._on_broken = on_broken
        self._loop = asyncio.get_running_loop()
        self._descriptor = sock.copy_descriptor()
        self._look_due = False
        self._closed = False
        self._loop.add_reader(self._descriptor, self._look)
        self._look_soon()

    def __del__(self) -> None:
        # An event loop can end while the reader is open. The socket then closes itself.
        if not getattr(self, "_closed", True):
            os.close(self._descriptor)

    def send(self, frames: list[Buffer]) -> None:
        """Send a message, whole or not at all; raises `zmq.ZMQError` as ZeroMQ does."""
        # Schedule a read before sending, because the send may raise. Even a failed send clears the
        # descriptor's edge-triggered signal, so an incoming message could otherwise go unnoticed.
        self._look_soon()
        write(self.sock, frames)

    def close(self) -> None:
        """Close the socket; ZeroMQ goes on sending for as long as its LINGER says."""
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._descriptor)
            os.close(self._descriptor)
            self.sock.close()

    def _look_soon(self) -> None:
        if not self._look_due and not self._closed:
            self._look_due = True
            self._loop.call_soon(self._look)

    def _look(self) -> None:
        self._look_due = False
        for _ in range(zmq_limits.ZMQ_TAKE):
            if self._closed:
                return
            try:
                frames = read(self.sock, NOBLOCK)
            except zmq.Again:
                return
            except zmq.ZMQError as error:
                self.close()
                if self._on_broken is not None:
                    self._on_broken(error)
                return
            try:
                self._on_message(frames)
            except BaseException:
                # The callback has raised, but the remaining messages must still be read.
                self._look_soon()
                raise
        self._look_soon()
