"""The server's state machine, which has a TLS session with each of many clients.

A session is identified by its ZeroMQ routing envelope, and by a random token that the client has
chosen.

Anyone who can reach the socket can begin sessions, so only a few sessions may be unauthenticated,
and only for a short time. At that limit, a new session displaces the oldest unauthenticated one. A
failed session is dropped at once and does not affect the others. A message for an unknown session
gets one short RESET as its answer, so that the client begins a new session.
"""

from __future__ import annotations

# ruff: noqa: SLF001 - `Peer` is public, and shares its private members only with the router
import itertools
import ssl
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from ciphermq._common import limits
from ciphermq.errors import (
    CertificateError,
    CipherMQError,
    ConnectionLost,
    ProtocolNotOffered,
    RemoteProtocolError,
    ResourceLimit,
    TransportError,
    UsageError,
    WaitTimeout,
)
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport.tls_pump import TlsPump
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.blocks import ALPN, Parts, Replaced
from ciphermq.zmq.protocol.dealer import Timeouts
from ciphermq.zmq.protocol.endpoint import SendQueue, TlsEndpoint, check_bare
from ciphermq.zmq.protocol.packet import (
    DELIMITER,
    Buffer,
    Envelope,
    Packet,
    PacketHeader,
    PacketKind,
    format_envelope,
    parse,
)
from ciphermq.zmq.protocol.session import TlsSession, check_context, reset_message

_HANDSHAKE_RECORD = 0x16
_CLIENT_HELLO = 1


MAX_ZMQ_LARGE: Final = 256 * limits.MIB
"""The most bytes that one client's partly received large messages may have, across its sessions.
A message counts with its whole declared size as soon as it begins to arrive.
Without this limit, a client that never finishes its messages could take any amount of memory.
"""

MAX_ZMQ_SESSIONS: Final = 10_000
"""Maximum sessions of a router. Each has TLS buffers of about 40 kB, or up to 600 kB after large
messages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionLimits:
    """The limits of a `TlsRouter` on its sessions.

    Args:
        sessions: The most sessions in all.
        handshakes: The most sessions that are not authenticated yet.
        per_client: The most sessions of one client.
        large: The most bytes of one client's incomplete large messages, in all its sessions.
    """

    sessions: int = MAX_ZMQ_SESSIONS
    handshakes: int = limits.MAX_HANDSHAKES
    """Sessions that are not authenticated yet."""
    per_client: int = limits.MAX_CONNECTIONS_PER_CLIENT
    large: int = MAX_ZMQ_LARGE
    """Bytes of one client's incomplete large messages, in all its sessions."""


class Peer:
    """A client of a `TlsRouter`. It stays the same object when its session is replaced.

    Attributes:
        client: The client id in its certificate; None without one.
        certificate: Its certificate in DER; empty without one.
        envelope: The ZeroMQ route to it: a frame for each hop.
        error: Why its session has ended; None while it is connected, or after a graceful end.
        entry: Internal: the router's record of its session.
    """

    __slots__ = ("_unwanted_answer", "certificate", "client", "entry", "envelope", "error")

    def __init__(self, client: str | None, certificate: bytes, envelope: Envelope) -> None:
        self.client = client
        """The client id in the peer's certificate, or None if it has no certificate."""
        self.certificate = certificate
        """The peer's certificate in DER, or empty if it has none."""
        self.envelope = envelope
        """The ZeroMQ route to the peer, with one frame for each hop."""
        self.entry: _Entry | None = None
        """The router's record of the peer's session."""
        self.error: CipherMQError | None = None
        """Why the peer's session has ended. None while it is connected, or after a graceful end."""
        self._unwanted_answer = False
        """Whether the peer is a REQ socket that has stopped waiting for its answer. If the
        application still sends that answer, it is dropped without an error.
        """

    @property
    def alive(self) -> bool:
        """Whether messages can be sent to the peer."""
        return self.entry is not None

    @property
    def speaker(self) -> TlsEndpoint | None:
        """Internal: the peer's session, with the messages that wait to be sent in it."""
        return None if self.entry is None else self.entry.speaker

    @property
    def full(self) -> bool:
        """Whether senders should wait, because too much is queued for the peer."""
        entry = self.entry
        return entry is not None and entry.speaker.waiting.size >= zmq_limits.MAX_ZMQ_WAITING

    def __repr__(self) -> str:
        return f"<Peer {self.client or 'without a name'}{'' if self.alive else ', ended'}>"


