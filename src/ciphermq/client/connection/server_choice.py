"""Brings the consuming clients of one identity together at one server of their URL.

A cluster never splits a batch between servers, so only workers at the same server can share the
jobs of one batch. Each identity therefore ranks the servers by a hash of its name and their
addresses (rendezvous hashing). That spreads the identities, whatever the order in their URLs.

A client connects to a random server, and moves to the best-ranked one when it begins to consume.
When it loses its server, it goes on with the next in the ranking, as its fellow workers do.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from typing import Final

from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.connection.reconnect import ReconnectingConnection
from ciphermq.protocol.ids import receipt_queue_owner, reply_queue_owner
from ciphermq.transport.address import parse_address, split_url

_MOVE_TIMEOUT: Final = 2.0
"""Seconds that a new consumer waits for the connection to its identity's server. That server may be
unreachable, and the client then stays where it is. A later move would interrupt a working consumer,
whose messages could then be redelivered or change their order.
"""


def ranked_servers(url: str, identity: str) -> list[str]:
    """Return the servers of `url` in the order in which an identity's consumers prefer them."""

    def rank(server: str) -> bytes:
        _, (host, port) = parse_address(server)
        return sha256(f"{identity} {host.lower()} {port}".encode()).digest()

    return sorted(split_url(url), key=rank)


class ServerChoice:
    """Decides in which order a client tries the servers of its URL."""

    def __init__(self, identity: str, connection: ReconnectingConnection) -> None:
        self._identity = identity
        self._connection = connection
        self._ranked: list[str] = []
        """The servers by preference, or an empty list until the client consumes from a cluster."""
        self._moving = asyncio.Lock()
        self.latest: BrokerConnection | None = None
        """The connection that was opened last, even if the client couldn't use it."""

    def order(self) -> list[str] | None:
        """Return the servers in the order for the next connection, or None for a random order."""
        ranked, latest = self._ranked, self.latest
        if latest is None or latest.url not in ranked:
            return ranked or None
        stays = latest.alive and not latest.is_sent_away
        first = ranked.index(latest.url) + (0 if stays else 1)
        return ranked[first:] + ranked[:first]

    async def before_consuming(self, queue: str) -> None:
        """Move to the identity's server if `queue` is the first that this client consumes."""
        # Replies and receipts are no work that workers share.
        if reply_queue_owner(queue) or receipt_queue_owner(queue):
            return
        async with self._moving:
            connection = self._connection.current
            if connection is None or self._ranked:
                return
            if connection.hello.guarantees.get("counts", True):  # only a cluster lacks exact counts
                return
            self._ranked = ranked_servers(self._connection.url, self._identity)
            if connection.url != self._ranked[0]:
                self.latest = None  # so that `order` begins with the best server
                try:
                    await self._connection.try_to_replace(_MOVE_TIMEOUT)
                finally:
                    self.latest = self._connection.current or self.latest
