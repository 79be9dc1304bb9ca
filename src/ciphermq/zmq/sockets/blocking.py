"""The blocking `TlsDealer`, `TlsReq` and `TlsRouter`, and their base class.

Small messages share a TLS write. A message after a pause is sent at once. Later messages wait until
64 KiB are queued, or until the application calls `flush` or `recv`. If neither happens within a
millisecond, the background thread (see `background`) sends them. That thread also reads messages
while the application is busy.

Any thread may use a socket at any time; see `lock`.

A `zmq.Poller` can't wait for these sockets: the data that ZeroMQ reports may belong to a handshake,
or may have been read and decrypted already.
"""

from __future__ import annotations

import contextlib
import math
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Self

import zmq
from ciphermq._common import limits
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq._common.telemetry.logger import get_logger
from ciphermq.errors import CipherMQError, ConnectionLost, WaitTimeout
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.blocks import Parts
from ciphermq.zmq.protocol.dealer import Timeouts
from ciphermq.zmq.protocol.packet import Buffer, PacketKind
from ciphermq.zmq.protocol.router import OnEnd, Peer, SessionLimits
from ciphermq.zmq.sockets.at_exit import before_close, warn_of_unacknowledged
from ciphermq.zmq.sockets.background import BackgroundSocket
from ciphermq.zmq.sockets.sessions import (
    DealerSessions,
    RouterSessions,
    dealer_machine,
    socket_type,
)
from ciphermq.zmq.sockets.socket_io import DealerIO, End, size_buffer

_log = get_logger("net.zmq")

_RETRY: Final = 0.01
"""Seconds between attempts to send while ZeroMQ's queue is full and a thread is waiting to receive.
The interval is short, because that thread may be waiting for the answer to a message that has not
been sent yet.
"""


def take_first[T](inbox: deque[T], found: list[T]) -> bool:
    """Move one message from `inbox` to `found`, and return whether there was one. Other threads may
    take messages at the same time, without the lock.
    """
    if inbox:
        with contextlib.suppress(IndexError):
            found.append(inbox.popleft())
            return True
    return False


