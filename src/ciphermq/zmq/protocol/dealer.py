"""The client's state machine: one TLS session with one server, replaced when needed.

A DEALER's first session begins at `greet`, a REQ's with its first request. When a session fails,
the application gets one error with the reason, and the next session begins. Before a session's keys
reach their usage limit, the client opens a new session beside it. The new session names the one
that it replaces, and takes over between two messages. The server then moves its unsent messages to
the new session, and closes the old one.

The server limits the sessions of each client. So when the client drops an established session that
the server may still have, it tells the server. The bare protocol, which sends TLS bytes without our
header, has no way to do that.
"""

from __future__ import annotations

import math
import ssl
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from ciphermq._common import limits
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq.errors import (
    CipherMQError,
    ConnectionLost,
    ProtocolNotOffered,
    RemoteProtocolError,
    TlsFailed,
    TransportError,
    UsageError,
    WaitTimeout,
)
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport.tls_pump import TlsPump
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.blocks import ALPN, Parts
from ciphermq.zmq.protocol.endpoint import SendQueue, TlsEndpoint, check_bare
from ciphermq.zmq.protocol.packet import Buffer, PacketKind, parse
from ciphermq.zmq.protocol.session import TlsSession, check_context

_FIRST_HANDSHAKE_TIMEOUT: Final = 1.0
"""The timeout in seconds of the first handshake, if the client has several servers to choose from.
A working server needs no more than half of this time to answer.
"""


ZMQ_KEEPALIVE: Final = 20.0
"""Seconds of silence after which a client sends a keep-alive. After three unanswered keep-alives,
the session is lost.
"""

ZMQ_IDLE: Final = 300.0
"""A server drops a session whose client has sent nothing for this many seconds. The client then
begins a new session.
"""

ZMQ_RETIRE: Final = 60.0
"""How long a replaced session can still receive answers."""


@dataclass(frozen=True, slots=True, init=False, match_args=False)
class Timeouts:
    """The timeouts of TLS sessions over ZeroMQ. Each is seconds or a `timedelta`.

    Args:
        handshake: The timeout of a TLS handshake.
        keepalive: The idle time after which a keep-alive is sent. After three unanswered
            keep-alives, the session is lost.
        idle: The idle time after which a server drops a session. The client then starts a new
            session.
        retire: How long a replaced session can still receive answers.
        tls_records: The number of TLS records in one direction after which a session is replaced.
    """

    handshake: float
    keepalive: float
    idle: float
    retire: float
    tls_records: int
    """Records in one direction after which a session is replaced."""

    def __init__(
        self,
        *,
        handshake: Seconds = limits.HANDSHAKE_TIMEOUT,
        keepalive: Seconds = ZMQ_KEEPALIVE,
        idle: Seconds = ZMQ_IDLE,
        retire: Seconds = ZMQ_RETIRE,
        tls_records: int = limits.TLS_RECORDS_BEFORE_RECONNECT,
    ) -> None:
        object.__setattr__(self, "handshake", to_seconds(handshake))
        object.__setattr__(self, "keepalive", to_seconds(keepalive))
        object.__setattr__(self, "idle", to_seconds(idle))
        object.__setattr__(self, "retire", to_seconds(retire))
        object.__setattr__(self, "tls_records", tls_records)


