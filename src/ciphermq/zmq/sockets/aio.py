"""`TlsDealer`, `TlsReq` and `TlsRouter` for asyncio.

Messages sent in one iteration of the loop share TLS writes. Received messages are read many at a
time, and no `await` suspends without need.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import threading
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Self

import zmq
from ciphermq._common import limits
from ciphermq._common.process.process_mark import this_process
from ciphermq.errors import UsageError
from ciphermq.transport.forking import leave_to_parent, why_closed
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.blocks import Parts
from ciphermq.zmq.protocol.dealer import Timeouts
from ciphermq.zmq.protocol.packet import Buffer, PacketKind
from ciphermq.zmq.protocol.router import OnEnd, Peer, SessionLimits
from ciphermq.zmq.sockets.at_exit import (
    CLOSE_GRACE,
    before_close,
    close_abandoned,
    close_at_exit,
    warn_of_unacknowledged,
)
from ciphermq.zmq.sockets.sessions import (
    DealerSessions,
    RouterSessions,
    dealer_machine,
    socket_type,
)
from ciphermq.zmq.sockets.socket_io import (
    DealerIO,
    End,
    RawSocket,
    configure,
    has_input,
    new_socket,
    size_buffer,
)

_MAX_POSTPONED: Final = 20
"""How many times in a row the check for silent peers may be postponed. The check is postponed while
messages are unread or the event loop lags, and this limit ensures that it still runs eventually.
"""


def _call_in(loop: asyncio.AbstractEventLoop, method: weakref.WeakMethod[Any]) -> None:
    """Have `loop` call a socket's method, unless the loop or the socket is gone by then."""

    def call() -> None:
        if (bound := method()) is not None:
            bound()

    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class _LoopSocket:
    """The common part of the three sockets. Only the event loop's thread may use it."""

    def __init__(
        self, kind: int, context: zmq.Context[Any] | None, end: Callable[[RawSocket], End]
    ) -> None:
        loop = _running_loop()
        if loop is None:
            raise RuntimeError(
                "no running event loop for this asyncio socket: make it inside a coroutine"
            )
        self._loop = loop
        self.socket = new_socket(kind, context)
        """The ZeroMQ socket, for its options, and to bind and connect."""
        configure(self.socket)
        self._end = end(self.socket)
        self._process = this_process()
        self._waiters: list[asyncio.Future[None]] = []
        self._look_due = False
        self._push_due = False
        self._has_backlog = False
        """Whether the last write to the socket left messages unsent.

        The next `send` then yields to the event loop first, so that acknowledgements are read.
        """
        self._was_closed = False
        self._has_waited = False
        """Whether `drain`, or the closing at the program's exit, has waited for acknowledgements.
        If not, a warning about unacknowledged messages advises calling `drain`.
        """
        self._close_finished: threading.Event | None = None
        """An event for closing the socket when the program exits. The exit handler creates the
        event and asks the event loop's thread to close the socket, and that thread then sets the
        event. This is None until the exit handler has created the event.
        """
        self._fault: zmq.ZMQError | None = None
        self._fault_raised = False
        self._postponed = 0
        self._descriptor = self.socket.copy_descriptor()
        self._loop.add_reader(self._descriptor, self._look)
        self._tick_again()
        self._look_soon()
        self.socket.on_endpoint = weakref.WeakMethod(self._begin)
        self.socket.names.on_result = partial(_call_in, self._loop, weakref.WeakMethod(self._push))
        leave_to_parent(self)
        close_at_exit(self, self.socket)

    def __del__(self) -> None:
        # The event loop holds a reference to every open socket. So if this socket is
        # garbage-collected while it is still open, its loop is gone and can no longer send its
        # messages.
        if not getattr(self, "_closed", True):
            with contextlib.suppress(Exception):  # modules may be gone at interpreter exit
                close_abandoned(self)

    @property
    def _closed(self) -> bool:
        """Whether the socket is closed, or belongs to the parent of this forked process."""
        return self._was_closed or self._process.is_inherited()

    def _begin(self) -> None:
        self._end.begin()
        self._look_soon()

    def _is_open(self) -> bool:
        return not self._closed

    def _send_at_exit(self) -> tuple[bool, bool]:
        self._has_waited = True
        if self._loop.is_running() and self._loop is not _running_loop():
            # The event loop is running in another thread, which sends the messages. So only report
            # whether any are still unacknowledged.
            return False, not self._closed and self._end.awaits_peer()
        heard = self._end.catch_up()
        self._end.tick()
        self._end.push()
        self._end.request_acks()
        self._end.push()
        return heard, self._end.awaits_peer()

    def _wait_for_close(self) -> None:
        if self._close_finished is not None:
            self._close_finished.wait(CLOSE_GRACE)

    def _close_at_exit(self) -> None:
        if self._loop.is_running():
            self._close_finished = threading.Event()
            self._loop.call_soon_threadsafe(self.close)
            self._loop.call_soon_threadsafe(self._close_finished.set)
        else:
            self._waiters.clear()  # the loop has stopped, so the waiting tasks will never run again
            self.close()

    def abandon(self) -> None:
        """Internal: give the socket up in a forked child, since it belongs to the parent."""
        self._was_closed = True
        self._end.machine.inbox.clear()

    def bind(self, address: str) -> None:
        """Listen on an endpoint.

        Args:
            address: A ZeroMQ endpoint, such as `tcp://127.0.0.1:5555`, `ipc://PATH` or
                `inproc://NAME`.

        Raises:
            zmq.ZMQError: The endpoint is invalid or in use.
        """
        size_buffer(self.socket, address)
        self.socket.bind(address)

    def connect(self, address: str) -> None:
        """Connect to an endpoint. This returns before there is a connection.

        Args:
            address: A ZeroMQ endpoint, such as `tcp://127.0.0.1:5555`, `ipc://PATH` or
                `inproc://NAME`.

        Raises:
            zmq.ZMQError: The endpoint is invalid.
        """
        self._end.connect(address)

    def close(self) -> None:
        """Send what can be sent at once, end the sessions, and close the socket.

        `close` doesn't wait for the peer, so call `drain` first. A warning says how many messages
        are unacknowledged. ZeroMQ goes on sending for its LINGER time. A second call does nothing.
        """
        if self._closed:
            return
        self._was_closed = True
        with contextlib.suppress(zmq.ZMQError):
            if self._end.awaits_peer():  # read any acknowledgement that has arrived
                self._end.begin_ack_wait()
                self._end.take_in()
            self._end.push()
        messages, reason = self._end.unacknowledged()
        advice = "" if self._has_waited else "; await drain() before close(), or use `async with`"
        warn_of_unacknowledged(messages, reason + advice)
        before_close(self)
        with contextlib.suppress(zmq.ZMQError):
            self._end.end_sessions()
        self._shut()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Call `drain`, unless the block has raised an exception, and then `close`.

        A dealer's session may have failed, or ZeroMQ's context may have been terminated, since the
        application's last call. The resulting error is raised here, unless the `async with` block
        has raised its own exception.
        """
        try:
            if error is None:
                await self.drain()
        finally:
            self.close()
        if error is None:
            self._raise_unreported()

    async def drain(self) -> None:
        """Wait up to two seconds until the peer has acknowledged all sent messages.

        A handshake may have to finish first, and the peer's application has to receive the
        messages. Leaving `async with` also drains the socket. Messages are sent even if you never
        call `drain`.

        Cancellation:
            Cancelling the call ends only the wait. The messages are still sent.
        """
        self._has_waited = True
        self._end.begin_ack_wait()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.LINGER):
                    await self._wait_for_acks()
        finally:
            self._end.end_ack_wait()

    async def _wait_for_acks(self) -> None:
        self._push()
        while self._end.awaits_peer() and not self._closed:
            next_request = self._loop.call_later(self._end.request_acks(), self._wake)
            try:
                self._push()
                if self._end.awaits_peer() and not self._closed:
                    await self._wait()
            finally:
                next_request.cancel()

    def _raise_unreported(self) -> None:
        """If an error has ended the socket or its session and no call has raised it, raise it."""
        if self._fault is not None and not self._fault_raised:
            self._check_open()

    def _shut(self) -> None:
        """Release the socket and the loop, and wake all waiting calls."""
        if (ticker := self._ticker()) is not None:
            ticker.cancel()
        self._loop.remove_reader(self._descriptor)
        os.close(self._descriptor)
        self.socket.on_close = None
        self.socket.close()
        self._wake()

    def _shut_after_fault(self, fault: zmq.ZMQError) -> None:
        """Shut down because ZeroMQ's context or socket was closed elsewhere."""
        if not self._closed:
            self._was_closed = True
            self._fault = fault
            warn_of_unacknowledged(*self._end.unacknowledged())
            self._shut()

    # --- the socket -----------------------------------------------------------------------------

    def _may_read(self) -> bool:
        """Return whether to read more messages, which is false while the inbox is full.

        A full inbox also stops the reading of acknowledgements, because they arrive in the same
        stream as the messages. To get at the acknowledgements, the socket would have to store all
        messages before them, without any limit if the application never receives.
        """
        return len(self._end.machine.inbox) < zmq_limits.ZMQ_INBOX

    def _look(self) -> None:
        self._look_due = False
        if self._closed:
            return
        try:
            if not self._may_read():
                # We won't read now, but must still ask ZeroMQ for the socket's events. Otherwise
                # its descriptor would stay readable, and the event loop would spin.
                self._has_input()
                return
            if self._end.take_in() == zmq_limits.ZMQ_TAKE:
                self._look_soon()
        except zmq.ZMQError as fault:
            self._shut_after_fault(fault)
            return
        self._push()
        self._wake()

    def _look_soon(self) -> None:
        if not self._look_due and not self._closed:
            self._look_due = True
            self._loop.call_soon(self._look)

    def _has_input(self) -> bool:
        """Whether the socket has something to read."""
        return has_input(self.socket)

    def _push(self) -> None:
        self._push_due = False
        if self._closed:
            return
        try:
            self._end.push()
            # ZeroMQ's descriptor is edge-triggered, and sending may have consumed the signal for an
            # incoming message. So check for input now.
            if self._has_input():
                self._look_soon()
        except zmq.ZMQError as fault:
            self._shut_after_fault(fault)

    def _push_and_note_backlog(self) -> None:
        """Send the queued messages, and note whether some of them could not be sent yet."""
        self._push()
        self._has_backlog = self._end.pending()

    async def _catch_up(self) -> None:
        """If the last write left messages unsent, let the event loop read the socket first."""
        self._check_open()
        if self._has_backlog:
            self._has_backlog = False
            self._look_soon()
            await asyncio.sleep(0)
            self._check_open()

    def _push_soon(self) -> None:
        if not self._push_due:
            self._push_due = True
            self._loop.call_soon(self._push)

    def _tick(self) -> None:
        if self._closed:
            return
        late = self._loop.time() - self._tick_due > zmq_limits.ZMQ_TICK
        self._tick_again()
        try:
            self._end.follow_crls()
            if self._may_read():
                if late:
                    self._end.catch_up()
                else:
                    self._end.take_in()  # read only one batch, so that other tasks can run
            # Don't time out a peer whose messages just haven't been read yet. If the loop was
            # blocked, those messages may still be in the network, because ZeroMQ reads only so far
            # ahead.
            if self._may_read():
                if (late or self._has_input()) and self._postponed < _MAX_POSTPONED:
                    self._postponed += 1
                else:
                    self._postponed = 0
                    self._end.tick()
        except zmq.ZMQError as fault:
            self._shut_after_fault(fault)
            return
        self._push()
        self._wake()

    def _tick_again(self) -> None:
        self._tick_due = self._loop.time() + zmq_limits.ZMQ_TICK
        # The timer refers to this socket, so keep only a weak reference to the timer. A reference
        # cycle would keep the socket open after its loop has ended, which would block
        # `Context.term`.
        self._ticker = weakref.ref(self._loop.call_at(self._tick_due, self._tick))

    # --- waiting --------------------------------------------------------------------------------

    async def _change(self) -> None:
        """Wait until the socket's state may have changed. Raise if the socket is closed."""
        self._check_open()
        await self._wait()
        self._check_open()

    async def _wait(self) -> None:
        """Wait until the socket's state may have changed, without raising if it is closed."""
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._waiters.append(waiter)
        await waiter

    def _check_open(self) -> None:
        if self._fault is not None:
            self._fault_raised = True
            raise self._fault
        if self._closed:
            raise UsageError(why_closed(self._process))

    def _wake(self) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)