class BlockingSocket(BackgroundSocket):
    """The common part of the three sockets."""

    def __init__(
        self, kind: int, context: zmq.Context[Any] | None, end: Callable[..., End]
    ) -> None:
        self._answers = False
        self._waiting: set[int] = set()
        """The ids of the threads that are waiting inside a call."""
        self._closed_by_signal = False
        """Whether a signal handler has called `close` while its thread was waiting in another call.
        That interrupted call holds the lock, so it is the one that closes the socket.
        """
        self._released = False
        self._left_at_close: tuple[int, str] | None = None
        """The number of messages that were unacknowledged at the close, and the reason to log for
        that.

        It is None before the close, and again once the warning has been logged.
        """
        super().__init__(kind, context, end)

    def bind(self, address: str) -> None:
        """Listen on an endpoint.

        Args:
            address: A ZeroMQ endpoint, such as `tcp://127.0.0.1:5555`, `ipc://PATH` or
                `inproc://NAME`.

        Raises:
            zmq.ZMQError: The endpoint is invalid or in use.
            UsageError: The socket is closed.
        """
        with self._socket_lock:
            self._check_open()
            size_buffer(self.socket, address)
            self.socket.bind(address)

    def connect(self, address: str) -> None:
        """Connect to an endpoint. This returns before there is a connection.

        Args:
            address: A ZeroMQ endpoint, such as `tcp://127.0.0.1:5555`, `ipc://PATH` or
                `inproc://NAME`.

        Raises:
            zmq.ZMQError: The endpoint is invalid.
            UsageError: The socket is closed.
        """
        with self._socket_lock:
            self._check_open()
            self._end.connect(address)

    def flush(self) -> None:
        """Send the small messages that wait to share a TLS write with later ones.

        Raises:
            UsageError: The socket is closed.
        """
        with self._socket_lock:
            self._push_or_hand_over()

    def close(self, timeout: Seconds | None = limits.LINGER) -> None:
        """Wait until the peer has acknowledged all messages, end the sessions, and close.

        A warning says how many messages are still unacknowledged after `timeout`, or were in a
        session that has failed. ZeroMQ goes on sending for its LINGER time. A second call does
        nothing. Another thread or a signal handler may call this to end waiting calls, which then
        raise `UsageError`.

        An acknowledgement doesn't prove that the peer's application has received the message.
        Answers to a `TlsReq` are not acknowledged.

        Args:
            timeout: How long to wait for a handshake and for the acknowledgements, or None to wait
                forever.
        """
        timeout = math.inf if timeout is None else to_seconds(timeout)
        if self._process.is_inherited():
            return  # in a forked child, the socket belongs to the parent
        if threading.get_ident() in self._waiting:
            self._closed_by_signal = True
            self._begin_close(timeout)
            self._socket_lock.ring()
            return
        self._shut(timeout)
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Close the socket. On a client socket, raise any session error that no call has raised.

        Such an error means that the last messages may be lost. It is not raised if the `with` block
        has raised its own exception. To avoid the error, call `close` instead of using a `with`
        block.

        If the wait for acknowledgements times out, only a warning is logged. However, a server that
        is silent for three keep-alive intervals makes the session fail, which is an error. A server
        that has received all messages and then ends the session gracefully causes no error.
        """
        self.close()
        if error is None:
            self._raise_at_end()

    def _send_at_exit(self) -> tuple[bool, bool]:
        # If this thread is already waiting inside another call of this socket, then a signal
        # handler has interrupted that call and led here. The interrupted call holds the socket's
        # lock, so nothing can be sent.
        if threading.get_ident() in self._waiting:
            return False, False
        return super()._send_at_exit()

    # --- for each kind of socket --------------------------------------------------------------

    def _raise_at_end(self) -> None:
        """Raise the error that ended the session, if no call has raised it. A router does nothing
        here, because it reports errors to `on_end`.
        """

    # --- with the lock held -------------------------------------------------------------------

    def _shut(self, timeout: float) -> None:
        self._begin_close(timeout)
        try:
            with self._socket_lock:
                self._close_now()
        finally:
            # This logs, so it runs without the lock: a log handler may use this socket.
            self._finish_close()

    def _begin_close(self, timeout: float) -> None:
        if self._close_deadline is None:
            self._close_deadline = time.monotonic() + timeout
        # Another thread may hold the socket's lock while it waits for messages. It releases the
        # lock when it sees that `_closed` is set.
        self._closed.set()

    def _finish_close(self) -> None:
        """End the background thread, and warn of messages that were unacknowledged at the close."""
        self._send_due.set()
        self._woken.set()
        unacknowledged, self._left_at_close = self._left_at_close, None
        if unacknowledged is not None:
            warn_of_unacknowledged(*unacknowledged)
            self._close_finished.set()

    def _close_now(self) -> None:
        """Wait for the peer's acknowledgements, and then release the socket.

        Do nothing if another call has already released it. An exception such as `KeyboardInterrupt`
        ends the wait, but the socket is still released.
        """
        if self._released:
            return
        if self.socket.closed:  # it was closed together with its context
            self._released = True
            self._left_at_close = self._end.unacknowledged()
            return
        thread = threading.get_ident()
        # Record that this thread is waiting. If a signal handler interrupts it and calls `close`,
        # that call must not wait for the socket's lock, which this thread holds.
        self._waiting.add(thread)
        try:
            with contextlib.suppress(zmq.ZMQError):
                self._wait_for_acks(self._close_deadline or 0.0)
        finally:
            self._released = True
            self._left_at_close = self._end.unacknowledged()
            before_close(self)
            with contextlib.suppress(zmq.ZMQError):
                self._end.end_sessions()
            self._forget_all()
            self.socket.close()
            self._waiting.discard(thread)

    def _wait_for_acks(self, deadline: float) -> None:
        end = self._end
        end.begin_ack_wait()
        self._push()
        while end.awaits_peer():
            now = time.monotonic()
            if now >= deadline:
                end.take_in()
                self._push()
                return
            pause = min(end.request_acks(), deadline - now, zmq_limits.ZMQ_TICK)
            self._push()
            if end.stuck():
                pause = min(pause, _RETRY)
            if end.awaits_peer():
                self._socket_lock.wait(max(1, int(pause * 1000)))
            # We are waiting for acknowledgements, which arrive behind the peer's unread messages.
            # So keep reading, even if the inbox is already full.
            if not self._may_read():
                end.take_one()
            self._look(time.monotonic())

    def _push_or_hand_over(self) -> None:
        """Send what can be sent; the background thread sends the rest."""
        self._check_open()
        self._push()
        # If flow control has held messages back, read the socket, because an acknowledgement that
        # allows more may have arrived.
        if self._end.pending():
            self._end.take_in()
            self._push()
            if self._end.pending() and not self._send_due.is_set():
                self._send_soon()

    def _push_now_or_soon(self) -> None:
        """Send a small queued message now, or leave it to the background thread.

        Send it now if it is probably an answer, or follows a pause. Otherwise let it wait, so that
        it can share a TLS write with later messages.
        """
        self._check_open()
        answers, self._answers = self._answers, False
        if answers or time.monotonic() - self._pushed > zmq_limits.ZMQ_TAIL_DELAY:
            self._push()
            if not self._end.pending():
                return
        if not self._send_due.is_set():
            self._send_soon()
        elif self._retries_slowly:
            self._retries_slowly = False
            self._woken.set()

    def _wait(
        self, over: Callable[[], bool], timeout: float | None, late: Callable[[], str]
    ) -> None:
        """Send and read until `over` returns True. After `timeout` seconds, raise `WaitTimeout`
        with the text that `late` returns."""
        deadline = None if timeout is None else time.monotonic() + timeout
        in_time = True
        thread = threading.get_ident()
        self._waiting.add(thread)
        try:
            while not over():
                if not in_time:
                    raise WaitTimeout(late())
                self._push()
                in_time = self._step(deadline)
                self._check_open()
        finally:
            self._waiting.discard(thread)
            if self._closed_by_signal:
                self._closed_by_signal = False
                try:
                    self._close_now()
                finally:
                    self._finish_close()

    def _step(self, deadline: float | None) -> bool:
        """Check the timeouts, and then wait briefly for messages.

        The caller holds the socket's lock, and has already sent what it can. Return False if the
        deadline has passed. All messages that arrived in time have then been read, so the caller
        should check once more whether the event that it awaits has happened.

        If another thread wants to send, this method interrupts its wait and lends that thread the
        lock. A thread that wants to receive gets the lock only after the wait.
        """
        if self._thread is None:  # the background thread keeps sessions alive between calls
            self._start_thread()
        now = time.monotonic()
        # If checking the timeouts has read messages, return at once: the caller may be waiting for
        # one of them.
        if now - self._ticked >= zmq_limits.ZMQ_TICK and self._look(now):
            self._answers = True
            return True
        wait = _RETRY if self._end.stuck() else zmq_limits.ZMQ_TICK
        if deadline is not None:
            if now >= deadline:
                self._end.take_in()
                return False
            wait = min(wait, deadline - now)
        lock, closing = self._socket_lock, self._closed.is_set()
        if closing or not lock.asked:
            lock.wait(max(1, int(wait * 1000)))
            self._end.take_one()
        if (lock.asked or lock.line) and not closing:
            lock.yield_lock(None if deadline is None else deadline - time.monotonic())
        # The application has been waiting to receive, so its next message is probably an answer.
        # That message should be sent without delay.
        self._answers = True
        return True


class TlsDealer(DealerSessions, BlockingSocket):
    """A DEALER socket whose messages go through TLS to one `TlsRouter`, over any number of hops.

    An error that ends a session is raised once, by the next call or at the end of the block. The
    call after that begins a new session. Messages in flight in the old session may be lost.

    The first session begins at `bind` or `connect`, so the server can send first. After several
    calls of `connect`, the socket uses one server at a time, and fails over to the next.

    Threads may share the socket, and a background thread keeps its sessions alive. Leaving its
    `with` block closes it.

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
        self._full = False
        super().__init__(
            socket_type(self._KIND), context, lambda sock: DealerIO(sock, self._machine)
        )
        self._inbox = self._machine.inbox
        self._found: list[Parts] = []

    def renew(self, tls: ssl.SSLContext) -> None:
        """Use another TLS context for new sessions. The current session goes on.

        Args:
            tls: A context that trusts another CA, for example.

        Raises:
            UsageError: `tls` is not a client's context.
        """
        with self._socket_lock:
            self._machine.renew(tls)

    def send_multipart(self, parts: Sequence[Buffer], *, timeout: Seconds | None = None) -> None:
        """Send a message of one or more parts.

        The call waits while too much data is unacknowledged. If it raises, the message is not sent.

        Args:
            parts: Up to 4,096 buffers, of 64 MiB in all.
            timeout: How long to wait, or None to wait forever.

        Raises:
            WaitTimeout: `timeout` has passed.
            TransportError: The session has ended: `TlsFailed`, `ConnectionLost` or
                `ProtocolNotOffered`.
            UsageError: The message is invalid, the socket is closed, or a `TlsReq` has not received
                its last answer.
        """
        machine, lock = self._machine, self._lock
        # This runs for every message. So take the lock directly, and pass no keyword argument to
        # `acquire`. A wrapper method or a keyword would each cost as much as the lock itself.
        if not lock.acquire(False):
            self._socket_lock.enter()
        try:
            if self._full or machine.error is not None:
                self._wait_for_capacity(to_seconds(timeout))
            if size := machine.send(parts):
                if size < zmq_limits.ZMQ_COALESCE:
                    self._push_now_or_soon()
                else:
                    self._push_or_hand_over()
                    self._full = machine.full
        finally:
            lock.release()

    def send(self, data: Buffer, *, timeout: Seconds | None = None) -> None:
        """Send a message of one part.

        The call waits while too much data is unacknowledged. If it raises, the message is not sent.

        Args:
            data: A buffer of up to 64 MiB.
            timeout: How long to wait, or None to wait forever.

        Raises:
            WaitTimeout: `timeout` has passed.
            TransportError: The session has ended: `TlsFailed`, `ConnectionLost` or
                `ProtocolNotOffered`.
            UsageError: The message is invalid, the socket is closed, or a `TlsReq` has not received
                its last answer.
        """
        self.send_multipart([data], timeout=timeout)

    def recv_multipart(self, *, timeout: Seconds | None = None) -> Parts:
        """Wait for the next message.

        Args:
            timeout: How long to wait, or None to wait forever.

        Returns:
            Its parts.

        Raises:
            WaitTimeout: `timeout` has passed. A `TlsReq` may then send its next request.
            TransportError: The session has ended: `TlsFailed`, `ConnectionLost` or
                `ProtocolNotOffered`.
            UsageError: The socket is closed, or a `TlsReq` has sent no request.
        """
        inbox = self._inbox
        if inbox:
            try:
                return inbox.popleft()
            except IndexError:  # another thread has taken it, or has closed the socket
                pass
        return self._wait_for_message(to_seconds(timeout))

    def recv(self, *, timeout: Seconds | None = None) -> bytes:
        """Wait for the next message.

        Args:
            timeout: How long to wait, or None to wait forever.

        Returns:
            Its parts, joined.

        Raises:
            WaitTimeout: `timeout` has passed. A `TlsReq` may then send its next request.
            TransportError: The session has ended: `TlsFailed`, `ConnectionLost` or
                `ProtocolNotOffered`.
            UsageError: The socket is closed, or a `TlsReq` has sent no request.
        """
        parts = self.recv_multipart(timeout=timeout)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    # --- with the lock held -------------------------------------------------------------------

    def _wait_for_capacity(self, timeout: float | None) -> None:
        self._check_open()
        self._raise_error()
        self._push_or_hand_over()
        self._wait(self._has_capacity, timeout, self._unread)
        self._full = False

    def _unread(self) -> str:
        machine = self._machine
        if not machine.established:
            return f"no server answered at {machine.where} in time"
        return f"the server at {machine.where} did not read what was sent in time"

    def _has_capacity(self) -> bool:
        self._raise_error()
        # An acknowledgement may have arrived, so flow control may now allow more to be sent.
        self._push()
        return not self._machine.full

    def _wait_for_message(self, timeout: float | None) -> Parts:
        with self._socket_lock:
            self._check_open()
            self._machine.open()
            self._wait(self._has_message, timeout, self._late)
            return self._found.pop()

    def _late(self) -> str:
        machine = self._machine
        machine.timed_out()
        return f"nothing came from the server at {machine.where} in time{machine.hint}"

    def _has_message(self) -> bool:
        if take_first(self._inbox, self._found):
            return True
        self._raise_error()
        self._machine.take()
        return False

    def _may_read(self) -> bool:
        return len(self._inbox) < zmq_limits.ZMQ_INBOX

    def _raise_at_end(self) -> None:
        self._machine.raise_at_end()

    def _raise_error(self) -> None:
        try:
            self._machine.raise_error()
        except CipherMQError:
            # Although this call raises, the queued messages must still be sent in the next session.
            if not self._closed.is_set() and self._end.pending():
                self._send_soon()
            raise

    def _forget_all(self) -> None:
        self._inbox.clear()
        # Make the next `send` take its slow path, where it notices that the socket is closed.
        self._full = True