class _Entry:
    """The router's record of one session, with its `Peer` once the client is authenticated."""

    __slots__ = ("announced", "key", "peer", "speaker")

    def __init__(self, key: tuple[Envelope, bytes], speaker: TlsEndpoint) -> None:
        self.key = key
        self.speaker = speaker
        self.peer: Peer | None = None
        self.announced = 0
        """The declared size in bytes of the large message that is arriving in this session. This
        size counts towards the client's limit, `SessionLimits.large`.
        """


OnEnd = Callable[[Peer | None, CipherMQError | None], None]


ZMQ_REQ_IDLE_FACTOR: Final = 12
"""The factor by which a session's idle timeout is multiplied while its REQ client waits for the
server's answer. Such a client can send nothing, not even a keep-alive.
"""


class RouterMachine:
    """The state machine of a ROUTER socket. `now` is any monotonic clock, in seconds."""

    def __init__(
        self,
        context: ssl.SSLContext,
        *,
        identify: Callable[[bytes], str],
        bare: bool = False,
        on_end: OnEnd | None = None,
        times: Timeouts | None = None,
        bounds: SessionLimits | None = None,
    ) -> None:
        """Create the state machine. Raises `UsageError` if `context` is not a server's.

        `identify` returns the client id in a certificate (DER), or raises to refuse the client.
        `bare` admits clients that send TLS bytes without our header.

        `on_end` is called for every session that ends without being replaced. It gets the session's
        peer, and the error or None after a graceful end. It must return at once, raise nothing, and
        not call the router.
        """
        check_context(context)
        self.inbox: deque[tuple[Peer, Parts]] = deque()
        """Received messages."""
        self.dropped = 0
        """Number of invalid ZeroMQ messages."""
        self.refused = 0
        """The number of sessions that failed before their client was authenticated."""
        self.lost = 0
        """The number of unacknowledged messages in sessions that have failed. Sessions that their
        client closed gracefully don't count, because such a client wants no further messages.
        """
        self.context = context
        self._identify = identify
        self._bare = bare
        self._on_end = on_end
        self._times = times or Timeouts()
        self._bounds = bounds or SessionLimits()
        self._entries: dict[tuple[Envelope, bytes], _Entry] = {}
        self._handshakes: dict[tuple[Envelope, bytes], _Entry] = {}
        self._req_sessions: dict[tuple[Envelope, str], _Entry] = {}
        """The session of each REQ socket, by its envelope and its client id."""
        self._per_client: Counter[str] = Counter()
        self._large: Counter[str | None] = Counter()
        self._with_output: dict[_Entry, None] = {}
        self._unprocessed: dict[_Entry, None] = {}
        self._now: deque[list[Buffer]] = deque()
        self._scratch = memoryview(bytearray(limits.NETWORK_BUFFER))

    # --- for the application ------------------------------------------------------------------

    @property
    def sessions(self) -> int:
        """The number of sessions, including those in their handshake."""
        return len(self._entries)

    @property
    def peers(self) -> list[Peer]:
        """The clients that are connected now."""
        found = [entry.peer for entry in list(self._entries.values())]
        return [peer for peer in found if peer is not None and peer.alive]

    @property
    def pending(self) -> bool:
        """Whether a message waits to be sent."""
        return bool(self._now) or any(
            entry.speaker.waiting.messages or entry.speaker.mid_message or entry.speaker.stuck
            for entry in list(self._with_output)
        )

    @property
    def unacknowledged(self) -> int:
        """Number of sent messages that connected clients have not acknowledged. Answers to a REQ
        don't count, since a REQ acknowledges nothing."""
        return sum(entry.speaker.unacknowledged for entry in list(self._entries.values()))

    @property
    def expects_acks(self) -> bool:
        """Whether an acknowledgement is outstanding."""
        return any(entry.speaker.unacknowledged for entry in list(self._entries.values()))

    @property
    def stuck(self) -> bool:
        """Whether an encrypted message waits because ZeroMQ's send queue was full."""
        return any(entry.speaker.stuck for entry in self._with_output)

    def send(self, peer: Peer, parts: Sequence[Buffer]) -> int:
        """Queue a message. Return the queue's size if it may be time to send, or else 0.

        Raises `ConnectionLost` if the peer's session has ended. There is one exception: if a REQ
        client has stopped waiting for its answer, that answer is dropped without an error.
        """
        entry = peer.entry
        if entry is None:
            if peer._unwanted_answer:
                # A slow service must not fail because its client has stopped waiting.
                peer._unwanted_answer = False
                return 0
            raise ConnectionLost(f"nothing can be sent to {peer!r}: {peer.error or 'it has left'}")
        speaker = entry.speaker
        session = speaker.session
        if session.strict:
            if not session.owes or speaker.waiting.messages:
                raise UsageError(f"{peer!r} is a REQ socket: send it one answer for each request")
            if session.kind is PacketKind.BARE:
                check_bare(parts)
        size = speaker.waiting.put(parts)
        self._with_output[entry] = None
        return size

    def renew(self, context: ssl.SSLContext) -> None:
        """Use `context` for new sessions. Raises `UsageError` if it is not a server's."""
        check_context(context)
        self.context = context

    def end(self, peer: Peer, reason: str) -> None:
        """End `peer`'s session gracefully, unless it has ended. Queued messages are not sent.

        `reason` becomes the text of the error that `on_end` gets and `peer.error` holds.
        """
        entry = peer.entry
        if entry is None:
            return
        self._now += entry.speaker.closing_messages()
        self._leave(entry, ConnectionLost(reason), on_purpose=True)

    def end_revoked(self, is_revoked: Callable[[bytes], bool], _now: float) -> None:
        """End the sessions of the clients for whose certificates (DER) `is_revoked` is true."""
        for peer in self.peers:
            if peer.certificate and is_revoked(peer.certificate):
                self.end(peer, f"the certificate of {peer.client} has been revoked")

    def take(self) -> None:
        """Note that the application has consumed all of `inbox`, so that it can be acknowledged."""
        for entry in self._unprocessed:
            session = entry.speaker.session
            session.take()
            if session.due:
                self._with_output[entry] = None
        self._unprocessed.clear()

    def request_acks(self) -> None:
        """Ask the clients that have unacknowledged messages to acknowledge at once."""
        for entry in self._entries.values():
            if entry.speaker.unacknowledged and not entry.speaker.session.strict:
                entry.speaker.session.ask_soon()
                self._with_output[entry] = None

    def close(self) -> Iterator[list[Buffer]]:
        """End all sessions, and yield the messages that tell the clients.

        A REQ client is not told, because it can receive only answers to its requests.
        """
        if not self.inbox:
            self.take()
        for entry in list(self._entries.values()):
            if not entry.speaker.session.strict and entry.peer is not None:
                yield from entry.speaker.closing_messages()
            self._drop(entry)

    # --- for the socket -----------------------------------------------------------------------

    def receive(self, frames: Sequence[Buffer], now: float) -> None:
        """Process a ZeroMQ message."""
        try:
            packet = parse(frames)
        except RemoteProtocolError:
            self.dropped += 1
            return
        entry = self._entry(packet, now)
        if entry is None:
            return
        try:
            found = self._process_packet(entry, packet, now)
        except (TransportError, ResourceLimit, CertificateError) as error:
            self._failed(entry, packet.head, error)
            return
        session = entry.speaker.session
        peer = entry.peer
        if peer is not None and found:
            self.inbox.extend(zip(itertools.repeat(peer), found))
        self._unprocessed[entry] = None
        if session.due:
            self._with_output[entry] = None
        if packet.head.kind is PacketKind.PING and not self.inbox:
            # The client may have sent this PING because it is closing and waits for our
            # acknowledgement. So mark the received messages as processed, which lets us acknowledge
            # them.
            self.take()
        if session.pump.ended and session.kind is not PacketKind.BARE:
            self._leave(entry, None)
        elif session.strict and not found and session.owes:
            self._now.append(session.answer())

    def _process_packet(self, entry: _Entry, packet: Packet, now: float) -> list[Parts]:
        """Process a packet, and return the messages that it completes. Any error ends the
        session.
        """
        speaker, session = entry.speaker, entry.speaker.session
        if packet.head.kind is PacketKind.RESET:
            self._note_abandoned_request(entry)
            raise session.reset(packet.body)
        found = speaker.receive(packet.head, packet.body, now)
        if session.strict and found and (len(found) > 1 or session.owes > 1):
            # This client has sent a second request before it got the first answer. The application
            # would answer both, but a REQ socket can receive only one answer.
            raise session.fail(
                ConnectionLost(f"the client at {session.where} is a REQ, and did not wait")
            )
        if entry.peer is None and session.established:
            self._identify_client(entry)
        if (replaced := speaker.take_replaced()) is not None:
            self._switch_session(entry, replaced)
        if entry.announced != speaker.announced and entry.peer is not None:
            self._count_large(entry, entry.peer.client, speaker.announced)
        return found

    def outgoing(self) -> Iterator[tuple[Peer | None, list[Buffer]]]:
        """Yield the ZeroMQ messages to send now. The caller passes any that it can't send yet to
        `put_back`."""
        while self._now:
            yield None, self._now.popleft()
        dirty, self._with_output = self._with_output, {}
        for entry in dirty:
            speaker = entry.speaker
            stuck, speaker.stuck = speaker.stuck, []
            for at, message in enumerate(stuck, 1):
                yield entry.peer, message
                # If ZeroMQ's send queue was full, the caller has passed the message to `put_back`,
                # which adds it to `speaker.stuck`. Queue the remaining messages behind it, to keep
                # their order.
                if speaker.stuck:
                    speaker.stuck += stuck[at:]
                    break
            if not speaker.stuck:
                for message in speaker.outgoing():
                    yield entry.peer, message
                    if speaker.stuck or entry.key not in self._entries:
                        break
            if (speaker.stuck or not speaker.session.has_capacity) and entry.key in self._entries:
                self._with_output[entry] = None

    def put_back(self, peer: Peer | None, message: list[Buffer]) -> None:
        """Keep a message for later, because the socket's queue is full."""
        if peer is not None and peer.speaker is not None:
            peer.speaker.stuck.append(message)

    def unreachable(self, peer: Peer | None) -> None:
        """End the peer's session, because ZeroMQ has no route to it."""
        if peer is not None and (entry := peer.entry) is not None:
            self._leave(entry, ConnectionLost(f"ZeroMQ has no connection to {peer!r} any more"))

    def tick(self, now: float) -> None:
        """Check the timeouts."""
        if not self.inbox:
            self.take()
        for entry in list(self._entries.values()):
            session = entry.speaker.session
            if not session.established and now - session.began > self._times.handshake:
                self.refused += 1
                self._leave(
                    entry,
                    WaitTimeout(
                        f"the client at {session.where} did not finish the handshake within "
                        f"{self._times.handshake:g} s"
                    ),
                )
            elif now - session.heard > self._times.idle * (
                ZMQ_REQ_IDLE_FACTOR if session.owes else 1
            ):
                silent = now - session.heard
                self._leave(entry, ConnectionLost(f"nothing came for {silent:.0f} s"))
            elif session.records >= 2 * self._times.tls_records:
                self._leave(
                    entry, ConnectionLost("the session's TLS keys have reached their limit")
                )
            elif not session.strict:
                # Acknowledge what has been processed. Otherwise a client with nothing to send could
                # not tell a quiet server from one that has lost the session.
                session.tell_soon()
                if session.due:
                    self._with_output[entry] = None

    # --- sessions -----------------------------------------------------------------------------

    def _entry(self, packet: Packet, now: float) -> _Entry | None:
        """Return the session that a packet belongs to, or None if there is no such session.

        If the packet is the first one of a handshake, try to begin a new session for it.
        """
        envelope, head, body = packet
        key = (envelope, head.token)
        entry = self._entries.get(key)
        if head.kind is PacketKind.BARE:
            if not self._bare:
                self.dropped += 1
                return None
            if entry is not None and not (_is_client_hello(body[0]) and entry.peer is not None):
                return entry
            # The client has sent a new ClientHello over the same route, so end its old session.
            if entry is not None:
                self._leave(entry, None)
            if not _is_client_hello(body[0]):
                self._now.append(reset_message(envelope, head, ""))
                return None
            return self._begin(key, head, now)
        if entry is not None:
            return entry
        if head.kind in (PacketKind.DATA, PacketKind.REQUEST) and head.number == 0:
            return self._begin(key, head, now)
        if head.kind not in (PacketKind.ACK, PacketKind.RESET):
            reason = "it has restarted or had ended the session, so the session is unknown to it"
            self._now.append(reset_message(envelope, head, reason))
        return None

    def _begin(self, key: tuple[Envelope, bytes], head: PacketHeader, now: float) -> _Entry | None:
        envelope = key[0]
        if len(self._entries) - len(self._handshakes) >= self._bounds.sessions:
            self.refused += 1
            reason = f"all {self._bounds.sessions} sessions are in use"
            self._now.append(reset_message(envelope, head, reason))
            return None
        if len(self._handshakes) >= self._bounds.handshakes:
            # Drop the oldest handshake, so that a flood of new sessions can't lock out later
            # clients.
            self._drop(next(iter(self._handshakes.values())))
            self.refused += 1
        session = TlsSession(
            TlsPump(self.context),
            head.kind,
            head.token,
            role=Role.SERVER,
            where=format_envelope(envelope),
            before=(*envelope, DELIMITER),
            now=now,
        )
        entry = _Entry(key, TlsEndpoint(session, SendQueue(), self._scratch))
        self._entries[key] = self._handshakes[key] = entry
        return entry

    def _identify_client(self, entry: _Entry) -> None:
        """Identify the client after its handshake, enforce its session limit, and create its
        `Peer`.
        """
        session = entry.speaker.session
        pump = session.pump
        if session.kind is not PacketKind.BARE and pump.protocol != ALPN:
            raise session.fail(
                ProtocolNotOffered(f"the client at {session.where} doesn't offer {ALPN}")
            )
        certificate = pump.peer_certificate
        client = self._identify(certificate) if certificate else None
        if client is not None:
            if session.kind is PacketKind.REQUEST:
                self._end_former_req_session(entry.key[0], client)
            over = self._per_client[client] - self._bounds.per_client
            if over > 0 or (over == 0 and not self._may_replace(client, entry.key[0])):
                raise ResourceLimit(f"{client} has {self._bounds.per_client} sessions already")
            self._per_client[client] += 1
            if session.kind is PacketKind.REQUEST:
                self._req_sessions[entry.key[0], client] = entry
        self._handshakes.pop(entry.key, None)
        entry.peer = Peer(client, certificate, entry.key[0])
        entry.peer.entry = entry
        # A client may have opened this session to replace an older one. It switches over only when
        # a message from us shows that we have accepted the new session. So send an ACK.
        if not session.strict:
            session.greet()

    def _end_former_req_session(self, envelope: Envelope, client: str) -> None:
        """End the session that a REQ socket had before its new one.

        A REQ has one session at a time, and normally sends a message that ends its former session.
        But that message can be lost.
        """
        former = self._req_sessions.get((envelope, client))
        if former is not None:
            self._note_abandoned_request(former)
            self._leave(former, ConnectionLost(f"{client} has begun a new session in its place"))

    def _note_abandoned_request(self, entry: _Entry) -> None:
        """Note that a REQ has stopped waiting, so that sending its answer raises no error."""
        speaker = entry.speaker
        if entry.peer is not None and speaker.session.owes and not speaker.waiting.messages:
            entry.peer._unwanted_answer = True

    def _count_large(self, entry: _Entry, client: str | None, size: int) -> None:
        """Count the `size` of the large message that is arriving towards its client's limit.

        Raises `ResourceLimit` if the client's partly received messages are then too large.
        """
        self._large[client] += size - entry.announced
        entry.announced = size
        if not self._large[client]:
            del self._large[client]
        elif size and self._large[client] > self._bounds.large:
            who = client or "clients without a certificate"
            raise ResourceLimit(
                f"{who} may have {self._bounds.large} bytes of large messages in flight, not "
                f"{self._large[client]}"
            )

    def _may_replace(self, client: str, envelope: Envelope) -> bool:
        """Return whether `client` already has a session with this routing envelope.

        If so, the client may have opened its new session to replace the existing one. The caller
        then lets the client exceed its limit on sessions by one.
        """
        return any(
            key[0] == envelope and entry.peer is not None and entry.peer.client == client
            for key, entry in self._entries.items()
        )

    def _switch_session(self, entry: _Entry, replaced: Replaced) -> None:
        """Let a new session replace an older one of the same client.

        Both must have the same certificate and routing envelope. The client asks for the
        replacement once, before it sends anything else. Raises `ConnectionLost` if the old
        session's last messages were lost.
        """
        new = entry.peer
        old = self._entries.get((entry.key[0], replaced.token))
        if old is None or old is entry or old.peer is None or new is None:
            return
        if old.peer.certificate != new.certificate or not new.certificate:
            return
        try:
            old.speaker.session.check_number(replaced.sent)
        except ConnectionLost as error:
            self._leave(old, error)
            raise
        peer = entry.peer = old.peer
        entry.speaker.waiting.put_first(old.speaker.waiting, old.speaker.unfinished())
        peer.entry = entry
        # Each of the two sessions had its own `Peer` object. The application knows only the old
        # session's `Peer`, which now belongs to the new session. Give the other `Peer` to the old
        # session, which is about to end.
        old.peer, new.entry = new, None
        # The last messages of the old session go before those of the new one.
        entry.speaker.stuck[:0] = old.speaker.closing_messages()
        self._with_output[entry] = None
        self._drop(old)

    def _failed(self, entry: _Entry, head: PacketHeader, error: CipherMQError) -> None:
        """End a failed session, and tell its client with a TLS alert, or else with a RESET."""
        session = entry.speaker.session
        if (alert := session.alert()) is not None:
            self._now.append(alert)
        elif head.kind is not PacketKind.RESET:
            self._now.append(reset_message(entry.key[0], head, str(error)))
        if entry.peer is None:
            self.refused += 1
        self._leave(entry, error)

    def _leave(
        self, entry: _Entry, error: CipherMQError | None, *, on_purpose: bool = False
    ) -> None:
        """End a session, and call `on_end`.

        `on_purpose` means that the application asked to end the session. Its unacknowledged
        messages are then not counted as lost.
        """
        peer = entry.peer
        if error is not None and not on_purpose:
            self.lost += len(entry.speaker.waiting.messages) + entry.speaker.unacknowledged
        self._drop(entry)
        if peer is not None:
            peer.error = error
        if self._on_end is not None:
            self._on_end(peer, error)

    def _drop(self, entry: _Entry) -> None:
        self._entries.pop(entry.key, None)
        self._handshakes.pop(entry.key, None)
        self._with_output.pop(entry, None)
        self._unprocessed.pop(entry, None)
        peer = entry.peer
        if peer is None:
            return
        if peer.entry is entry:
            peer.entry = None
        if entry.announced:
            self._count_large(entry, peer.client, 0)
        if peer.client is not None:
            if self._req_sessions.get((entry.key[0], peer.client)) is entry:
                del self._req_sessions[entry.key[0], peer.client]
            self._per_client[peer.client] -= 1
            if not self._per_client[peer.client]:
                del self._per_client[peer.client]


def _is_client_hello(data: Buffer) -> bool:
    return len(data) > 5 and data[0] == _HANDSHAKE_RECORD and data[5] == _CLIENT_HELLO
