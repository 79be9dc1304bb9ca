"""What faults happen to: three RabbitMQ nodes and two servers, with messages in flight.

If this program is isolated, each node and each server is on a host of its own, and each node's data
are on a small disk of their own.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import cycle
from pathlib import Path
from typing import Final, NamedTuple

from ciphermq.cluster.demo.cluster import NODES, SERVERS, LocalCluster, server_name
from ciphermq.cluster.demo.traffic import Traffic
from ciphermq.cluster.engine.browsing.scan_locks import lock_name
from ciphermq.cluster.engine.nodes.connections import ClusterConnection, ClusterOptions
from ciphermq.errors import Refused, Unfinished, WaitTimeout
from ciphermq.testing.rabbitmq import USER, RabbitNode
from cluster.faults.disks import SmallDisk
from support.machine.network import PrivateNetwork

MB: Final = 1_000_000
DISK: Final = 300 * MB
DISK_ALARM: Final = 50 * MB
"""A node takes no messages while it has less space."""

_SETTINGS: Final = {
    # So that a cut of some seconds is a long one already: nodes disconnect from others after a
    # minute otherwise.
    "net_ticktime": "10",
    "disk_free_limit.absolute": str(DISK_ALARM),
    # It would be larger than the disk.
    "raft.wal_max_size_bytes": str(16 * MB),
}
_PAIRS: Final = (("alice", "bob", 1), ("carol", "dave", 8))
"""Sender, receiver, and how many messages may be unconfirmed."""
_BETWEEN: Final = 20
"""Messages that each receiver gets between two faults."""
_DELIVERY: Final = re.compile(r"^batch \w+ at ([\d.]+): delivered by <(.+?)>", re.MULTILINE)
"""Matches the line that `recording` logs for a delivery, with its time and node."""
_INSPECTED: Final = "inspected"
"""A queue without traffic, on which an operator works."""


class NoRecovery(Unfinished):
    """The cluster doesn't work again. For example, a full disk can damage a replica for good."""


class StageOptions(NamedTuple):
    """What a run can choose of its cluster."""

    prefixes: Sequence[Path] = ()
    """Other installations of RabbitMQ, which the nodes take round-robin."""
    partitions: str = "pause_minority"
    """RabbitMQ's ``cluster_partition_handling``."""
    pause: float = 0.005
    """Seconds between two messages of a sender."""
    timeout: float = 60.0
    """Seconds within which a node recovers by itself, and a confirmed message comes."""


