"""A connection that carries the frames of ``cmq/2``.

The connection ends in one of these ways, and `on_lost` gets the reason:

- both sides sent CLOSE, which is no error;
- the peer or the network ended it;
- the peer runs an outdated release;
- the peer broke the protocol, was silent, took too long to send a frame, or read nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ciphermq._common import clock
from ciphermq.errors import (
    CipherMQError,
    ConnectionLost,
    PreconditionFailed,
    ProtocolNotOffered,
    refusal,
)
from ciphermq.protocol.cmq2.codec import encode
from ciphermq.protocol.cmq2.frames import Close, Error, Frame, Hello, Ok, Ping, Reconnect
from ciphermq.protocol.cmq2.machine import Cmq2Machine
from ciphermq.protocol.cmq2.rules import ConnectionState, Role
from ciphermq.transport.message_connection import MessageConnection, OnLost, ignore
from ciphermq.transport.tls_connection import TlsConnection
from ciphermq.transport.tls_errors import where_to_look
from ciphermq.version import OLDEST_PEER, __version__, outdated_release

OnFrame = Callable[[Frame], None]

_OWN_REQUEST: Final = 0
"""The request id of heartbeat PINGs. Their answers are not passed to the `on_frame` callback."""

_KEEPALIVE_PING: Final = b"".join(encode(Ping(request=_OWN_REQUEST)))

_BLOCKED_AFTER: Final = 0.25
"""How late the event loop may be, in heartbeat intervals, before it counts as blocked."""

_HANDLED_HERE: Final = frozenset({Ping, Ok, Hello, Close, Error})
_MAX_REASON: Final = 4096


class FrameConnection(MessageConnection):
    """A connection that carries frames. Only the event loop's thread may use it."""

    def __init__(self, tls: TlsConnection) -> None:
        """Attach to `tls`, which must have finished its handshake."""
        self._machine = Cmq2Machine(tls.role, tls.buffers.scratch)
        super().__init__(tls, self._machine, tls.options)
        self.role = tls.role
        self.protocol = tls.protocol
        """The protocol that both sides agreed on (ALPN)."""
        self.hello: Hello | None = None
        """The peer's HELLO, or None until it has arrived."""
        self.url = ""
        """The URL of the one server that `dial` has connected to. Empty on the server's side."""
        self._on_frame: OnFrame = ignore
        self.owed: Callable[[], bool] = lambda: False
        """A callback that returns whether this side is waiting for an answer from the peer.

        It is called regularly. While an answer is due, a silent peer times out sooner.
        """
        self._replacing = False
        self._ticked = clock.source.monotonic()
        self._steady = clock.SteadyClock()
        self._began_ms = self._steady()
        tls.attach(self)

    @property
    def age_ms(self) -> int:
        """The time since the TLS handshake ended, including any time of suspension."""
        return self._steady() - self._began_ms

    def attach(
        self, on_frame: OnFrame, on_lost: OnLost, on_writable: Callable[[], None] | None = None
    ) -> None:
        """Set the connection's callbacks.

        `on_frame` gets every frame except heartbeats. `on_lost` is called once when the connection
        ends, with the reason, or with None if both sides closed it cleanly. `on_writable` is called
        whenever `writable` becomes True.
        """
        self._on_frame, self._on_lost = on_frame, on_lost
        self._on_writable = on_writable or ignore

    # --- sending ----------------------------------------------------------------------------

    @property
    def open(self) -> bool:
        """Whether this side has sent its HELLO, and has neither sent nor received a CLOSE."""
        return not self._lost and self._machine.ours is ConnectionState.OPEN

    def send(self, frame: Frame, *, linger: float = 0.0, urgent: bool = False) -> None:
        """Queue `frame` for writing, without blocking.

        Normally the frame is written together with all others from this iteration of the event
        loop. With `linger`, it waits up to that many seconds for another frame to share the write.
        An `urgent` frame is written at once. Use that if the peer is waiting for the frame and no
        other frame is likely to follow.

        Does nothing once this side has closed or the connection is lost, which can happen at any
        time. Raises `LocalProtocolError` for a frame that this side may not send now.
        """
        if self._lost or self._machine.ours is ConnectionState.CLOSED:
            return
        buffers = self._machine.send(frame)
        self._write(buffers, sum(map(len, buffers)), linger, urgent=urgent)

    # --- the end ----------------------------------------------------------------------------

    def close(self, reason: str = "", code: str = "") -> None:
        """Send CLOSE, and end the connection once the peer has sent its own CLOSE.

        `code` is the error's code, if an error is the reason. Frames that the peer sent before its
        CLOSE still arrive. The connection ends after `options.linger` in any case. Further calls do
        nothing.
        """
        if self._lost or self._machine.ours is ConnectionState.CLOSED:
            return
        self.send(Close(reason=reason[:_MAX_REASON], code=code))
        self._abort_later(
            ConnectionLost(
                f"{self._tls.peer_name} did not close its side within {self.options.linger:g} s"
            )
        )
        self._end_if_both_closed()

    async def wait_closed(self) -> None:
        await self._tls.wait_closed()

    def _end_if_both_closed(self) -> None:
        machine = self._machine
        if machine.ours is ConnectionState.CLOSED and machine.theirs is ConnectionState.CLOSED:
            self._flush()
            self._tls.close()

    def _key_limit_reached(self, records: int) -> None:
        """Ask for a reconnect, because the TLS keys have encrypted too many records.

        If the connection is still in use at twice `options.tls_records`, abort it.
        """
        if not self._replacing:
            self._replacing = True
            frame = Reconnect(reason="this connection has reached the limit of its TLS keys")
            if self.role is Role.CLIENT:
                self._on_frame(frame)
            elif self.open:
                self.send(frame)
        elif records >= 2 * self.options.tls_records:
            peer_name = self._tls.peer_name
            self.abort(
                ConnectionLost(
                    f"{peer_name} reached the limit of its TLS keys and did not reconnect"
                )
            )

    # --- receiving --------------------------------------------------------------------------

    def _handle(self, frame: Frame) -> None:
        """Handle a frame that concerns the connection itself."""
        if isinstance(frame, Ping):
            self.send(Ok(request=frame.request))
            return
        if isinstance(frame, Ok) and frame.request == _OWN_REQUEST:
            return
        if isinstance(frame, Hello):
            if release := outdated_release(frame.software):
                self._refuse_outdated(release)
                return
            self.hello = frame
        elif isinstance(frame, Close):
            if frame.code and self._reason is None:
                self._reason = refusal(frame.code, frame.reason)
            self._end_if_both_closed()
        elif isinstance(frame, Error) and frame.request == _OWN_REQUEST and self._reason is None:
            self._reason = refusal(frame.code, frame.message)
        self._on_frame(frame)

    def _refuse_outdated(self, release: str) -> None:
        """End the connection, because the peer would ignore or misread some of our frames."""
        oldest = ".".join(map(str, OLDEST_PEER))
        advice = (
            f"runs CipherMQ {release}, but CipherMQ {__version__} works only with {oldest} or "
            "later: upgrade the"
        )
        if self.role is Role.SERVER:
            # Every release's client shows the reason of a refusal, and ends its `connect` with it.
            self.fail(PreconditionFailed(f"the client {advice} client"))
        else:
            self.abort(ProtocolNotOffered(f"the broker at {self.peer} {advice} broker"))

    def received(self) -> None:
        machine = self._machine
        frames = machine.events()
        self._keepalive.received_data(
            self._loop.time(), frames=bool(frames), mid_frame=machine.mid_frame
        )
        for frame in frames:
            if type(frame) in _HANDLED_HERE:
                self._handle(frame)
            else:
                self._on_frame(frame)
        if (fault := machine.fault) is not None:
            if self._reason is None:
                self._reason = type(fault)(f"{self._tls.peer_name} broke the protocol: {fault}")
            self.close(str(fault), fault.code)
        if self._tls.records >= self.options.tls_records:
            self._key_limit_reached(self._tls.records)
        # Stop reading from a client that is not reading its answers. Only the server does this: if
        # both sides stopped reading until the other read, they would deadlock.
        if self.role is Role.SERVER and self.behind:
            self._read(paused=self._paused, stopped=True)

    def send_if_blocked(self) -> None:
        """Send a PING if the event loop has been blocked for a while. Another thread calls this.

        The PING keeps the server from treating this client as dead.
        """
        late = clock.source.monotonic() - self._ticked - self.options.tick
        if self.open and late > self.options.heartbeat * _BLOCKED_AFTER:
            self._send_from_thread(_KEEPALIVE_PING)

    def _end_reason(self, error: BaseException | None) -> CipherMQError | None:
        machine, peer_name = self._machine, self._tls.peer_name
        if self._reason is not None:
            return self._reason
        if machine.ours is ConnectionState.CLOSED and machine.theirs is ConnectionState.CLOSED:
            return None
        if isinstance(error, CipherMQError):
            return error
        if self.hello is None:
            advice = where_to_look(self.role.peer)
            return ConnectionLost(f"{peer_name} ended the connection before its HELLO{advice}")
        where = " in the middle of a frame" if machine.mid_frame else ""
        cause = f": {error.strerror or error}" if isinstance(error, OSError) else ""
        return ConnectionLost(f"{peer_name} ended the connection{where}{cause}")

    def _tick(self) -> None:
        self._ticked = clock.source.monotonic()
        self._keepalive.owed(self._loop.time(), answers=self.owed())
        if not self._check_timeouts(hello_received=self.hello is not None):
            return
        if self.open and self._keepalive.ping_due(self._loop.time()):
            self.send(Ping(request=_OWN_REQUEST))
        self._tick_again()
