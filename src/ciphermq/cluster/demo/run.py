"""Runs the demo of a cluster: kills nodes and servers in turn, and counts the messages."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from ciphermq.cluster.demo.cluster import SERVERS, LocalCluster
from ciphermq.cluster.demo.traffic import Traffic

if TYPE_CHECKING:
    from rich.console import Console

_DOWNTIME: Final = 1.0
"""Seconds until a killed process is started again."""
_MIN_KILLS: Final = 2
"""The fewest kills in a run, however slow the machine is: one server and one node."""
_MESSAGES_BETWEEN_KILLS: Final = 100
"""How many messages must arrive after a restart before the next process is killed."""


class ClusterResult(msgspec.Struct, frozen=True):
    """The counts of a finished run: what was confirmed, received, duplicated and lost."""

    confirmed: int
    received: int
    duplicates_dropped: int
    lost: int
    shown_twice: int
    kills: int
    longest_pause_seconds: float

    @classmethod
    def of(cls, traffic: Traffic, kills: int) -> ClusterResult:
        """Build the result from `traffic`, which must have ended."""
        return cls(
            confirmed=len(traffic.confirmed),
            received=len(traffic.received),
            duplicates_dropped=traffic.dropped,
            lost=traffic.missing,
            shown_twice=traffic.shown_twice,
            kills=kills,
            longest_pause_seconds=round(traffic.longest_pause, 1),
        )

    @property
    def perfect(self) -> bool:
        """Whether every confirmed message arrived exactly once."""
        return not self.lost and not self.shown_twice

    def as_dict(self) -> dict[str, Any]:
        return msgspec.structs.asdict(self)


class ClusterRun:
    """One run of the demo, with its files in `directory`."""

    def __init__(self, directory: Path, *, seconds: float, console: Console) -> None:
        """Prepare a run that keeps killing processes until `seconds` from now."""
        self._directory = directory
        self._until = time.monotonic() + seconds
        self._console = console
        self._kills = 0

    def run(self) -> ClusterResult:
        with ExitStack() as stack:
            self._say("three RabbitMQ nodes, PostgreSQL and two servers start on this machine")
            cluster = LocalCluster(self._directory, stack)
            self._say("alice sends to bob; both know the addresses of both servers")
            with Traffic(cluster, self._directory / "inbox.sqlite") as traffic:
                traffic.wait_for(_MESSAGES_BETWEEN_KILLS)
                for name, kill, start in _victims(cluster):
                    if self._kills >= _MIN_KILLS and time.monotonic() > self._until:
                        break
                    kill()
                    self._kills += 1
                    self._say(f"{name} is killed with SIGKILL, and started again")
                    time.sleep(_DOWNTIME)
                    start()
                    traffic.wait_for(_MESSAGES_BETWEEN_KILLS)
                    self._say(f"{name} serves again; bob has {len(traffic.received):,} messages")
                self._say("alice stops, and bob receives what is left")
            return ClusterResult.of(traffic, self._kills)

    def _say(self, sentence: str) -> None:
        self._console.print(f"[dim]·[/dim] {sentence}", highlight=False, soft_wrap=True)


def _victims(cluster: LocalCluster) -> Iterator[tuple[str, Callable[[], None], Callable[[], None]]]:
    """Yield the processes to kill, in order: each one's name, and how to kill and start it."""
    for number, node in enumerate(cluster.nodes):
        if number < SERVERS:
            start = partial(cluster.start_server, number)
            yield f"server {number + 1}", partial(cluster.kill_server, number), start
        yield f"RabbitMQ node {number + 1}", partial(cluster.kill_node, number), node.start
