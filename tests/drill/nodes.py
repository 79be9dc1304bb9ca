"""The three RabbitMQ nodes of a drill on the cluster, which all its rounds share."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from itertools import count
from pathlib import Path

from ciphermq.errors import Unfinished
from ciphermq.testing.rabbitmq import USER, RabbitNode
from drill.links import Link
from drill.waiting import until


class Nodes:
    """A RabbitMQ cluster that runs until `stack` ends."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self.all: list[RabbitNode] = []
        self._rounds = count()
        for name in ("one", "two", "three"):
            node = RabbitNode(
                directory / name,
                name,
                beside=next(iter(self.all), None),
                settings={"cluster_partition_handling": "pause_minority"},
            )
            self.all.append(stack.enter_context(node))
        self.links = [Link([each.port for each in self.all], stack) for _ in range(2)]
        """Each server's link to the nodes."""

    def new_virtual_host(self) -> dict[str, str]:
        """Return the settings for its servers."""
        name, first = f"round-{next(self._rounds)}", self.all[0]
        first.api("PUT", f"vhosts/{name}", {})
        rights = dict.fromkeys(("configure", "write", "read"), ".*")
        first.api("PUT", f"permissions/{name}/{USER}", rights)
        return {
            "CIPHERMQ_ENGINE__KIND": "rabbitmq",
            "CIPHERMQ_ENGINE__VHOST": name,
            "CIPHERMQ_ENGINE__USER": USER,
            "CIPHERMQ_ENGINE__PASSWORD": first.password,
        }

    async def wait_until_spare(self, node: RabbitNode) -> None:
        """Wait until every queue has a majority without `node`."""

        def is_spare() -> bool:
            try:
                node.api("GET", "health/checks/node-is-quorum-critical")
            except Unfinished, OSError:
                return False
            return True

        await until(lambda: asyncio.to_thread(is_spare), f"a majority without node {node.name}")
