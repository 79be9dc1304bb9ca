"""Accepts or rejects clients once TLS is up, and starts the session for their protocol.

Every refusal is logged with the peer's address and the reason. The reason is also sent to the peer
if its protocol can express errors. One acceptor serves all listeners of a server, so that the
connection limits apply across all of them.
"""

from __future__ import annotations

import ssl
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

from ciphermq._common import clock, limits
from ciphermq._common.telemetry import Counters, Refusals, get_logger
from ciphermq.audit.trail import AuditTrail, NoTrail
from ciphermq.crypto.pki.names import client_id_of
from ciphermq.errors import (
    AccessRefused,
    CertificateError,
    CipherMQError,
    ProtocolNotOffered,
    ResourceLimit,
    TlsFailed,
)
from ciphermq.transport.frame_connection import FrameConnection
from ciphermq.transport.tls import ALPN, TLS_1_3
from ciphermq.transport.tls_connection import TlsConnection
from ciphermq.transport.tls_errors import is_old_tls

_log = get_logger("net")

StartSession = Callable[[TlsConnection, str], None]
"""A function that starts a protocol's session on a new connection.

It gets the connection and the client's id, and must attach a `ProtocolHandler`.
"""

Check = Callable[[bytes, ssl.SSLContext], None]
"""A further check of a client's certificate after TLS has accepted it. It gets the certificate
(DER) and the TLS context of the handshake, and raises `CertificateError` to refuse the client.
"""


def accept_any(certificate: bytes, context: ssl.SSLContext) -> None:
    """Accept every certificate. This is the default `Check`."""