class DealerMachine:
    """The state machine of a DEALER or REQ socket. `now` is any monotonic clock, in seconds."""

    def __init__(
        self,
        context: ssl.SSLContext,
        kind: PacketKind,
        *,
        server_name: str,
        new_token: Callable[[], bytes],
        where: str = "the other end",
        times: Timeouts | None = None,
    ) -> None:
        """Create the state machine. `kind` is DATA for a DEALER, and REQUEST or BARE for a REQ.

        Raises `UsageError` if `context` is not a client's, or `server_name` is invalid.
        """
        check_context(context, server_name)
        self.inbox: deque[Parts] = deque()
        """Received messages."""
        self.waiting = SendQueue()
        self.dropped = 0
        """The number of ZeroMQ messages dropped as invalid, or as meant for an unknown session."""
        self.sessions = 0
        """Number of sessions begun so far."""
        self.where = where
        self.servers = 1
        """The number of servers that the socket can connect to. With several, the handshake timeout
        is shorter.
        """
        self.moves = 0
        """The number of failovers: sessions that began because the previous session had failed."""
        self.left_dead_connection = False
        """Whether the latest of the `moves` needs a new connection, even to the same server."""
        self.left_answered_session = False
        """Whether any message had arrived from the server that the latest move has left."""
        self._failed = False
        self._unanswered_since: float | None = None
        """When the first handshake since the last received message began, or None if none has."""
        self._attempts = 0
        """Consecutive failed handshakes."""
        self._attempts_since: float | None = None
        """When the current series of handshake attempts began."""
        self.context = context
        self._kind = kind
        self._is_req = kind is not PacketKind.DATA
        """Whether this is a REQ, which alternates requests and answers."""
        self._server_name = server_name
        self._new_token = new_token
        self._times = times or Timeouts()
        self._live: dict[bytes, TlsEndpoint] = {}
        self._current: TlsEndpoint | None = None
        self._next: TlsEndpoint | None = None
        self._retired: dict[bytes, float] = {}
        self._asked = 0.0
        self._not_before = 0.0
        self._delay = 0.0
        self._wanted = False
        self._connects_eagerly = False
        """Whether to begin a session even before the application sends or receives."""
        self._used = False
        """Whether a message has been queued or received."""
        self._holds = False
        """Whether queued messages must wait for the new session that is being opened. This is the
        case if the current session has been idle for so long that the server may have dropped it.
        """
        self._awaits_answer = False
        self._timed_out = False
        self.error: CipherMQError | None = None
        """The error that ended a session, until `raise_error` has raised it."""
        self.lost = 0
        """How many messages were unacknowledged when their session ended with `error`."""
        self.awaits_acks = False
        """Whether a close or a drain is waiting for the server's acknowledgements."""
        self._ended_gracefully = False
        """Whether `error` only says that the server ended the session gracefully. Closing the
        socket then doesn't raise it.
        """
        self._end_notices: list[list[Buffer]] = []
        self._scratch = memoryview(bytearray(limits.NETWORK_BUFFER))

    # --- for the application ------------------------------------------------------------------

    @property
    def established(self) -> bool:
        """Whether there is a session whose handshake is finished."""
        return self._current is not None and self._current.session.established

    @property
    def bare(self) -> bool:
        """Whether the socket uses the bare protocol, which sends TLS bytes without our header.

        Without the header, a late answer to an earlier request can't be distinguished from the
        answer to the current request.
        """
        return self._kind is PacketKind.BARE

    @property
    def pending(self) -> bool:
        """Whether a message waits to be sent."""
        current = self._current
        return bool(self.waiting.messages) or (current is not None and current.mid_message)

    @property
    def used(self) -> bool:
        """Whether the application has sent or tried to receive a message, or one has arrived."""
        return self._used or bool(self.waiting.messages)

    @property
    def unacknowledged(self) -> int:
        """The number of sent messages that the server has not acknowledged. For a REQ, it is 1
        while a sent request is unanswered.
        """
        if self._is_req:
            return int(self._awaits_answer and not self.waiting.messages)
        return sum(endpoint.unacknowledged for endpoint in list(self._live.values()))

    @property
    def expects_acks(self) -> bool:
        """Whether a close should wait for an acknowledgement. A REQ doesn't wait for its answer
        once the application has stopped waiting for it.
        """
        if self._is_req and (self._timed_out or self.error is not None):
            return False
        return self.unacknowledged > 0

    @property
    def idle(self) -> bool:
        """Whether `outgoing` would yield nothing. This is a quick check that saves calling it."""
        current = self._current
        return (
            current is not None
            and not self.waiting.messages
            and not current.busy
            and self._next is None
            and not self._end_notices
            and len(self._live) == 1
        )

    @property
    def hint(self) -> str:
        """Text to append to a timeout's error message. Empty once a session is established."""
        return "" if self.established else ", nor a TLS handshake: is a TlsRouter there?"

    @property
    def full(self) -> bool:
        """Whether so much is queued that the caller should wait before it calls `send` again."""
        return self.waiting.size >= zmq_limits.MAX_ZMQ_WAITING

    @property
    def peer_certificate(self) -> bytes:
        """The server's certificate in DER; empty while there is no session."""
        # Read `_current` only once, because the background thread may end the session meanwhile.
        current = self._current
        return current.session.peer_certificate if current else b""

    @property
    def tls_version(self) -> str:
        """``TLSv1.3`` or ``TLSv1.2``; empty while there is no session."""
        current = self._current
        return current.session.pump.version if current else ""

    def send(self, parts: Sequence[Buffer]) -> int:
        """Queue a message. Return the queue's size if it may be time to send, or else 0.

        A REQ must receive its answer before it sends again.
        """
        if not self._is_req:
            return self.waiting.put(parts)
        if self._kind is PacketKind.BARE:
            check_bare(parts)
        if self._awaits_answer or self.inbox:
            if not self._timed_out:
                raise UsageError("a REQ socket has to receive its answer before it sends again")
            self._abandon_request()
        self._timed_out = False
        size = self.waiting.put(parts)
        self._awaits_answer = True
        return size

    def timed_out(self) -> None:
        """Note that the application has stopped waiting for a message. A REQ may then send its next
        request.
        """
        self._timed_out = True

    def _abandon_request(self) -> None:
        """Stop waiting for the answer to a REQ's request, and end the session.

        Otherwise a late answer could be mistaken for the answer to the next request.
        """
        if self._awaits_answer and self._current is not None:
            self._reset(self._current, "it has stopped waiting for its answer")
            self._failed = True
        self._attempts_since = None
        self._awaits_answer = False
        self.waiting.take()
        self.inbox.clear()

    def renew(self, context: ssl.SSLContext) -> None:
        """Use `context` for new sessions. Raises `UsageError` if it is not a client's."""
        check_context(context, self._server_name)
        self.context = context

    def end_revoked(self, is_revoked: Callable[[bytes], bool], now: float) -> None:
        """End the sessions with a server for whose certificate (DER) `is_revoked` is true."""
        for endpoint in list(self._live.values()):
            session = endpoint.session
            if session.established and is_revoked(session.peer_certificate):
                error = ConnectionLost(f"the certificate of {self._who} has been revoked")
                self._ended(endpoint, error, now, server_knows=False)

    def greet(self) -> None:
        """Begin a DEALER's session now, so that the server knows the client and can send first."""
        self._connects_eagerly = not self._is_req

    def open(self) -> None:
        """Ask for a session because the application wants to receive, even if it sends nothing.

        Raises `UsageError` if a REQ has sent no request, and so would wait for ever.
        """
        if self._is_req and not (self._awaits_answer or self.inbox or self.error):
            raise UsageError("a REQ socket has to send a request before it receives its answer")
        self._wanted = True
        self._note_use()

    def raise_error(self) -> None:
        """If an error has ended a session, raise that error. Each error is raised only once."""
        if self.error is not None:
            error, self.error = self.error, None
            self._ended_gracefully, self.lost = False, 0
            if self._is_req:
                # The request has failed, so drop it. If it were still sent, its answer would be
                # mistaken for the next request's.
                self._awaits_answer = False
                self.waiting.take()
            raise error

    def raise_at_end(self) -> None:
        """After the socket is closed, raise any session error that the application has not seen.

        Nothing is raised if the server ended the session gracefully and had acknowledged all
        messages. A server may also read the last messages and end the session without acknowledging
        them. That raises nothing either, if the application was already waiting for the
        acknowledgements in the socket's `close` or `drain`.
        """
        if not self._ended_gracefully:
            self.raise_error()

    def take(self) -> None:
        """Note that the application has consumed all of `inbox`, so that it can be acknowledged."""
        for endpoint in self._live.values():
            endpoint.session.take()

    def request_acks(self) -> None:
        """Ask the server to acknowledge our messages at once.

        A REQ does nothing here, because its only acknowledgement is the answer to its request.
        """
        if not self._is_req:
            for endpoint in self._live.values():
                if endpoint.unacknowledged:
                    endpoint.session.ask_soon()

    def close(self) -> Iterator[list[Buffer]]:
        """Yield the ZeroMQ messages that tell the server that this client ends its sessions.

        The bare protocol (TLS bytes without our header) has no such messages.
        """
        if self._kind is PacketKind.BARE:
            return
        if self._awaits_answer and self._current is not None:
            self._reset(self._current, "it was closed before its answer came")
        if not self.inbox:
            self.take()
        yield from self._take_end_notices()
        for endpoint in self._live.values():
            if endpoint.session.established:
                yield from endpoint.closing_messages()

    # --- for the socket -----------------------------------------------------------------------

    @property
    def has_answer(self) -> bool:
        """Whether a message has arrived since the latest handshake began."""
        return self._unanswered_since is None

    def restart_handshake(self) -> None:
        """Drop a session that has sent only its first message, so that `outgoing` begins another.

        The server has not authenticated that session, so no message is lost. The server has
        answered, so the next handshake needn't wait. It keeps the timeout that the failures have
        lengthened, because the server may be slow.
        """
        if self._current is not None:
            self._forget(self._current)
        self._attempts_since, self._delay = None, 0.0

    def unanswered_for(self, now: float) -> float:
        """Return the seconds for which handshakes have been sent and nothing has come back."""
        return 0.0 if self._unanswered_since is None else now - self._unanswered_since

    def has_dead_connection(self, now: float) -> bool:
        """Return whether the last session has failed, and its connection should be replaced.

        A NAT that has restarted, or a machine that has lost power, doesn't end a connection, and
        TCP retransmits for a quarter of an hour. One unanswered request proves nothing, because the
        service may be slow. And a new connection takes several round trips, which a client with a
        short timeout would never finish. So the silence must last for a whole handshake timeout,
        however many sessions the application has abandoned in that time.
        """
        return self._failed and self.unanswered_for(now) >= self._times.handshake

    def receive(self, frames: Sequence[Buffer], now: float) -> None:
        self._unanswered_since = None
        try:
            _, head, body = parse(frames)
        except RemoteProtocolError:
            self.dropped += 1
            return
        endpoint = self._live.get(head.token)
        if endpoint is None or (head.kind is PacketKind.BARE) is not (
            self._kind is PacketKind.BARE
        ):
            self.dropped += 1
            return
        session = endpoint.session
        try:
            if head.kind is PacketKind.RESET:
                raise session.reset(body)
            known = session.established
            if head.kind is PacketKind.BARE and known and self._answered_with_nothing(body):
                raise session.fail(ConnectionLost(f"{self._who} has no such session any more"))
            found = endpoint.receive(head, body, now)
            if not known and session.established:
                self._check_protocol(session)
                self._attempts, self._attempts_since = 0, None
            self.inbox += found
            if found:
                self._used = True
            elif head.kind is PacketKind.PING and not self.inbox:
                # The server may have sent this PING because it is closing and waits for our
                # acknowledgement. So mark its messages as processed, which lets us acknowledge
                # them.
                self.take()
        except TransportError as error:
            self._ended(endpoint, error, now, server_knows=head.kind is PacketKind.RESET)
            return
        if self._awaits_answer and self.inbox:
            self._awaits_answer = False
        if session.pump.ended:
            ended = ConnectionLost(f"{self._who} ended this session")
            self._ended(endpoint, ended, now, server_knows=True)

    def tick(self, now: float) -> Iterator[list[Buffer]]:
        """Check the timeouts, and yield any messages that result."""
        if not self.inbox:
            self.take()
        current = self._current
        if current is not None and not current.session.established:
            self._check_handshake(current, now)
        if self._next is not None and not self._next.session.confirmed:
            self._check_handshake(self._next, now)
        for token in [token for token, until in self._retired.items() if now > until]:
            self._drop_retired(self._live[token])
        current = self._current
        if current is not None and current.session.established and not self._is_req:
            current.session.tell_soon()
            yield from self._check_keepalive(current, now)

    def outgoing(self, now: float) -> Iterator[list[Buffer]]:
        if self._end_notices:
            yield from self._take_end_notices()
        if self.waiting.messages and not self._used:
            self._note_use()
        current = self._current
        stale = current is not None and self._stale(current, now) and bool(self.waiting.messages)
        if current is not None and stale and current.session.strict:
            yield from self._close_between_requests(current)
            current = None
        if current is None:
            wanted = (
                self.waiting.messages or self._wanted or (self._connects_eagerly and not self._used)
            )
            if not wanted or now < self._not_before:
                return
            # The last session has failed, and the application hasn't been given its error yet.
            # Begin no new session until it has.
            if self.error is not None:
                return
            current = self._current = self._begin(now)
        elif (
            (stale or current.session.records >= self._times.tls_records)
            and self._next is None
            and now >= self._not_before
        ):
            self._holds = stale
            yield from self._replace(current, now)
            current = self._current = self._current or self._begin(now)
        if self._next is not None:
            yield from self._next.outgoing(more=False)
            if self._next.session.confirmed and not current.mid_message:
                self._switch_session(current, self._next, now)
                current, self._next = self._next, None
        for endpoint in list(self._live.values()):
            yield from endpoint.outgoing(more=endpoint is current and self._may_begin)
        following = self._next
        if following is not None and following.session.confirmed and not current.mid_message:
            # The replacement session could not take over while a message was only partly sent. That
            # message is now complete, so switch at once.
            yield from self.outgoing(now)

    # --- sessions -----------------------------------------------------------------------------

    @property
    def _who(self) -> str:
        return f"the server at {self.where}"

    @property
    def _may_begin(self) -> bool:
        """Whether the current session may begin to send the next queued message.

        This is false once a replacement session is ready to take over. If the current session has
        been idle for so long that the server may have dropped it, this is false as soon as the
        replacement session is opened.
        """
        return self._next is None or not (self._holds or self._next.session.confirmed)

    def _answered_with_nothing(self, body: Sequence[Buffer]) -> bool:
        """Return whether a request in the bare (headerless) protocol has got an empty answer.

        The application's messages are never empty in that protocol, so an empty answer means that
        the server doesn't know the client's session.
        """
        return self._awaits_answer and not self.waiting.messages and not any(map(len, body))

    def _begin(self, now: float) -> TlsEndpoint:
        if self._failed:
            self.left_answered_session = self.has_answer
            self.left_dead_connection = self.has_dead_connection(now)
            if self.left_dead_connection:
                self._unanswered_since = None
            self._failed = False
            self.moves += 1
            # We are moving to another server. Forget the old sessions that were kept for late
            # answers, because the next server doesn't know them.
            if self.servers > 1:
                for retired in list(self._retired):
                    self._forget(self._live[retired])
        if self._attempts_since is None:
            self._attempts_since = now
        if self._unanswered_since is None:
            self._unanswered_since = now
        token = b"" if self._kind is PacketKind.BARE else self._new_token()
        session = TlsSession(
            TlsPump(self.context, server_name=self._server_name),
            self._kind,
            token,
            role=Role.CLIENT,
            where=self.where,
            now=now,
        )
        session.do_handshake()
        self.sessions += 1
        endpoint = TlsEndpoint(session, self.waiting, self._scratch)
        self._live[token] = endpoint
        return endpoint

    def _check_protocol(self, session: TlsSession) -> None:
        if self._kind is not PacketKind.BARE and session.pump.protocol != ALPN:
            raise session.fail(
                ProtocolNotOffered(f"{self._who} doesn't speak {ALPN}: is it a TlsRouter?")
            )

    def _replace(self, current: TlsEndpoint, now: float) -> list[list[Buffer]]:
        """Begin to replace a session, and return the messages that end it, if it ends at once.

        A session is replaced when its TLS keys reach their usage limit, or when it was idle for so
        long that the server may have dropped it.
        """
        if not self._is_req:
            self._next = self._begin(now)
        elif not self._awaits_answer or self.waiting.messages:
            return self._close_between_requests(current)
        return []

    def _close_between_requests(self, endpoint: TlsEndpoint) -> list[list[Buffer]]:
        """Forget a REQ socket's session while no request is in flight.

        Return the ZeroMQ messages that tell the server that the session ends.
        """
        self._forget(endpoint)
        if self.bare or not endpoint.session.established:
            return []
        return endpoint.closing_messages()

    def _reset(self, endpoint: TlsEndpoint, reason: str) -> None:
        """Forget a session, and queue a RESET message that tells the server why.

        A session that is still in its handshake needs no RESET, because the server doesn't count it
        towards the client's limit on sessions.
        """
        self._forget(endpoint)
        if endpoint.session.established and not self.bare:
            self._end_notices.append(endpoint.session.reset_notice(reason))

    def _take_end_notices(self) -> list[list[Buffer]]:
        alerts, self._end_notices = self._end_notices, []
        return alerts

    def _switch_session(self, old: TlsEndpoint, new: TlsEndpoint, now: float) -> None:
        new.replaces(old.session)
        self._retired[old.session.token] = now + self._times.retire
        self._current = new

    def _stale(self, endpoint: TlsEndpoint, now: float) -> bool:
        """Return whether the session has been silent so long that the server may have dropped it.

        The client replaces such a session with a new one before it sends any further message.
        """
        session = endpoint.session
        return (
            session.established
            and not (session.strict and self._awaits_answer and not self.waiting.messages)
            and now - session.heard > self._times.idle / 2
        )

    def _drop_retired(self, endpoint: TlsEndpoint) -> None:
        """Forget a session that was replaced long ago.

        The server normally closes a session once it is replaced. No such close has arrived, so the
        server may have dropped the session earlier. Any unacknowledged messages are therefore
        reported as lost.
        """
        self._reset(endpoint, "another session has replaced it")
        if endpoint.session.untaken:
            self.lost += endpoint.unacknowledged
            self.error = ConnectionLost(
                f"{self._who} had dropped a session; the last messages to it may be lost"
            )

    def _ended(
        self, endpoint: TlsEndpoint, error: TransportError, now: float, *, server_knows: bool
    ) -> None:
        """Handle a session that has failed or ended.

        `server_knows` means that the server ended the session, and so need not be told.
        """
        mattered = endpoint is self._current
        # Tell the application if its current session has ended. Also tell it if an old, replaced
        # session has failed, because that session's last messages may be lost.
        report = mattered or (endpoint.session.token in self._retired and endpoint.session.error)
        # Tell the server the reason in a TLS alert, which is all that a failed session can still
        # encrypt. A REQ can't send an alert.
        if not self._is_req and (alert := endpoint.session.alert()) is not None:
            self._end_notices.append(alert)
        elif not server_knows:
            self._reset(endpoint, str(error))
        self._forget(endpoint)
        if endpoint is self._next:
            # The session that was to replace the current one has failed. The application gets no
            # error for that, so it won't pause. Back off here, or the next attempt would follow at
            # once.
            self._next = None
            self._back_off(now, was_good=False)
        if mattered:
            was_good = endpoint.session.established and not isinstance(error, TlsFailed)
            # Reconnect without a delay only if the session had worked and the application has used
            # the socket. An unused socket connects in the background, so without a delay it would
            # reconnect in a tight loop if the server keeps refusing it.
            self._back_off(now, was_good and self._used)
            self._current, self._next = self._next, None
            self._failed = self._current is None
        if not self.used:
            # The application has not used the socket yet, so no message is lost. If the connection
            # was merely lost, keep connecting in the background. After any other error, such as a
            # refused certificate, stop: the application's first call will try again and raise the
            # error.
            self._connects_eagerly = self._connects_eagerly and isinstance(error, ConnectionLost)
        elif report:
            self.error = error
            self.lost += endpoint.unacknowledged
            unsent = self.waiting.messages or endpoint.mid_message
            # Decide whether the application must be told that messages may be lost. A server may
            # end a session as soon as it has read the last message, without acknowledging it. If
            # the application is already closing the socket and waiting for that acknowledgement,
            # the close raises no error, and only logs a warning.
            in_doubt = endpoint.session.untaken and not (self.awaits_acks and server_knows)
            self._ended_gracefully = endpoint.session.error is None and not unsent and not in_doubt

    def _note_use(self) -> None:
        """Note that the application uses the socket. Its first use cancels any reconnect delay."""
        if not self._used:
            self._used, self._delay, self._not_before = True, 0.0, 0.0

    def _back_off(self, now: float, was_good: bool) -> None:
        self._delay = min(
            max(2 * self._delay, limits.RECONNECT_BACKOFF_INITIAL), limits.RECONNECT_BACKOFF_MAX
        )
        if was_good:
            self._delay = 0.0
        self._not_before = now + self._delay

    def _forget(self, endpoint: TlsEndpoint) -> None:
        token = endpoint.session.token
        self._live.pop(token, None)
        self._retired.pop(token, None)
        if endpoint is self._current:
            self._current = None

    @property
    def _handshake_timeout(self) -> float:
        """Return the current timeout of a handshake, in seconds.

        With several servers, the timeout is short at first. It doubles after each round in which
        the client has tried all servers without success.
        """
        if self.servers == 1:
            return self._times.handshake
        rounds = min(self._attempts // self.servers, 16)
        return min(self._times.handshake, _FIRST_HANDSHAKE_TIMEOUT * (1 << rounds))

    def _check_handshake(self, endpoint: TlsEndpoint, now: float) -> None:
        if now - endpoint.session.began <= self._handshake_timeout:
            return
        self._reset(endpoint, "the handshake took too long")
        self._back_off(now, was_good=False)
        if endpoint is self._next:
            self._next = None
            return
        self._failed = True
        self._attempts += 1
        if self._attempts % self.servers:
            self._not_before = now  # try the next server at once
        since = self._attempts_since or endpoint.session.began
        if self._is_req and now - since > self._times.handshake:
            # The handshakes have been failing for longer than the handshake timeout. A DEALER just
            # keeps trying. A REQ reports an error, because its application may want to send another
            # request.
            self._attempts_since = None
            self.error = WaitTimeout(
                f"{self._who} did not finish the handshake within {self._times.handshake:g} s"
            )

    def _check_keepalive(self, endpoint: TlsEndpoint, now: float) -> Iterator[list[Buffer]]:
        session, interval = endpoint.session, self._times.keepalive
        silent = now - session.heard
        asked = self._asked > session.heard and now - self._asked > interval
        if silent > 3 * interval and asked:
            error = ConnectionLost(f"{self._who} has been silent for {silent:.0f} s")
            self._ended(endpoint, error, now, server_knows=False)
            self._unanswered_since = -math.inf  # no handshake is needed to test this connection
        elif silent > interval and now - self._asked > interval:
            self._asked = now
            yield session.ask()
