"""Tries whether a lock in RabbitMQ could give a cluster exclusive consumers.

Three nodes have a quorum queue of ascending numbers, and a `lock_contender` each. No CipherMQ
server takes part. After each fault, the trial counts the numbers that were handled for the first
time after a higher one: an Inbox would drop duplicates, but not these.

As root, in ``tests``: ``python -m cluster.faults.lock_trial [FAULT …]``

The lock is an exclusive queue, in its most favourable form: the holder has a single consumer with a
prefetch of 16, on the lock's connection. These are the messages out of order in one run of each
fault, with RabbitMQ 3.10, ``pause_minority`` and ``net_ticktime = 10``, on a busy machine with two
cores. Newer versions of RabbitMQ were not tried.

- The holder is stopped, killed or frozen: 0. A standby took over.
- The holder's node is killed and restarted, or is cut off for 25 s: 16. RabbitMQ went on counting
  the dead consumer, and the lock's only holder later received one prefetch after a newer message.
- Two nodes can't reach each other for 25 s: 463. In two of three such partitions, RabbitMQ gave the
  lock to two connections, which both went on consuming after the partition had ended.

A standby can't simply wait until RabbitMQ counts no consumer: such a standby was still waiting two
minutes after a node was killed. The count doesn't reveal a second holder either, since both holders
were told that the queue had no consumer.
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import aiormq

from ciphermq.cluster.demo.cluster import NODES
from ciphermq.testing.rabbitmq import RabbitNode
from cluster.faults.lock_contender import QUEUE
from support.machine import isolation
from support.machine.network import PrivateNetwork

_SETTINGS: Final = {"net_ticktime": "10", "cluster_partition_handling": "pause_minority"}
_BACKLOG: Final = 8000
"""Numbers that wait when a fault begins."""
_CUT: Final = 25.0
"""Seconds that a partition lasts: long enough for the nodes to notice it."""
_TIMEOUT: Final = 120.0


class Trial:
    """The nodes and the contenders, which run until `stack` ends."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._stack = stack
        self._log = directory / "handled"
        self._log.touch()
        self._network = PrivateNetwork(NODES)
        self._nodes: dict[str, RabbitNode] = {}
        for name, place in self._network.places.items():
            first = self._nodes.get(NODES[0])
            node = RabbitNode(directory / name, name, beside=first, settings=_SETTINGS, place=place)
            stack.callback(node.stop)
            node.start()
            self._nodes[name] = node
        self._published = 0
        asyncio.run(self._fill(NODES[0]))
        self._contenders = {name: self._contend(name) for name in NODES}
        self._wait_for(100)

    async def _fill(self, name: str) -> None:
        async with aiormq.Connection(self._nodes[name].url()) as connection:
            channel = await connection.channel()
            # As the servers declare queues. Without a limit, requeued messages go to the end.
            arguments: dict[str, Any] = {"x-queue-type": "quorum", "x-delivery-limit": 2**31 - 1}
            await channel.queue_declare(QUEUE, durable=True, arguments=arguments)
            wanted = len(self._handled()) + _BACKLOG
            while self._published < wanted:
                bodies = [b"%d" % (self._published + each) for each in range(500)]
                await asyncio.gather(
                    *(channel.basic_publish(body, routing_key=QUEUE) for body in bodies)
                )
                self._published += len(bodies)

    def _contend(self, name: str) -> subprocess.Popen[bytes]:
        words = ["-m", "cluster.faults.lock_contender", name, self._nodes[name].url()]
        with self._log.open("ab") as log:
            process = subprocess.Popen([sys.executable, *words], stdout=log)
        self._stack.callback(process.kill)
        return process

    def _handled(self) -> dict[int, str]:
        """Return who has handled each number first, in the order of handling."""
        first: dict[int, str] = {}
        for name, number in map(str.split, self._log.read_text().split("\n")[:-1]):
            first.setdefault(int(number), name)
        return first

    def _wait_for(self, numbers: int) -> None:
        wanted = min(len(self._handled()) + numbers, self._published)
        deadline = time.monotonic() + _TIMEOUT
        while len(self._handled()) < wanted:
            if time.monotonic() > deadline:
                sys.exit(f"no contender has gone on within {_TIMEOUT:g} s")
            time.sleep(0.5)

    def end_holder(self, holder: str, how: signal.Signals) -> None:
        """End the holder, and start it again when another contender has taken over."""
        self._contenders[holder].send_signal(how)
        self._contenders[holder].wait()
        self._wait_for(100)
        self._contenders[holder] = self._contend(holder)

    def freeze_holder(self, holder: str) -> None:
        """Freeze the holder until another contender has taken over."""
        self._contenders[holder].send_signal(signal.SIGSTOP)
        self._wait_for(100)
        self._contenders[holder].send_signal(signal.SIGCONT)

    def kill_node(self, holder: str) -> None:
        """Kill the holder's node, and start it again when another contender has taken over."""
        self._nodes[holder].kill()
        self._wait_for(100)
        self._nodes[holder].start()

    def cut_node(self, holder: str, others: int) -> None:
        """Cut the holder's node off from so many other nodes for a while."""
        self._network.cut([holder], [name for name in NODES if name != holder][:others])
        time.sleep(_CUT)
        self._network.mend()
        for node in self._nodes.values():
            node.wait_until_ready()

    def run(self, fault: str) -> str:
        """Let a fault happen, and return who has handled which numbers."""
        before = self._handled()
        holder = before[next(reversed(before))]
        asyncio.run(self._fill(holder))
        FAULTS[fault](self, holder)
        self._wait_for(500)
        late, highest = 0, max(before)
        runs: list[tuple[str, int, int]] = []
        for number, name in list(self._handled().items())[len(before) :]:
            late += number < highest
            highest = max(highest, number)
            follows = runs and runs[-1][0] == name and runs[-1][2] == number - 1
            runs.append((name, runs.pop()[1] if follows else number, number))
        shown = ", ".join(f"{name} {first}-{last}" for name, first, last in runs[:8])
        return f"{late} out of order; {len(runs)} runs of numbers: {shown}"


FAULTS: Final[dict[str, Callable[[Trial, str], None]]] = {
    "holder-stopped": lambda trial, holder: trial.end_holder(holder, signal.SIGINT),
    "holder-killed": lambda trial, holder: trial.end_holder(holder, signal.SIGKILL),
    "holder-frozen": Trial.freeze_holder,
    "node-killed": Trial.kill_node,
    "node-cut-off": lambda trial, holder: trial.cut_node(holder, 2),
    "two-nodes-cut-apart": lambda trial, holder: trial.cut_node(holder, 1),
}


def main() -> None:
    """Try the faults that the arguments name, or each fault once."""
    if unknown := set(sys.argv[1:]) - set(FAULTS):
        sys.exit(f"no fault {min(unknown)!r}: choose from {', '.join(FAULTS)}")
    if why := isolation.isolate("cluster.faults.lock_trial", sys.argv[1:]):
        sys.exit(why)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    with ExitStack() as stack:
        trial = Trial(isolation.DIRECTORY, stack)
        for fault in sys.argv[1:] or FAULTS:
            print(f"{fault}: {trial.run(fault)}", flush=True)


if __name__ == "__main__":
    main()