class TlsDealer(DealerSessions, _LoopSocket):
    """A DEALER socket whose messages go through TLS to one `TlsRouter`, over any number of hops.

    An error that ends a session is raised once, by the next call or at the end of the block. The
    call after that begins a new session. Messages in flight in the old session may be lost.

    Make the socket in a running event loop, and use it only there. Leaving `async with` drains and
    closes it.

    Args:
        tls: The result of `client_context`.
        server_name: The name that the server's certificate must have.
        context: The ZeroMQ context. The default is the process's own.
        bare: Must be False, since only `TlsReq` has the bare protocol.
        times: The session's timeouts.

    Attributes:
        socket: The ZeroMQ socket, for setting options. Don't poll or read it.

    Raises:
        UsageError: `tls` is not a client's context, `server_name` is invalid, or `bare` is set.
    """

    _KIND = PacketKind.DATA

    def __init__(
        self,
        tls: ssl.SSLContext,
        *,
        server_name: str,
        context: zmq.Context[Any] | None = None,
        bare: bool = False,
        times: Timeouts | None = None,
    ) -> None:
        self._machine = dealer_machine(tls, self._KIND, server_name, bare=bare, times=times)
        self._inbox = self._machine.inbox
        self._last_raised = ""
        super().__init__(
            socket_type(self._KIND), context, lambda sock: DealerIO(sock, self._machine)
        )

    def renew(self, tls: ssl.SSLContext) -> None:
        """Use another TLS context for new sessions. The current session goes on.

        Args:
            tls: A context that trusts another CA, for example.

        Raises:
            UsageError: `tls` is not a client's context.
        """
        self._machine.renew(tls)

    async def send_multipart(self, parts: Sequence[Buffer]) -> None:
        """Send a message of one or more parts.

        The call waits while too much data is unacknowledged. If it raises, the message is not sent.

        Once 65,536 incoming messages are unread, the socket stops reading, even acknowledgements.
        So if you never receive, this call eventually blocks.

        Args:
            parts: Up to 4,096 buffers, of 64 MiB in all.

        Raises:
            TransportError: The session has ended: `TlsFailed`, `ConnectionLost` or
                `ProtocolNotOffered`.
            UsageError: The message is invalid, the socket is closed, or a `TlsReq` has not received
                its last answer.

        Cancellation:
            If the call is cancelled, the message is not sent.
        """
        machine = self._machine
        if self._closed or self._has_backlog or machine.error is not None:
            await self._catch_up()
            self._raise_error()
        self._last_raised = ""
        while machine.full:
            self._push()
            if machine.full:
                await self._change()
                self._raise_error()
        if machine.send(parts) >= zmq_limits.ZMQ_COALESCE:
            self._push_and_note_backlog()
        elif not self._push_due:
            self._push_soon()

    async def send(self, data: Buffer) -> None:
        """Send a message of one part.

        The call waits while too much data is unacknowledged. If it raises, the message is not sent.

        Once 65,536 incoming messages are unread, the socket stops reading, even acknowledgements.
        So if you never receive, this call eventually blocks.

        Args:
            data: A buffer of up to 64 MiB.

        Raises:
            TransportError: The session has ended: `TlsFailed`, `ConnectionLost` or
                `ProtocolNotOffered`.
            UsageError: The message is invalid, the socket is closed, or a `TlsReq` has not received
                its last answer.

        Cancellation:
            If the call is cancelled, the message is not sent.
        """
        await self.send_multipart([data])

    async def recv_multipart(self) -> Parts:
        """Wait for the next message.

        Returns:
            Its parts.

        Raises:
            TransportError: The session has ended: `TlsFailed`, `ConnectionLost` or
                `ProtocolNotOffered`.
            UsageError: The socket is closed, or a `TlsReq` has sent no request.

        Cancellation:
            Cancelling the call loses no message. A `TlsReq` may then send its next request, which
            abandons the last one.
        """
        inbox, machine = self._inbox, self._machine
        if not inbox:
            self._check_open()
            machine.open()
            self._look_soon()
            while not inbox:
                self._raise_error()
                machine.take()
                self._push()
                try:
                    await self._change()
                except asyncio.CancelledError:  # usually by a timeout
                    machine.timed_out()
                    raise
        return inbox.popleft()

    async def recv(self) -> bytes:
        """Wait for the next message.

        Returns:
            Its parts, joined.

        Raises:
            TransportError: The session has ended: `TlsFailed`, `ConnectionLost` or
                `ProtocolNotOffered`.
            UsageError: The socket is closed, or a `TlsReq` has sent no request.

        Cancellation:
            Cancelling the call loses no message. A `TlsReq` may then send its next request, which
            abandons the last one.
        """
        parts = await self.recv_multipart()
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _raise_error(self) -> None:
        self._last_raised = ""
        if self._machine.error is not None:
            self._last_raised = str(self._machine.error)
            self._machine.raise_error()

    def _raise_unreported(self) -> None:
        super()._raise_unreported()
        # Don't raise the same error twice. The application's last call may have raised an error,
        # after which the queued messages were retried in a new session that failed for the same
        # reason.
        if str(self._machine.error) != self._last_raised:
            self._machine.raise_at_end()


