"""The interfaces that an extension implements to add a transport other than TCP."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Final, Protocol

from ciphermq._common.extensions import Seam
from ciphermq.errors import CipherMQError
from ciphermq.transport.acceptor import ConnectionAcceptor
from ciphermq.transport.address import HostPort
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_connection import TlsConnection


class TransportListener(Protocol):
    """Accepts a transport's connections for a server."""

    def start(self) -> HostPort:
        """Listen, and return the bound address. Raises `ConfigError` if that fails."""

    def stop(self) -> None:
        """Accept no more connections, and end those still in their handshake."""

    async def close(self) -> None:
        """End the remaining connections, and release the socket."""


class TransportExtension(Protocol):
    """Carries TLS between a client and a server."""

    def connect(
        self,
        where: HostPort,
        context: ssl.SSLContext,
        on_secure: Callable[[TlsConnection], None],
        on_failed: Callable[[CipherMQError], None],
        *,
        server_name: str,
        options: LinkOptions,
    ) -> TlsConnection:
        """Start a TLS handshake with the server, and later call `on_secure` or `on_failed`."""

    def listener(
        self,
        where: HostPort,
        context: Callable[[], ssl.SSLContext],
        acceptor: ConnectionAcceptor,
        *,
        options: LinkOptions | None = None,
    ) -> TransportListener:
        """Return a listener that is not started yet."""


TRANSPORTS: Final = Seam[TransportExtension]("transports")
"""The transports that extensions have registered, by URL scheme."""
