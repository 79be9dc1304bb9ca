"""The kinds of faults. Each is a context: the fault begins with the block, and is mended after it.

The block gets a sentence about what has happened. What is chosen by chance comes from `rng` alone,
so that a seed repeats it.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Final, NamedTuple

import aiormq
from aiormq.abc import DeliveredMessage

from ciphermq.cluster.demo.cluster import NODES, RECEIVER, SERVERS, server_name
from cluster.faults.stage import DISK_ALARM, Stage
from support.machine.network import PrivateNetwork

Fault = Callable[[Stage, random.Random], AbstractContextManager[str]]

_DRAIN: Final = 2.0
"""Seconds in which receivers get the messages that the servers had prefetched before a fault."""


class Kind(NamedTuple):
    """A kind of fault."""

    begin: Fault
    share: int
    """How often it comes, compared with the others."""
    isolated: bool
    """Whether it needs hosts and disks of their own."""
    lasts: tuple[float, float] = (0.5, 6.0)
    """The shortest and the longest time that it lasts, in seconds."""


@contextmanager
def _one_node_killed(stage: Stage, rng: random.Random) -> Iterator[str]:
    node = rng.choice(stage.nodes)
    node.kill()
    yield f"node {node.name} is killed"
    node.start()


@contextmanager
def _node_stays_down(stage: Stage, _: random.Random) -> Iterator[str]:
    """RabbitMQ goes on counting the node's consumers, and Khepri keeps its exclusive queues."""
    node = stage.node_of_receiver()
    stage.kill_during_inspection(node)
    time.sleep(_DRAIN)
    stage.wait_for_messages()
    seconds = stage.operate()
    yield f"node {node.name} stays down, and an operator's commands take {seconds:.1f} s"
    node.start()


@contextmanager
def _leader_killed(stage: Stage, rng: random.Random) -> Iterator[str]:
    leader = rng.choice(stage.leaders())
    leader.kill()
    yield f"node {leader.name}, which leads a queue, is killed"
    leader.start()


@contextmanager
def _two_nodes_killed(stage: Stage, rng: random.Random) -> Iterator[str]:
    nodes = rng.sample(stage.nodes, 2)
    for node in nodes:
        node.kill()
    yield f"nodes {nodes[0].name} and {nodes[1].name} are killed"
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_until_ready()


@contextmanager
def _one_server_killed(stage: Stage, rng: random.Random) -> Iterator[str]:
    number = rng.randrange(SERVERS)
    stage.cluster.kill_server(number)
    yield f"{server_name(number)} is killed"
    stage.cluster.start_server(number)


@contextmanager
def _all_servers_killed(stage: Stage, _: random.Random) -> Iterator[str]:
    for number in range(SERVERS):
        stage.cluster.kill_server(number)
    yield "all servers are killed"
    for number in range(SERVERS):
        stage.cluster.start_server(number)


@contextmanager
def _node_and_server_killed(stage: Stage, rng: random.Random) -> Iterator[str]:
    """As when the machine of both fails."""
    node, number = rng.choice(stage.nodes), rng.randrange(SERVERS)
    node.kill()
    stage.cluster.kill_server(number)
    yield f"node {node.name} and {server_name(number)} are killed"
    node.launch()
    stage.cluster.start_server(number)
    node.wait_until_ready()


@contextmanager
def _nodes_restarted(stage: Stage, rng: random.Random) -> Iterator[str]:
    """As an upgrade does it: the next node ends when all queues can do without it."""
    for node in rng.sample(stage.nodes, len(stage.nodes)):
        stage.cluster.wait_until_spare(node)
        node.end()
        node.start()
    yield "each node was ended in order and started again"


def _network(stage: Stage) -> PrivateNetwork:
    assert stage.network is not None
    return stage.network


@contextmanager
def _node_cut_off(stage: Stage, rng: random.Random) -> Iterator[str]:
    name, network = rng.choice(NODES), _network(stage)
    network.cut([name], network.places.keys() - {name})
    yield f"node {name} is cut off"
    network.mend()


@contextmanager
def _node_cut_off_from_nodes(stage: Stage, rng: random.Random) -> Iterator[str]:
    """Servers still reach it, though it can confirm nothing."""
    name, network = rng.choice(NODES), _network(stage)
    network.cut([name], set(NODES) - {name})
    yield f"node {name} is cut off from the other nodes, but not from the servers"
    network.mend()


@contextmanager
def _node_stays_partitioned(stage: Stage, _: random.Random) -> Iterator[str]:
    """With Khepri, the node keeps the servers' connections open, and delivers nothing on them."""
    name, network = stage.node_of_receiver().name, _network(stage)
    network.cut([name], set(NODES) - {name})
    time.sleep(_DRAIN)
    stage.wait_for_messages()
    seconds = stage.operate()
    yield (
        f"node {name}, which delivers to a receiver, stays cut off from the other nodes, and an "
        f"operator's commands take {seconds:.1f} s"
    )
    network.mend()


@contextmanager
def _two_nodes_cut_apart(stage: Stage, rng: random.Random) -> Iterator[str]:
    one, other = rng.sample(NODES, 2)
    _network(stage).cut([one], [other])
    yield f"nodes {one} and {other} don't reach each other"
    _network(stage).mend()


@contextmanager
def _all_nodes_cut_apart(stage: Stage, _: random.Random) -> Iterator[str]:
    for number, name in enumerate(NODES):
        _network(stage).cut([name], NODES[number + 1 :])
    yield "no node reaches another one"
    _network(stage).mend()


