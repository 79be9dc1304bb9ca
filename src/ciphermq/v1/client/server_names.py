"""Connects to a server whose certificate may have one of several names."""

from __future__ import annotations

import ssl
import time

from ciphermq.errors import TlsFailed
from ciphermq.transport import tls_errors
from ciphermq.transport.address import HostPort
from ciphermq.v1.client.connection import V1ClientConnection


class ServerNames:
    """The names that a client accepts in the server's certificate.

    Python lets OpenSSL check only one name in a handshake, so each further name costs a connection.
    The server logs each failed handshake. So the name that has passed last is tried first.
    """

    def __init__(self, *names: str) -> None:
        self._names = tuple(dict.fromkeys(names))
        self._passed = names[0]

    async def connect(
        self, where: HostPort, context: ssl.SSLContext, limit: float
    ) -> V1ClientConnection:
        """Connect within `limit` seconds. Raises the errors of `V1ClientConnection.open`.

        If the certificate has none of the names, the error is about the first name.
        """
        deadline = time.monotonic() + limit
        mismatches: dict[str, TlsFailed] = {}
        for name in sorted(self._names, key=lambda each: each != self._passed):
            try:
                connection = await V1ClientConnection.open(
                    where, context, server_name=name, limit=limit
                )
            except TlsFailed as error:
                if not tls_errors.is_name_mismatch(error.__cause__):
                    raise
                mismatches[name] = error
                limit = max(0.001, deadline - time.monotonic())
            else:
                self._passed = name
                return connection
        raise mismatches[self._names[0]]
