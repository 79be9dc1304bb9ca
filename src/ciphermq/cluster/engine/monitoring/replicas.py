"""Finds the queues that have fewer replicas than the RabbitMQ cluster could give them.

RabbitMQ chooses a quorum queue's nodes once, when the queue is declared. A node that joins later,
or that replaces a lost one, gets no replica of the existing queues. Such a cluster looks healthy,
but its queues stop when one of the older nodes fails.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import msgspec

from ciphermq._common.hints import shell_words
from ciphermq.cluster.engine.monitoring.management import ManagementApi

_ENOUGH: Final = 3
"""The fewest replicas with which a queue survives the loss of a node. It is also RabbitMQ's default
for a new queue, however many nodes there are.
"""
_MAX_NAMED: Final = 3
"""The most queues that the warning names."""


class _VirtualHost(msgspec.Struct, frozen=True):
    name: str
    cluster_state: dict[str, str] = {}
    """The virtual host's state on each running node."""


class _ReplicatedQueue(msgspec.Struct, frozen=True):
    name: str
    type: str = ""
    members: frozenset[str] = frozenset()
    """The nodes that have a replica, whether or not they run."""


class MissingReplicas(NamedTuple):
    """The queues that have too few replicas on the running nodes."""

    vhost: str
    queues: tuple[str, ...]
    wanted: int
    """How many replicas each queue should have."""
    nodes: tuple[str, ...]
    """The running nodes that lack a replica of at least one of these queues."""

    def __str__(self) -> str:
        more = len(self.queues) - _MAX_NAMED
        named = ", ".join(map(repr, self.queues[:_MAX_NAMED]))
        node = self.nodes[0] if len(self.nodes) == 1 else "NODE"
        pattern = f"^{re.escape(self.vhost)}$"
        grow = shell_words("rabbitmq-queues", "grow", node, "all", "--vhost-pattern", pattern)
        return (
            f"Queues with fewer than {self.wanted} replicas on RabbitMQ's running nodes: {named}"
            f"{f' and {more:,} more' if more > 0 else ''}. The loss of one node can stop them. "
            f"Replicas are missing on {', '.join(self.nodes)}. Unless a stopped node will return "
            f"with its replicas, add them with `{grow}`"
        )


async def read_missing_replicas(api: ManagementApi) -> MissingReplicas | None:
    """Return the queues that lack replicas, or None if there are none. Raises `ClusterError`."""
    # The API's list of nodes needs the tag `monitoring`, and the servers' user only has the tag
    # `management`. That user may list its virtual hosts, and each of them names the running nodes.
    running = {
        node
        for vhost in await api.read_without_statistics("vhosts", _VirtualHost, of_vhost=False)
        if vhost.name == api.vhost
        for node, state in vhost.cluster_state.items()
        if state == "running"
    }
    wanted = min(len(running), _ENOUGH)
    if wanted <= 1:
        return None
    # Count only the replicas on running nodes, because a node that was replaced under another name
    # stays a member until somebody removes it.
    lacking = [
        queue
        for queue in await api.read_without_statistics("queues", _ReplicatedQueue)
        if queue.type == "quorum" and queue.members and len(queue.members & running) < wanted
    ]
    if not lacking:
        return None
    names = sorted(queue.name for queue in lacking)
    nodes = sorted({node for queue in lacking for node in running - queue.members})
    return MissingReplicas(api.vhost, tuple(names), wanted, tuple(nodes))
