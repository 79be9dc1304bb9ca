"""The data about a client that asks for admission, and the result if it is admitted."""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from ciphermq.errors import SessionRefused as Refusal

__all__ = ["Admission", "ConnectionRequest", "Credentials", "Refusal"]


class Credentials(bytes):
    """A client's SASL response, which no log line, traceback or format shows."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "Credentials(hidden)"

    __str__ = __repr__

    def __format__(self, spec: str) -> str:
        return repr(self)


class ConnectionRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about a client after its Connection.Open, before a broker is chosen."""

    vhost: str
    client: str
    """The client's address, from the socket or a PROXY header."""
    client_port: int
    connection_name: str
    """The client property `connection_name`, or empty if the client sent none."""
    mechanism: str
    credentials: Credentials
    listen_port: int
    tls: bool
    certificate_name: str | None
    """The common name of the client's verified certificate, if any."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Admission:
    """The settings for a client that has been admitted.

    If `mechanism` or `credentials` is set, it replaces what the client sent in its login.
    """

    mechanism: str | None = None
    credentials: Credentials | None = field(default=None, repr=False)
    auth_reason: str | None = None
    """The authentication service's reason. The broker gets it as the property `amqpprox_auth`."""
    client_name: str | None = None
    """The client's host name from reverse DNS.

    The broker gets it instead of the client's address, in the property `amqpprox_client`.
    """
    data_rate: int | None = None
    """The limit on bytes a second from the client. A faster client is slowed down."""
    data_rate_alarm: int | None = None
    """Bytes a second from the client, beyond which a warning is logged, at most once a second."""
