"""A pool of connections to RabbitMQ, for the channels on which a server consumes queues."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final

from ciphermq.cluster.engine.nodes.connections import ClusterConnection, ClusterOptions
from ciphermq.transport.address import HostPort

MAX_CHANNELS: Final = 1000
"""The most consuming channels that a server opens on one connection to RabbitMQ. This is well below
RabbitMQ's limit, which also counts channels that are still closing.
"""

_COOL_DOWN: Final = 600.0
"""Seconds for which a server avoids consuming through a node that has failed to deliver waiting
messages.
"""


class ConnectionPool:
    """Opens as many connections to RabbitMQ as the channels for consuming need.

    RabbitMQ allows 2047 channels on a connection, unless its `channel_max` says otherwise. It
    closes a connection that opens more.
    """

    def __init__(self, options: ClusterOptions, purpose: str) -> None:
        self._options = options
        self._purpose = purpose
        self._users: dict[ClusterConnection, int] = {}
        self.avoided: dict[HostPort, float] = {}
        """The nodes that new connections try last, each with the time until which that applies."""

    def __len__(self) -> int:
        return len(self._users)

    def __iter__(self) -> Iterator[ClusterConnection]:
        return iter(self._users)

    def in_use(self) -> list[ClusterConnection]:
        """Return the connections on which at least one queue is being read."""
        return [each for each, users in self._users.items() if users]

    def take(self) -> ClusterConnection:
        """Return a connection that can take one more channel."""
        now = asyncio.get_running_loop().time()
        allowed = [max(1, each.channel_max // 2) for each in self._users if each.channel_max]
        most = min([MAX_CHANNELS, *allowed])
        usable = (
            each
            for each, users in self._users.items()
            if users < most and self.avoided.get(each.node, 0) <= now
        )
        connection = next(usable, None) or ClusterConnection(
            self._options, self._purpose, avoided=self.avoided
        )
        self._users[connection] = self._users.get(connection, 0) + 1
        return connection

    def avoid(self, node: HostPort, seconds: float = _COOL_DOWN) -> None:
        """Prefer other nodes than `node` for at least the next `seconds`."""
        until = asyncio.get_running_loop().time() + seconds
        self.avoided[node] = max(until, self.avoided.get(node, 0))

    def release(self, connection: ClusterConnection) -> None:
        """Record that a reader no longer needs its channel on `connection`."""
        self._users[connection] -= 1

    async def close(self) -> None:
        """Close all connections for good."""
        await asyncio.gather(*(connection.close() for connection in self._users))