@contextmanager
def _server_cut_off(stage: Stage, rng: random.Random) -> Iterator[str]:
    server = server_name(rng.randrange(SERVERS))
    names = rng.sample(NODES, rng.randint(1, len(NODES)))
    _network(stage).cut([server], names)
    yield f"{server} is cut off from {' and '.join(names)}"
    _network(stage).mend()


@contextmanager
def _server_cut_off_for_long(stage: Stage, rng: random.Random) -> Iterator[str]:
    server = server_name(rng.randrange(SERVERS))
    _network(stage).cut([server], NODES)
    yield f"{server} is cut off from all nodes"
    stage.wait_for_messages()  # while the cut lasts
    _network(stage).mend()


@contextmanager
def _all_servers_cut_off(stage: Stage, _: random.Random) -> Iterator[str]:
    _network(stage).cut(map(server_name, range(SERVERS)), NODES)
    yield "all servers are cut off from all nodes"
    _network(stage).mend()


@contextmanager
def _disk_nearly_full(stage: Stage, rng: random.Random) -> Iterator[str]:
    name = rng.choice(NODES)
    stage.disks[name].fill(left=DISK_ALARM // 2)
    yield f"the disk of node {name} is so full that it raises its alarm"
    stage.disks[name].empty()


@contextmanager
def _replicas_ended(stage: Stage, rng: random.Random) -> Iterator[str]:
    """What a full disk can do: the node goes on without its replicas of queues."""
    node = rng.choice(stage.nodes)
    stage.end_replicas(node)
    stage.wait_for_messages()  # before anybody starts the node again
    yield f"node {node.name} has lost its replicas of all queues"
    node.kill()
    node.start()


@contextmanager
def _replicas_damaged(stage: Stage, rng: random.Random) -> Iterator[str]:
    """What a full disk can do too: the node's replicas never start again."""
    node = rng.choice(stage.nodes)
    node.kill()
    stage.damage_replicas(node)
    yield f"the replicas of node {node.name} are damaged"
    node.start()


@contextmanager
def _disk_full(stage: Stage, rng: random.Random) -> Iterator[str]:
    name = rng.choice(NODES)
    stage.disks[name].fill(left=0)
    yield f"the disk of node {name} is full"
    stage.disks[name].empty()


@contextmanager
def _batch_removed(stage: Stage, rng: random.Random) -> Iterator[str]:
    """A loss on purpose, which shows what a run says of one."""
    node, queue = rng.choice(stage.nodes), RECEIVER

    async def remove() -> None:
        taken: asyncio.Queue[DeliveredMessage] = asyncio.Queue()
        connection = await aiormq.connect(node.url())
        channel = await connection.channel()
        await channel.basic_qos(prefetch_count=1)
        await channel.basic_consume(queue, taken.put, consumer_tag="remover")
        message = await taken.get()
        await channel.basic_cancel("remover")
        await channel.basic_ack(message.delivery_tag or 0)
        await channel.close()
        await connection.close()

    asyncio.run(remove())
    yield f"another program has removed a batch from queue {queue}"


KINDS: Final[Mapping[str, Kind]] = {
    "node-killed": Kind(_one_node_killed, 1, isolated=False),
    "node-stays-down": Kind(_node_stays_down, 1, isolated=False, lasts=(0, 0)),
    "leader-killed": Kind(_leader_killed, 2, isolated=False),
    "two-nodes-killed": Kind(_two_nodes_killed, 1, isolated=False),
    "server-killed": Kind(_one_server_killed, 3, isolated=False),
    "all-servers-killed": Kind(_all_servers_killed, 1, isolated=False),
    "node-and-server-killed": Kind(_node_and_server_killed, 2, isolated=False),
    "nodes-restarted": Kind(_nodes_restarted, 1, isolated=False, lasts=(0, 0)),
    "replicas-ended": Kind(_replicas_ended, 1, isolated=False, lasts=(0, 0)),
    "replicas-damaged": Kind(_replicas_damaged, 1, isolated=False, lasts=(0, 0)),
    "node-cut-off": Kind(_node_cut_off, 6, isolated=True),
    "node-cut-off-for-long": Kind(_node_cut_off, 1, isolated=True, lasts=(20, 30)),
    "node-cut-off-from-nodes": Kind(_node_cut_off_from_nodes, 6, isolated=True),
    "node-stays-partitioned": Kind(_node_stays_partitioned, 1, isolated=True, lasts=(0, 0)),
    "two-nodes-cut-apart": Kind(_two_nodes_cut_apart, 6, isolated=True),
    "two-nodes-cut-apart-for-long": Kind(_two_nodes_cut_apart, 1, isolated=True, lasts=(20, 30)),
    "all-nodes-cut-apart": Kind(_all_nodes_cut_apart, 3, isolated=True),
    "server-cut-off": Kind(_server_cut_off, 6, isolated=True),
    "server-cut-off-for-long": Kind(_server_cut_off_for_long, 1, isolated=True, lasts=(30, 45)),
    "all-servers-cut-off-for-long": Kind(_all_servers_cut_off, 1, isolated=True, lasts=(30, 45)),
    "disk-nearly-full": Kind(_disk_nearly_full, 3, isolated=True),
    "disk-full": Kind(_disk_full, 2, isolated=True),
    "batch-removed": Kind(_batch_removed, 0, isolated=False, lasts=(0, 0)),
}
