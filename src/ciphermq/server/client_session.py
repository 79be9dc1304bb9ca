"""The interface of a client's session, whatever its protocol."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

from ciphermq.errors import CipherMQError


class ListedConsumer(NamedTuple):
    """A consumer, for listings."""

    queue: str
    name: str


class ClientConnection(Protocol):
    """The connection of a session."""

    @property
    def peer(self) -> str: ...
    @property
    def peer_certificate(self) -> bytes: ...
    def close(self, reason: str, code: str) -> None:
        """Send all buffered data, then close the connection."""

    def abort(self, error: CipherMQError | None = None) -> None:
        """Close at once."""


class ClientConsumers(Protocol):
    """A client's consumers and unsettled deliveries."""

    @property
    def consumers(self) -> Mapping[int, ListedConsumer]: ...
    @property
    def held(self) -> int:
        """The number of deliveries that the client has not settled."""

    async def end_forbidden(self) -> None:
        """End the consumers whose queues the client may not consume any more."""


class ClientSession(Protocol):
    """A client after its TLS handshake."""

    @property
    def client(self) -> str: ...
    @property
    def connection(self) -> ClientConnection: ...
    @property
    def consuming(self) -> ClientConsumers: ...
    @property
    def idle(self) -> bool:
        """Whether everything that this client has sent is answered."""

    def describe(self) -> dict[str, Any]:
        """Return the connection's row in a listing."""

    def drain(self, reason: str) -> None:
        """Ask the client to disconnect, and deliver nothing more to it."""

    def disconnect(self, error: CipherMQError) -> None:
        """End the connection of a client that is no longer accepted."""