class TlsReq(TlsDealer):
    """A REQ socket over TLS: a `TlsDealer` that alternates between a request and its answer.

    The session begins with the first request, and has no keep-alive while a request waits, so give
    `recv` a timeout. After a `WaitTimeout`, another `recv` goes on waiting for the same answer.
    Another `send` abandons that answer and begins a new session, so a late answer is never mistaken
    for the next one.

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

    def _is_idle(self) -> bool:
        # A REQ socket needs no session between requests, so the background thread needn't keep one
        # alive. If a new session can't be opened later, the next request raises the error.
        return not self._end.pending()


class TlsRouter(RouterSessions, BlockingSocket):
    """A ROUTER socket for many TLS clients, each identified by its certificate.

    When a session fails, `on_end` is called, and the other sessions continue. The socket reads
    ahead until 65,536 messages wait to be received.

    Threads may share the socket, and a background thread keeps its sessions alive. Leaving its
    `with` block closes it.

    Args:
        tls: The result of `server_context`.
        context: The ZeroMQ context. The default is the process's own.
        bare: Also admit REQ sockets with the bare protocol: TLS bytes after an empty frame, and
            nothing else.
        on_end: Called when a session ends. The arguments are the `Peer` (None if not yet known) and
            the error (None after a clean close). The function must return at once and not use the
            router. The background thread may call it.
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
        self._unreceived_at_close = 0
        """How many received messages the close has discarded. Reset to 0 once that is logged."""
        super().__init__(zmq.ROUTER, context, self._io)
        self._inbox: deque[tuple[Peer, Parts]] = deque()
        """The received messages that the application takes next. Newer messages wait in the state
        machine's `inbox` until this queue is empty.
        """
        self._found: list[tuple[Peer, Parts]] = []

    @property
    def peers(self) -> list[Peer]:
        """The connected clients."""
        with self._socket_lock:
            return self._machine.peers

    def renew(self, tls: ssl.SSLContext) -> None:
        """Use another TLS context for new sessions. Current sessions go on until `end`.

        Args:
            tls: A context that trusts another CA, for example.

        Raises:
            UsageError: `tls` is not a server's context.
        """
        with self._socket_lock:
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
        with self._socket_lock:
            self._check_open()
            self._machine.end(peer, reason)
            self._push()

    def send_multipart(
        self, peer: Peer, parts: Sequence[Buffer], *, timeout: Seconds | None = None
    ) -> None:
        """Send a message of one or more parts to a peer.

        The call waits while too much data is unacknowledged. If it raises, the message is not sent.

        Args:
            peer: The peer.
            parts: Up to 4,096 buffers, of 64 MiB in all.
            timeout: How long to wait, or None to wait forever.

        Raises:
            WaitTimeout: `timeout` has passed.
            ConnectionLost: The peer's session has ended. If a REQ peer has abandoned its request,
                the answer is dropped without an error.
            UsageError: The message is invalid, the socket is closed, or the peer is a REQ that is
                not expecting an answer.
        """
        lock = self._lock
        if not lock.acquire(False):  # take the lock directly for speed, as in `TlsDealer`
            self._socket_lock.enter()
        try:
            if peer.full:
                self._wait_for_capacity(peer, to_seconds(timeout))
            try:
                size = self._machine.send(peer, parts)
            except ConnectionLost:
                self._check_open()
                raise
            if size >= zmq_limits.ZMQ_COALESCE:
                self._push_or_hand_over()
            # This message is probably an answer, and more requests are waiting in the inbox. Delay
            # it briefly, so that it can share a TLS write with the answers to those requests.
            elif self._answers and self._inbox:
                if not self._send_due.is_set():
                    self._send_soon()
            elif size or self._answers:
                self._push_now_or_soon()
        finally:
            lock.release()

    def send(self, peer: Peer, data: Buffer, *, timeout: Seconds | None = None) -> None:
        """Send a message of one part to a peer.

        The call waits while too much data is unacknowledged. If it raises, the message is not sent.

        Args:
            peer: The peer.
            data: A buffer of up to 64 MiB.
            timeout: How long to wait, or None to wait forever.

        Raises:
            WaitTimeout: `timeout` has passed.
            ConnectionLost: The peer's session has ended. If a REQ peer has abandoned its request,
                the answer is dropped without an error.
            UsageError: The message is invalid, the socket is closed, or the peer is a REQ that is
                not expecting an answer.
        """
        self.send_multipart(peer, [data], timeout=timeout)

    def recv_multipart(self, *, timeout: Seconds | None = None) -> tuple[Peer, Parts]:
        """Wait for the next message from any peer.

        Args:
            timeout: How long to wait, or None to wait forever.

        Returns:
            The peer, and the message's parts.

        Raises:
            WaitTimeout: `timeout` has passed.
            UsageError: The socket is closed.
        """
        inbox = self._inbox
        if inbox:
            try:
                return inbox.popleft()
            except IndexError:  # another thread has taken it, or has closed the socket
                pass
        return self._wait_for_message(to_seconds(timeout))

    def recv(self, *, timeout: Seconds | None = None) -> tuple[Peer, bytes]:
        """Wait for the next message from any peer.

        Args:
            timeout: How long to wait, or None to wait forever.

        Returns:
            The peer, and the message's parts, joined.

        Raises:
            WaitTimeout: `timeout` has passed.
            UsageError: The socket is closed.
        """
        peer, parts = self.recv_multipart(timeout=timeout)
        return peer, parts[0] if len(parts) == 1 else b"".join(parts)

    # --- with the lock held -------------------------------------------------------------------

    def _wait_for_capacity(self, peer: Peer, timeout: float | None) -> None:
        self._push_or_hand_over()
        late = f"{peer!r} did not read what was sent in time"

        def has_capacity() -> bool:
            # An acknowledgement may have arrived, so flow control may now allow more to be sent.
            self._push()
            return not peer.full

        self._wait(has_capacity, timeout, lambda: late)

    def _wait_for_message(self, timeout: float | None) -> tuple[Peer, Parts]:
        with self._socket_lock:
            self._check_open()
            # `_inbox` is empty, so the messages in the state machine's inbox are the next to be
            # received. Acknowledge them now, before the application has them. If we waited until
            # both inboxes are empty, one client could go without acknowledgements for as long as
            # other clients keep sending. The cost is that the router may store twice a client's
            # flow-control window.
            if not self._inbox:
                self._machine.take()
            self._wait(self._has_message, timeout, lambda: "nothing came from any client in time")
            return self._found.pop()

    def _has_message(self) -> bool:
        machine = self._machine
        if not self._inbox:
            self._inbox, machine.inbox = machine.inbox, self._inbox
            if not self._inbox:
                machine.take()
        return take_first(self._inbox, self._found)

    def _may_read(self) -> bool:
        return len(self._machine.inbox) < zmq_limits.ZMQ_INBOX

    def _forget_all(self) -> None:
        self._unreceived_at_close = len(self._inbox)
        self._inbox.clear()
        self._machine.inbox.clear()

    def _finish_close(self) -> None:
        # The router acknowledges the messages in `_inbox` before the application receives them. If
        # they are discarded, their senders can't know that, so warn here.
        unreceived, self._unreceived_at_close = self._unreceived_at_close, 0
        if unreceived:
            _log.warning(
                "a router was closed with messages that the application had not received",
                messages=unreceived,
            )
        super()._finish_close()
