"""Two servers on a RabbitMQ cluster of one and of three nodes: throughput and failover.

Messages of 1 KiB go from one client to another, each connected to any of the servers, as fast as
they can. In alternating rounds, a minimal client sends as many message by message, not sealed and
without TLS, to a quorum queue of the same nodes. Throughput depends on what else the machine does,
so the CPU time of all processes is reported too.

Then, with three nodes, messages are sent one at a time while each node, each server, and two nodes
at once are killed and restarted. The result is the longest gap, and whether every message arrived
exactly once.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.helpers import machine, markdown, pairs
from bench.helpers.rabbitmq import RabbitClient
from bench.topics import queue
from ciphermq.cluster.demo.cluster import SERVERS, LocalCluster
from ciphermq.cluster.demo.traffic import Traffic

PAYLOAD: Final = 1024
_CPU: Final = "_cpu_seconds_per_million"
_DOWNTIME: Final = 3.0
"""Seconds until a killed process is restarted."""
_SETTLE: Final = 4.0
_BEFORE: Final = 20
"""Messages that have come before anything is killed."""


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Measure throughput, then failover."""
    messages = min(options.messages, 100_000)
    fast, kills = {}, []
    for nodes in (1, 3):
        with ExitStack() as stack:
            here = directory / f"nodes-{nodes}"
            cluster = LocalCluster(here, stack, nodes=nodes)
            fast[f"nodes: {nodes}"] = _compare(cluster, messages, options.rounds)
            if nodes > 1:
                kills = _kills(cluster, here / "inbox")
    return {
        "measured": "messages through two servers and RabbitMQ nodes on one machine",
        "payload_bytes": PAYLOAD,
        "cores": os.cpu_count(),
        "disk": {"fdatasync_of_4096_bytes": machine.percentiles(machine.sync_times(directory))},
        "fast": fast,
        "kills": kills,
    }


def table(result: dict[str, Any]) -> str:
    """Format the measurements as the manual shows them."""

    def rates(metric: str) -> list[str]:
        return [markdown.rate(each[metric]) for each in result["fast"].values()]

    def cpu(*whose: str) -> list[str]:
        return [
            markdown.numbers((each[who + _CPU] for who in whose), " s")
            for each in result["fast"].values()
        ]

    million = "CPU time for a million messages"
    rows = [
        ["CipherMQ, confirmed", *rates("confirmed_per_second")],
        ["CipherMQ, end to end", *rates("received_per_second")],
        ["message by message, end to end", *rates("message_by_message_per_second")],
        [
            f"{million}: nodes; both servers; sender; receiver",
            *cpu("nodes", "broker", "sender", "receiver"),
        ],
        [f"{million}, message by message, all processes", *cpu("message_by_message")],
    ]
    kills = result["kills"]
    sent, lost, twice = (
        sum(each[what] for each in kills) for what in ("messages", "lost", "shown_twice")
    )
    return markdown.paragraphs(
        markdown.table(["", "one node", "three nodes"], rows),
        markdown.table(
            ["killed", "longest time without a message"],
            ([each["killed"], f"{each['longest_gap_seconds']} s"] for each in kills),
        ),
        f"Of {sent:,} messages, a receiver with an Inbox lost {lost} and handled {twice} twice.",
    )


def _compare(cluster: LocalCluster, messages: int, rounds: int) -> dict[str, Any]:
    """Alternate rounds through the servers and directly to RabbitMQ; return the medians."""
    node = cluster.nodes[0]
    ours, others = [], []
    for _ in range(rounds):
        ours.append(_fast(cluster, messages))
        straight = partial(RabbitClient, node.port, node.password, "quorum", tls=False)
        load = pairs.Load(PAYLOAD, messages)
        others.append(pairs.measure(straight, load, _nodes(cluster)))
        node.api("DELETE", "queues/%2F/bench0")
    received = _median(ours, "messages_per_second")
    alone = _median(others, "acknowledged_per_second")
    parts = [f"{who}{_CPU}" for who in ("nodes", "broker", "sender", "receiver")]
    cpu = sum(_median(ours, part) for part in parts)
    cpu_alone = sum(_median(others, f"{who}{_CPU}") for who in ("brokers", "clients"))
    return {
        "messages": messages,
        "confirmed_per_second": _median(ours, "confirmed_per_second"),
        "received_per_second": received,
        "message_by_message_per_second": round(alone),
        "times_as_many": round(received / alone, 1),
        **{part: _median(ours, part) for part in parts},
        f"all{_CPU}": round(cpu, 1),
        f"message_by_message{_CPU}": round(cpu_alone, 1),
        "times_as_many_for_the_same_cpu_time": round(cpu_alone / cpu, 1),
    }


def _median(rounds: list[dict[str, Any]], name: str) -> float:
    median: float = statistics.median(each[name] for each in rounds)
    return median


def _fast(cluster: LocalCluster, messages: int) -> dict[str, Any]:
    """Send through the servers, from one process to another."""
    return queue.between_clients(
        cluster.stage,
        [server.pid for server in cluster.servers.values()],
        "none",
        messages,
        PAYLOAD,
        url=cluster.url,
        nodes=_nodes(cluster),
    )


def _nodes(cluster: LocalCluster) -> list[int]:
    return [node.pid for node in cluster.nodes]


def _kills(cluster: LocalCluster, inbox: Path) -> list[dict[str, Any]]:
    """Send one message after the other while something is killed; return the outcome."""
    kills: dict[str, Callable[[], None]] = {
        "each of three nodes, one after the other": partial(_restart_nodes_in_turn, cluster),
        "each of two servers, one after the other": partial(_restart_servers_in_turn, cluster),
        "two of three nodes at once; the time includes their start": partial(
            _restart_nodes, cluster, 1, 2
        ),
    }
    found = []
    for name, kill in kills.items():
        with Traffic(cluster, inbox) as traffic:
            traffic.wait_for(_BEFORE)  # the first gap is measured from these messages
            kill()
            time.sleep(_SETTLE)
        found.append(
            {
                "killed": name,
                "messages": len(traffic.confirmed),
                "lost": traffic.missing,
                "shown_twice": traffic.shown_twice,
                "longest_gap_seconds": round(traffic.longest_pause, 1),
            }
        )
    return found


def _restart_servers_in_turn(cluster: LocalCluster) -> None:
    """Kill each server, so that every client loses its connection; start it after a while."""
    for number in range(SERVERS):
        cluster.kill_server(number)
        time.sleep(_DOWNTIME)
        cluster.start_server(number)


def _restart_nodes_in_turn(cluster: LocalCluster) -> None:
    """Kill each node, and so the leaders of all queues."""
    for number in range(len(cluster.nodes)):
        _restart_nodes(cluster, number)
        time.sleep(_SETTLE)


def _restart_nodes(cluster: LocalCluster, *numbers: int) -> None:
    """Kill nodes; start them again after a while."""
    for number in numbers:
        cluster.nodes[number].kill()
    time.sleep(_DOWNTIME)
    for number in numbers:
        cluster.nodes[number].start()
