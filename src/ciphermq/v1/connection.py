"""A server's connection to a 1.x client: a `V1ServerMachine` on a `TlsConnection`.

It corresponds to `FrameConnection`, but the 1.x protocol has no heartbeat and no CLOSE, and can't
ask a client to reconnect. So a silent peer may stay (the kernel detects dead ones), and a
connection whose keys have encrypted enough is ended: 1.x clients connect again.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from ciphermq.errors import CipherMQError, ConnectionLost
from ciphermq.transport.message_connection import MessageConnection, OnLost, ignore
from ciphermq.transport.tls_connection import TlsConnection
from ciphermq.v1.protocol.codec import encode_reply
from ciphermq.v1.protocol.machine import V1ServerMachine
from ciphermq.v1.protocol.messages import Command, InvalidCommand, Reply

OnCommand = Callable[[Command | InvalidCommand], None]


class V1Connection(MessageConnection):
    """A server's connection to a 1.x client. Only the event loop's thread may use it."""

    def __init__(self, tls: TlsConnection) -> None:
        """`tls` must have finished its handshake."""
        self._machine = V1ServerMachine(tls.buffers.scratch)
        super().__init__(tls, self._machine, replace(tls.options, heartbeat=math.inf))
        self.tls_version = tls.tls_version
        self._on_command: OnCommand = ignore
        self._closed = False
        tls.attach(self)

    def attach(
        self, on_command: OnCommand, on_lost: OnLost, on_writable: Callable[[], None]
    ) -> None:
        """Set the callbacks for commands, for the end, and for `writable` becoming True. `on_lost`
        is called once: with the reason, or with None when the client just disconnected."""
        self._on_command, self._on_lost, self._on_writable = on_command, on_lost, on_writable

    # --- sending ----------------------------------------------------------------------------

    @property
    def open(self) -> bool:
        """Whether this side can send."""
        return not (self._lost or self._closed)

    def send(self, reply: Reply) -> None:
        """Write `reply` together with all others of this iteration of the loop; never blocks.

        Does nothing once this side has closed or the connection is lost. Raises
        `LocalProtocolError` for a reply that does not fit into a line.
        """
        line = encode_reply(reply)
        if self.open:
            self._write([line], len(line))

    # --- the end ----------------------------------------------------------------------------

    def close(self, reason: str = "", code: str = "") -> None:
        """End once all replies are written; 1.x has no way to send the reason. Idempotent."""
        del reason, code
        if self.open:
            self._flush()
            self._shut()

    def _shut(self) -> None:
        if not self.open:
            return
        self._closed = True
        peer_name = self._tls.peer_name
        self._abort_later(ConnectionLost(f"{peer_name} did not read the last bytes for it"))
        self._tls.close()

    def _key_limit_reached(self, records: int) -> None:
        """End: 1.x has no way to ask for a replacement."""
        del records
        if self.open:
            self.fail(
                ConnectionLost(f"{self._tls.peer_name} has reached the limit of its TLS keys")
            )

    # --- receiving --------------------------------------------------------------------------

    def received(self) -> None:
        """All received bytes are processed."""
        machine = self._machine
        commands = machine.events()
        self._keepalive.received_data(
            self._loop.time(), frames=bool(commands), mid_frame=machine.mid_frame
        )
        for command in commands:
            if not self.open:
                return
            self._on_command(command)
        if machine.fault is not None:
            self.fail(machine.fault)
        if self._tls.records >= self.options.tls_records:
            self._key_limit_reached(self._tls.records)
        if self._tls.ended:  # the client reads no more replies
            self.close()
        if self.behind:
            self._read(paused=self._paused, stopped=True)

    def _end_reason(self, error: BaseException | None) -> CipherMQError | None:
        """Why the connection ended; a 1.x client just disconnects."""
        if self._reason is not None:
            return self._reason
        if isinstance(error, CipherMQError):
            return error
        peer_name = self._tls.peer_name
        if isinstance(error, OSError):
            return ConnectionLost(f"{peer_name} ended the connection: {error.strerror or error}")
        if self._machine.mid_frame and not self._closed:
            return ConnectionLost(f"{peer_name} ended the connection in the middle of a line")
        return None

    def _tick(self) -> None:
        if self._check_timeouts(hello_received=True):
            self._tick_again()