class TlsReq(TlsDealer):
    """A REQ socket over TLS: a `TlsDealer` that alternates between a request and its answer.

    Args:
        tls: The result of `client_context`.
        server_name: The name that the server's certificate must have.
        context: The ZeroMQ context. The default is the process's own.
        bare: Speak the bare protocol: TLS bytes after an empty frame, and nothing else. Its
            messages have one part, of less than 4 MiB.
        times: The session's timeouts.

    Raises:
        UsageError: `tls` is not a client's context, or `server_name` is invalid.
    """

    _KIND = PacketKind.REQUEST


class TlsRouter(RouterSessions, _LoopSocket):
    """A ROUTER socket for many TLS clients, each identified by its certificate.

    When a session fails, `on_end` is called, and the other sessions continue. The socket reads
    ahead until 65,536 messages wait to be received.

    Make the socket in a running event loop, and use it only there. Leaving `async with` drains and
    closes it.

    Args:
        tls: The result of `server_context`.
        context: The ZeroMQ context. The default is the process's own.
        bare: Also admit REQ sockets with the bare protocol: TLS bytes after an empty frame, and
            nothing else.
        on_end: Called when a session ends. The arguments are the `Peer` (None if not yet known) and
            the error (None after a clean close). The function must return at once and not use the
            router.
        times: The sessions' timeouts.
        bounds: The limits on sessions.

    Attributes:
        socket: The ZeroMQ socket, for setting options. Don't poll or read it.

    Raises:
        UsageError: `tls` is not a server's context.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        *,
        context: zmq.Context[Any] | None = None,
        bare: bool = False,
        on_end: OnEnd | None = None,
        times: Timeouts | None = None,
        bounds: SessionLimits | None = None,
    ) -> None:
        self._set_up(tls, bare=bare, on_end=on_end, times=times, bounds=bounds)
        self._inbox = self._machine.inbox
        super().__init__(zmq.ROUTER, context, self._io)

    @property
    def peers(self) -> list[Peer]:
        """The connected clients."""
        return self._machine.peers

    def renew(self, tls: ssl.SSLContext) -> None:
        """Use another TLS context for new sessions. Current sessions go on until `end`.

        Args:
            tls: A context that trusts another CA, for example.

        Raises:
            UsageError: `tls` is not a server's context.
        """
        self._machine.renew(tls)
        self._client_names.tls = tls

    def end(self, peer: Peer, reason: str = "the application has ended its session") -> None:
        """End a peer's session gracefully, unless it has ended.

        Queued messages to the peer are dropped, and received ones can still be read. The peer may
        begin a new session, if the TLS context admits it.

        Args:
            peer: The peer.
            reason: The text of the `ConnectionLost` that `on_end` gets.

        Raises:
            UsageError: The socket is closed.
        """
        self._check_open()
        self._machine.end(peer, reason)
        self._push()
        self._wake()

    async def send_multipart(self, peer: Peer, parts: Sequence[Buffer]) -> None:
        """Send a message of one or more parts to a peer.

        The call waits while too much data is unacknowledged. If it raises, the message is not sent.

        Once 65,536 incoming messages are unread, the socket stops reading, even acknowledgements.
        So if you never receive, this call eventually blocks.

        Args:
            peer: The peer.
            parts: Up to 4,096 buffers, of 64 MiB in all.

        Raises:
            ConnectionLost: The peer's session has ended. If a REQ peer has abandoned its request,
                the answer is dropped without an error.
            UsageError: The message is invalid, the socket is closed, or the peer is a REQ that is
                not expecting an answer.

        Cancellation:
            If the call is cancelled, the message is not sent.
        """
        if self._closed or self._has_backlog:
            await self._catch_up()
        while peer.full:
            self._push()
            if peer.full:
                await self._change()
        if self._machine.send(peer, parts) >= zmq_limits.ZMQ_COALESCE:
            self._push_and_note_backlog()
        elif not self._push_due:
            self._push_soon()

    async def send(self, peer: Peer, data: Buffer) -> None:
        """Send a message of one part to a peer.

        The call waits while too much data is unacknowledged. If it raises, the message is not sent.

        Once 65,536 incoming messages are unread, the socket stops reading, even acknowledgements.
        So if you never receive, this call eventually blocks.

        Args:
            peer: The peer.
            data: A buffer of up to 64 MiB.

        Raises:
            ConnectionLost: The peer's session has ended. If a REQ peer has abandoned its request,
                the answer is dropped without an error.
            UsageError: The message is invalid, the socket is closed, or the peer is a REQ that is
                not expecting an answer.

        Cancellation:
            If the call is cancelled, the message is not sent.
        """
        await self.send_multipart(peer, [data])

    async def recv_multipart(self) -> tuple[Peer, Parts]:
        """Wait for the next message from any peer.

        Returns:
            The peer, and the message's parts.

        Raises:
            UsageError: The socket is closed.

        Cancellation:
            Cancelling the call loses no message.
        """
        inbox = self._inbox
        if not inbox:
            self._look_soon()
            while not inbox:
                self._machine.take()
                self._push()
                await self._change()
        return inbox.popleft()

    async def recv(self) -> tuple[Peer, bytes]:
        """Wait for the next message from any peer.

        Returns:
            The peer, and the message's parts, joined.

        Raises:
            UsageError: The socket is closed.

        Cancellation:
            Cancelling the call loses no message.
        """
        peer, parts = await self.recv_multipart()
        return peer, parts[0] if len(parts) == 1 else b"".join(parts)
