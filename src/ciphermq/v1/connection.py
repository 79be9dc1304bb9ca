"""A server's connection to a 1.x client, which carries the 1.x text protocol over TLS.

`FrameConnection` does the same for cmq/2 clients. But the 1.x protocol has no heartbeat and no
CLOSE, and can't ask a client to reconnect. So a silent peer is disconnected only if its machine
stops answering TCP's keepalives or retransmissions. A connection that reaches the usage limit of
its TLS keys is simply closed, and 1.x clients then reconnect.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from ciphermq.errors import CipherMQError, ConnectionLost
from ciphermq.transport import tcp_keepalive
from ciphermq.transport.message_connection import MessageConnection, OnLost, ignore
from ciphermq.transport.tls_connection import TlsConnection
from ciphermq.v1.protocol.codec import encode_reply
from ciphermq.v1.protocol.machine import V1ServerMachine
from ciphermq.v1.protocol.messages import Command, InvalidCommand, Reply

OnCommand = Callable[[Command | InvalidCommand], None]


class V1Connection(MessageConnection):
    """A server's connection to a 1.x client. Only the event loop's thread may use it."""

    def __init__(self, tls: TlsConnection) -> None:
        """Take over the connection `tls`, which must have finished its handshake."""
        self._machine = V1ServerMachine(tls.buffers.scratch)
        super().__init__(tls, self._machine, replace(tls.options, heartbeat=math.inf))
        self.tls_version = tls.tls_version
        self._on_command: OnCommand = ignore
        self._closed = False
        self._unresponsive_since = math.inf
        tls.attach(self)

    def attach(
        self, on_command: OnCommand, on_lost: OnLost, on_writable: Callable[[], None]
    ) -> None:
        """Set the callbacks for a command, for the connection's end, and for becoming writable.

        `on_lost` is called once, with the reason, or with None if the client simply disconnected.
        """
        self._on_command, self._on_lost, self._on_writable = on_command, on_lost, on_writable

    # --- sending ----------------------------------------------------------------------------

    @property
    def open(self) -> bool:
        """Whether this side can send."""
        return not (self._lost or self._closed)

    def send(self, reply: Reply) -> None:
        """Queue `reply`, to be written with the other replies of this loop iteration. Never blocks.

        Does nothing once this side has closed or the connection is lost. Raises
        `LocalProtocolError` for a reply that does not fit into a line.
        """
        line = encode_reply(reply)
        if self.open:
            self._write([line], len(line))

    # --- the end ----------------------------------------------------------------------------

    def close(self, reason: str = "", code: str = "") -> None:
        """Close the connection once all replies are written. Idempotent.

        `reason` and `code` are ignored, because the 1.x protocol can't send them.
        """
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
        """Close the connection, because its TLS keys have encrypted as many records as is safe.

        The 1.x protocol has no way to ask the client for a new connection first.
        """
        del records
        if self.open:
            self.fail(
                ConnectionLost(f"{self._tls.peer_name} has reached the limit of its TLS keys")
            )

    # --- receiving --------------------------------------------------------------------------

    def received(self) -> None:
        """Handle the commands in the bytes that have just been received."""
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
        if self._tls.ended:  # the client has closed its side, and reads no more replies
            self.close()
        if self.behind:
            self._read(paused=self._paused, stopped=True)

    def _end_reason(self, error: BaseException | None) -> CipherMQError | None:
        """Return why the connection ended, or None if the client simply disconnected."""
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
        # TCP sends no keepalives while it retransmits a delivery. Without this check, the messages
        # of a dead client would stay with its connection for a quarter of an hour.
        now = self._loop.time()
        since = min(now, self._unresponsive_since) if self._tls.is_unresponsive else math.inf
        self._unresponsive_since = since
        if now - since > tcp_keepalive.SILENCE:
            self.abort(ConnectionLost(f"the machine of {self._tls.peer_name} no longer answers"))
        elif self._check_timeouts(hello_received=True):
            self._tick_again()