class Stage:
    """One cluster, which runs until `stack` ends."""

    def __init__(
        self, directory: Path, stack: ExitStack, *, isolated: bool, options: StageOptions
    ) -> None:
        prefixes, self.timeout = options.prefixes, options.timeout
        self._directory = directory
        servers = [server_name(number) for number in range(SERVERS)]
        self.network = PrivateNetwork([*NODES, *servers]) if isolated else None
        self.disks = (
            {name: SmallDisk(directory / name / "data", DISK) for name in NODES} if isolated else {}
        )
        self.cluster = LocalCluster(
            directory,
            stack,
            clients=[name for *names, _ in _PAIRS for name in names],
            places=self.network.places if self.network else None,
            settings={**_SETTINGS, "cluster_partition_handling": options.partitions},
            server_module="cluster.faults.recording",
            prefix=next(iter(prefixes), None),
        )
        # A new node of another version may not join: it begins with other feature flags.
        for node, prefix in zip(self.nodes, cycle(prefixes), strict=False):
            if node.prefix != prefix:
                self.cluster.wait_until_spare(node)
                node.end()
                node.prefix = prefix
                node.start()
        self.traffic = [
            Traffic(
                self.cluster,
                directory / f"{receiver}.inbox",
                sender=sender,
                receiver=receiver,
                window=window,
                pause=options.pause,
            )
            for sender, receiver, window in _PAIRS
        ]

    @property
    def nodes(self) -> list[RabbitNode]:
        """The RabbitMQ nodes."""
        return self.cluster.nodes

    def leaders(self) -> list[RabbitNode]:
        """The nodes that lead the receivers' queues."""
        queues = self.nodes[0].api("GET", "queues")
        names = {
            queue.get("leader") for queue in queues if not queue["name"].startswith("ciphermq")
        }
        return [node for node in self.nodes if node.erlang_name in names]

    def node_of_receiver(self) -> RabbitNode:
        """Return the node that has made the latest delivery.

        This reads the servers' logs, because RabbitMQ's statistics are unreliable after partitions.
        """
        _, address = max(
            (float(at), address)
            for log in self._directory.glob("stage/*.log")
            for at, address in _DELIVERY.findall(log.read_text(errors="replace"))
        )
        return next(node for node in self.nodes if f"{node.place.address}:{node.port}" == address)

    def kill_during_inspection(self, node: RabbitNode) -> None:
        """Kill a node at which a queue is locked and consumed, as when a server inspects it."""

        async def inspect_and_kill() -> None:
            async with self.cluster.client("admin") as admin:
                await admin.declare_queue(_INSPECTED)
            address = node.place.address, node.port
            options = ClusterOptions((address,), user=USER, password=node.password)
            connection = ClusterConnection(options, "inspection")
            channel = await connection.channel()
            await channel.queue_declare(lock_name(_INSPECTED, 0), exclusive=True)
            await channel.basic_consume(_INSPECTED, asyncio.Queue[object]().put)
            node.kill()
            await connection.close()

        asyncio.run(inspect_and_kill())

    def operate(self) -> float:
        """Pause, resume, inspect, purge and delete a queue; return how many seconds that took."""

        async def operate() -> None:
            async with self.cluster.client("admin") as admin:
                await admin.declare_queue(_INSPECTED)
                await admin.pause_queue(_INSPECTED)
                await admin.resume_queue(_INSPECTED)
                await admin.peek(_INSPECTED)
                await admin.purge(_INSPECTED)
                await admin.delete_queue(_INSPECTED, if_unused=True)

        began = time.monotonic()
        try:
            asyncio.run(operate())
        except (Refused, WaitTimeout) as error:
            raise NoRecovery(f"an operator's command has failed: {error}") from error
        return time.monotonic() - began

    def end_replicas(self, node: RabbitNode) -> None:
        """End the node's replicas of all queues, and nothing else of it."""
        _evaluate(
            node,
            "[ra:stop_server(quorum_queues, {Name, node()})"
            " || {Name, _} <- ra_directory:list_registered(quorum_queues)]",
        )

    def damage_replicas(self, node: RabbitNode) -> None:
        """Cut off a file of each replica of a stopped node, as a full disk can."""
        files = list((self._directory / node.name / "data").rglob("quorum/*/*/config"))
        assert files
        for file in files:
            os.truncate(file, 10)

    def replace_replicas(self, node: RabbitNode) -> None:
        """Do ``rabbitmq-queues delete_member`` and ``add_member`` for each replica it lacks."""
        for queue in node.api("GET", "queues"):
            if node.erlang_name in set(queue.get("members", ())) - set(queue.get("online", ())):
                which = f'<<"{queue["vhost"]}">>, <<"{queue["name"]}">>, node()'
                _evaluate(
                    node,
                    f"catch rabbit_quorum_queue:delete_member({which}),"
                    " case erlang:function_exported(rabbit_quorum_queue, add_member, 5) of"
                    f" true -> rabbit_quorum_queue:add_member({which}, voter, 60000);"
                    f" false -> rabbit_quorum_queue:add_member({which}, 60000) end",
                )

    def wait_for_messages(self, timeout: float | None = None) -> None:
        """Return when each receiver has got some more."""
        for traffic in self.traffic:
            traffic.wait_for(_BETWEEN, timeout or 2 * self.timeout)

    def recover(self) -> list[str]:
        """Return when all nodes serve, and every queue has all its replicas.

        A node that doesn't recover by itself is started again, as an operator would do, and the
        replicas that it still lacks then are replaced. The names of those nodes are returned.
        """
        restarted: list[str] = []
        deadline = time.monotonic() + self.timeout
        # RabbitMQ's statistics of queues are some seconds old, its check of each node is exact.
        while (unhealthy := self._unhealthy()) or not all(map(self.cluster.is_spare, self.nodes)):
            ended = [node for node in unhealthy if not node.running]
            if ended or time.monotonic() > deadline:
                # After a full disk, a replica can stay behind, and no node says which.
                others = [node for node in self.nodes if node.name not in restarted]
                node = next(iter([*ended, *unhealthy, *others]), self.nodes[0])
                if len(restarted) == len(self.nodes):
                    raise NoRecovery(f"the cluster does not recover: {node.name} is unhealthy")
                node.kill()
                node.start()
                restarted.append(node.name)
                deadline = time.monotonic() + self.timeout
                self._replace_what_does_not_start(node)
            time.sleep(0.2)
        return restarted

    def _replace_what_does_not_start(self, node: RabbitNode) -> None:
        deadline = time.monotonic() + self.timeout / 3
        while node in self._unhealthy():
            if time.monotonic() > deadline:
                self.replace_replicas(node)
                return
            time.sleep(0.5)

    def restart_nodes_if_silent(self) -> list[str]:
        """Kill and start each node in turn if a receiver gets nothing; return the names of those.

        A full disk can leave replicas that count as online and store nothing. With two such nodes,
        a queue has no majority.
        """
        with suppress(WaitTimeout):
            self.wait_for_messages(self.timeout)
            return []
        for node in self.nodes:
            node.kill()
            node.start()
        return [*NODES, *self.recover()]

    def note_queues(self) -> None:
        """Write down how the nodes see their queues, for the logs."""
        for node in self.nodes:
            with suppress(OSError, Unfinished):
                queues = json.dumps(node.api("GET", "queues"), indent=1)
                (self._directory / node.name / "log" / "queues.log").write_text(queues)

    def _unhealthy(self) -> list[RabbitNode]:
        """The nodes that don't serve, that another one misses, or that lack a queue's replica."""
        unhealthy = set()
        for node in self.nodes:
            try:
                for seen in node.api("GET", "nodes"):
                    if not seen["running"]:
                        unhealthy.add(seen["name"])
                    unhealthy.update(seen.get("partitions", ()))
                for queue in node.api("GET", "queues"):
                    unhealthy.update(set(queue.get("members", ())) - set(queue.get("online", ())))
            except OSError, Unfinished:
                unhealthy.add(node.erlang_name)
        return [node for node in self.nodes if node.erlang_name in unhealthy]


def _evaluate(node: RabbitNode, expression: str) -> None:
    """Run Erlang code in a node."""
    subprocess.run(
        [
            *node.place.enter,
            "/usr/lib/erlang/bin/erl_call",
            *("-address", f"{node.place.address}:{node._distribution}"),
            *("-c", node._cookie, "-h", "faults", "-e"),
        ],
        input=f"{expression}.\n",
        text=True,
        check=True,
        stdout=subprocess.DEVNULL,
    )