class ConnectionAcceptor:
    """Admits connections after their TLS handshake, and enforces the limits on connections."""

    def __init__(
        self,
        sessions: Mapping[str | None, StartSession],
        *,
        max_connections: int = limits.MAX_CONNECTIONS,
        max_connections_per_client: int = limits.MAX_CONNECTIONS_PER_CLIENT,
        check: Check = accept_any,
        refusals: Refusals | None = None,
        audit: AuditTrail | None = None,
    ) -> None:
        """Set the protocols and the limits.

        `sessions` maps each ALPN protocol name to the function that starts its session. The key
        None is for peers that name no protocol. Refusals are recorded in `audit`.
        """
        self.refusals = refusals or Refusals(clock.now_ms)
        self._audit = audit or NoTrail()
        self.counters = Counters(
            "accepted", "probes", "refused", "tls_failed", "displaced", "accept_pauses"
        )
        self.max_connections = max_connections
        self.handshaking = 0
        """The number of connections that are still in their handshake, across all listeners."""
        self.accept_failure: str | None = None
        """Why a listener can't accept connections now, such as too many open files, or None."""
        self._displacers: list[Callable[[], bool]] = []
        self._observers: list[Callable[[TlsConnection, str], None]] = []
        self._displaced = 0
        self._displaced_logged = 0.0
        self._sessions = sessions
        self._check = check
        self._max_per_client = max_connections_per_client
        self._clients: dict[TlsConnection, str] = {}
        self._per_client: Counter[str] = Counter()

    @property
    def connections(self) -> int:
        """The number of connections, including those in their handshake."""
        return len(self._clients) + self.handshaking

    @property
    def established(self) -> list[TlsConnection]:
        return list(self._clients)

    def on_full(self, displace: Callable[[], bool]) -> None:
        """Register `displace`, which is called to make room when the connection limit is reached.

        `displace` should close the connection of an unauthenticated peer, and return whether it
        did.
        """
        self._displacers.append(displace)

    def on_client(self, observer: Callable[[TlsConnection, str], None]) -> None:
        """Call `observer` with each accepted connection and its client id."""
        self._observers.append(observer)

    def why_all_refused(self) -> str | None:
        """Return why no new client can connect, whatever its certificate, or None if one can."""
        if len(self._clients) >= self.max_connections:
            return f"all {self.max_connections} connections are in use (server.max_connections)"
        return self.accept_failure

    def full(self, peer: str) -> bool:
        """Return whether the connection limit leaves no room for `peer`. If so, log the refusal.

        At the limit, this method first tries to make room by closing the connection of an
        unauthenticated peer.
        """
        if self.connections < self.max_connections or any(each() for each in self._displacers):
            return False
        error = ResourceLimit(f"all {self.max_connections} connections are in use")
        self.refused(peer, error)
        return True

    def failed(self, peer: str, error: CipherMQError, *, probed: bool = False) -> None:
        """Record a failed handshake. `probed` says that the peer was only testing the port."""
        if probed:
            # Monitors test the port every few seconds, so don't report this as an error.
            self.counters.add("probes")
            _log.debug("a peer probed the port without a TLS handshake", peer=peer)
            return
        self.counters.add("tls_failed")
        self.counters.add("refused")
        reason = str(error)
        if is_old_tls(error):
            reason += (
                ". To accept text clients of CipherMQ 1.x with TLS 1.2, set [one_x] enabled = true "
                "and tls_1_2 = true"
            )
        self.refusals.remember(_host(peer), TlsFailed.code, reason)
        _log.error("TLS handshake failed", peer=peer, reason=reason)
        self._audit.note_unauthenticated("TLS handshake failed", _host(peer), reason=reason)

    def displaced(self, peer: str) -> None:
        """Record that an unfinished handshake was closed to make room for a newer connection.

        This may happen thousands of times a second, so it is logged at most once a second.
        """
        self.counters.add("refused")
        self.counters.add("displaced")
        self.refusals.count(ResourceLimit.code)
        self._audit.note_unauthenticated("handshake displaced", _host(peer))
        self._displaced += 1
        if (now := clock.source.monotonic()) - self._displaced_logged >= 1:
            _log.warning(
                "too many unfinished handshakes: closing the oldest to admit new connections. "
                "If this continues, check for a port scan or a flood of connections",
                peer=peer,
                number=self._displaced,
            )
            self._displaced, self._displaced_logged = 0, now

    def refused(self, peer: str, error: CipherMQError) -> None:
        """Record a refused peer."""
        self.counters.add("refused")
        self.refusals.remember(_host(peer), error.code, str(error))
        _log.warning("connection refused", peer=peer, reason=str(error))
        self._audit.note_unauthenticated("connection refused", _host(peer), reason=str(error))

    def accept(self, connection: TlsConnection, context: ssl.SSLContext) -> None:
        """Identify the client of a finished TLS handshake, and start its protocol's session.

        `context` is the TLS context that the handshake used.
        """
        self._clients[connection] = ""
        connection.on_end(partial(self._forget, connection))
        try:
            # A client that names no protocol speaks CipherMQ 1.x, whose certificates have no
            # extended key usage, so don't require one. `_start_of` refuses such a client unless 1.x
            # is enabled.
            required = connection.protocol is not None
            client = client_id_of(connection.peer_certificate, usage_required=required)
            self._check(connection.peer_certificate, context)
            start = self._start_of(connection, client)
        except CertificateError as error:
            self._reject(connection, AccessRefused(str(error)))
        except CipherMQError as error:
            self._reject(connection, error)
        else:
            self._per_client[client] += 1
            self._clients[connection] = client
            start(connection, client)
            for observer in self._observers:
                observer(connection, client)

    def _start_of(self, connection: TlsConnection, client: str) -> StartSession:
        start = self._sessions.get(connection.protocol)
        if connection.protocol is not None and connection.tls_version != TLS_1_3:
            raise TlsFailed(
                f"{client} at {connection.peer} uses {connection.tls_version}, which is only for "
                f"CipherMQ 1.x: {connection.protocol} needs {TLS_1_3}"
            )
        if start is None:
            offered = ", ".join(sorted(name for name in self._sessions if name))
            raise ProtocolNotOffered(
                f"{client} at {connection.peer} offered none of: {offered} (ALPN). To accept text "
                "clients of CipherMQ 1.x, set [one_x] enabled = true"
            )
        if self._per_client[client] >= self._max_per_client:
            raise ResourceLimit(f"{client} has {self._max_per_client} connections already")
        return start

    def _reject(self, connection: TlsConnection, error: CipherMQError) -> None:
        if connection.protocol == ALPN:
            self.refused(connection.peer, error)
            FrameConnection(connection).fail(error)
        else:  # only cmq/2 has a frame that could tell the peer why
            connection.abort(error)

    def _forget(self, connection: TlsConnection) -> None:
        client = self._clients.pop(connection)
        if client:
            self._per_client[client] -= 1
            if not self._per_client[client]:
                del self._per_client[client]


def _host(peer: str) -> str:
    """Return the peer's address without its port, which differs for each connection."""
    return peer.rpartition(":")[0] or peer
