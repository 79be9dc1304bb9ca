"""Moves all of a server's connections off a RabbitMQ node that has lost the cluster's majority.

With Khepri, RabbitMQ's metadata store since 4.2, such a node keeps its connections open and sends
heartbeats, but delivers nothing. A reader can't tell that from an empty queue, or from a full
prefetch. Nor do a queue's counts show it, because a deposed leader goes on reporting them.

So the server regularly asks each node for a message from the empty quorum queue `CHECK`. That
request goes through the queue's replicated log, so only a node with a majority can answer it.
Unlike a publish, it also works during a memory or disk alarm. RabbitMQ closes a connection on which
the request fails, so the check has connections of its own.

A node is left only while another node passes the check. During an election or an outage of the
whole cluster, leaving would redeliver batches for nothing. A node that refuses the login or is
unreachable is not judged here: the heartbeats deal with it, late enough to keep the order.

The same check tells operators of a node that can't be reached, and of a cluster without a majority.
Neither makes the server unready. In a cluster of five nodes, `CHECK` can lose its majority while
other queues work, and a load balancer would then drop all servers.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import msgspec
from aiormq.exceptions import ChannelAccessRefused, ChannelNotFoundEntity

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine.declarations import CHECK, Declarations
from ciphermq.cluster.engine.nodes.connections import (
    FAILURES,
    ClusterConnection,
    ClusterOptions,
    close_channel,
)
from ciphermq.cluster.engine.nodes.pool import ConnectionPool
from ciphermq.errors import ClusterError, Refused, Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.transport.address import HostPort, format_address

_INTERVAL: Final = 3.0
"""Seconds between two checks, and the time that a node has to pass one."""
_MAX_FAILURES: Final = 3
"""How many checks a node must fail before it is left. Nodes learn of a queue's new leader at
different times, so one failure proves nothing.
"""
_COOL_DOWN: Final = 15.0
"""Seconds after a failed check for which new connections prefer other nodes."""
_REQUEST_TIMEOUT: Final = 10.0
"""The minimum seconds for which a request waits for a cluster that has no majority."""
NO_MAJORITY: Final = (
    "most of RabbitMQ's nodes seem to be down, or cut off from each other: see `rabbitmqctl "
    "cluster_status`"
)

_Results = dict[HostPort, bool | None]

_log = get_logger("engine")


class NodeCheck:
    """Checks which nodes reach the cluster's majority, and leaves the other nodes."""

    def __init__(
        self, options: ClusterOptions, pool: ConnectionPool, others: Sequence[ClusterConnection]
    ) -> None:
        """Watch over the connections in `pool`, and the server's `others`."""
        self._options = options
        self._pool = pool
        self._others = others
        self._failures: Counter[HostPort] = Counter()
        """How many checks each node has failed, while another node passed, since it last passed."""
        self._outages = 0
        """How many checks in a row have found no node with a majority."""
        self._refusals: Counter[HostPort] = Counter()
        """In how many checks in a row each node has accepted no connection."""
        self._unreachable: dict[HostPort, str] = {}
        """The warning for each node that has accepted no connection for several checks."""
        self._declaring = asyncio.Lock()

    @property
    def lacks_majority(self) -> bool:
        """Whether nodes answer, but none of them has passed the last few checks."""
        return self._outages >= _MAX_FAILURES

    def warnings(self) -> list[str]:
        """Return a sentence for a missing majority, and for each node that can't be reached."""
        return [*([NO_MAJORITY] if self.lacks_majority else []), *self._unreachable.values()]

    @asynccontextmanager
    async def starting(self) -> AsyncIterator[None]:
        """Check the nodes once, before a block that starts the server.

        The nodes that fail are left, because a declaration would hang there. If all nodes fail, the
        block gets a time limit, and its failure becomes a `ClusterError` that names the cause.
        """
        async with self._connections() as connections:
            results = await self._check_all(connections)
        for node in _failed(results):
            self._leave(node)
        if not _is_outage(results):
            yield
            return
        try:
            async with asyncio.timeout(self._options.timeout):
                yield
        except (Unavailable, *FAILURES) as error:
            failure = ClusterError(NO_MAJORITY)
            failure.is_outage = True
            raise failure from error

    @asynccontextmanager
    async def needing_majority(self) -> AsyncIterator[None]:
        """Raise `Unavailable` if the block takes long while the cluster has no majority.

        RabbitMQ would keep such a request waiting until the client gives up, without a reason.
        """
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if self.lacks_majority:
                limit.reschedule(loop.time())
            else:
                timer = loop.call_later(_INTERVAL, check)

        timer = loop.call_later(_REQUEST_TIMEOUT, check)
        try:
            async with asyncio.timeout(None) as limit:
                yield
        except (TimeoutError, Unavailable) as error:
            if limit.expired():
                raise Unavailable(NO_MAJORITY) from error
            raise
        finally:
            timer.cancel()

    async def watch(self) -> None:
        """Check the nodes until cancelled. Return at once if there is no other node to go to."""
        async with self._connections() as connections:
            loop = asyncio.get_running_loop()
            while connections:
                began = loop.time()
                results = await self._check_all(connections)
                self._judge(results)
                self._note_majority(results)
                for connection in connections:
                    self._note_reachability(connection)
                await asyncio.sleep(began + _INTERVAL - loop.time())

    @asynccontextmanager
    async def _connections(self) -> AsyncIterator[list[ClusterConnection]]:
        """Yield a connection for each node, or no connection if there is only one node."""
        nodes = set(self._options.nodes)
        connections = [
            ClusterConnection(msgspec.structs.replace(self._options, nodes=(node,)), "check")
            for node in nodes
            if len(nodes) > 1
        ]
        try:
            yield connections
        finally:
            try:
                await asyncio.gather(*(each.close() for each in connections))
            finally:  # a node that is stuck doesn't confirm the closing
                for each in connections:
                    each.leave()

    async def _check_all(self, connections: list[ClusterConnection]) -> _Results:
        passed = await asyncio.gather(*map(self._check, connections))
        return dict(zip((each.node for each in connections), passed, strict=True))

    async def _check(self, connection: ClusterConnection) -> bool | None:
        """Return whether a node reaches the majority, or None if the node can't be asked."""
        passed = None
        try:
            async with asyncio.timeout(_INTERVAL):
                await connection.open()
                passed = False
                channel = await connection.channel()
                try:
                    await channel.basic_get(CHECK, no_ack=True)
                except ChannelNotFoundEntity:
                    await self._declare(connection)
                    return None
                except ChannelAccessRefused:
                    return None
                await close_channel(channel)
                return True
        except (ClusterError, Refused, *FAILURES):
            # The request may be waiting for a former leader, even at a node that has a majority.
            # So begin the next check afresh.
            connection.leave()
            return passed

    async def _declare(self, connection: ClusterConnection) -> None:
        # RabbitMQ may have as many queues as its limit allows. The next check then tries again.
        async with self._declaring:
            with suppress(Refused):
                await Declarations(connection).queue(QueueSpec(CHECK))

    def _judge(self, results: _Results) -> None:
        for node, passed in results.items():
            if passed and self._failures.pop(node, 0) >= _MAX_FAILURES:
                _log.info("a RabbitMQ node is back in its cluster", node=format_address(node))
        for node in _failed(results):
            self._failures[node] += 1
            if self._failures[node] == _MAX_FAILURES:
                _log.warning(
                    "a RabbitMQ node is cut off from most of its cluster: using other nodes",
                    node=format_address(node),
                )
            if self._failures[node] >= _MAX_FAILURES:
                self._leave(node)

    def _note_majority(self, results: _Results) -> None:
        if any(results.values()) and self.lacks_majority:
            _log.info("RabbitMQ's cluster has a majority again")
        self._outages = self._outages + 1 if _is_outage(results) else 0
        if self._outages == _MAX_FAILURES:
            _log.warning(NO_MAJORITY)

    def _note_reachability(self, connection: ClusterConnection) -> None:
        """Warn of a node that stays unreachable. A mistyped address would otherwise go unnoticed
        until the server needs that node.
        """
        node, address = connection.node, format_address(connection.node)
        if not connection.is_connecting:
            del self._refusals[node]
            if self._unreachable.pop(node, None):
                _log.info("a RabbitMQ node can be reached again", node=address)
            return
        self._refusals[node] += 1
        if self._refusals[node] >= _MAX_FAILURES:
            reason = (connection.failure or "it does not answer").rpartition(f"{address}: ")[2]
            if node not in self._unreachable:
                _log.warning("a RabbitMQ node can't be reached", node=address, reason=reason)
            self._unreachable[node] = (
                f"the node {address} of engine.addresses can't be reached: {reason}"
            )

    def _leave(self, node: HostPort) -> None:
        self._pool.avoid(node, _COOL_DOWN)
        for connection in (*self._others, *self._pool):
            if connection.node == node:
                connection.leave()


def _is_outage(results: _Results) -> bool:
    """Return whether a node has failed a check, and no node has passed it."""
    return False in results.values() and not any(results.values())


def _failed(results: _Results) -> list[HostPort]:
    """Return the nodes that have failed a check which another node has passed."""
    return [node for node, passed in results.items() if passed is False and any(results.values())]
