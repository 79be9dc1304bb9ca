"""Queues that lack replicas are reported, with the command that adds them.

A stand-in for the management API describes the clusters here, because each real one would need up
to five nodes. `test_rabbitmq_policies` runs the same check against a real node.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
import shlex
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest

from ciphermq.cluster.assembly import ClusterAssembly
from ciphermq.cluster.engine.monitoring import monitor
from ciphermq.cluster.engine.monitoring.management import ManagementApi, configured_api
from ciphermq.cluster.engine.monitoring.replicas import read_missing_replicas
from ciphermq.server.settings import EngineSection
from support.waiting import until_async

VHOST = "bank (eu)"


@dataclass
class DescribedCluster:
    """What the management API tells a user with the tag `management`. A letter names a node."""

    running: str = "abc"
    members: dict[str, str] = field(default_factory=dict)
    lists_queues: bool = True
    url: str = ""
    asked: list[str] = field(default_factory=list)

    @property
    def section(self) -> EngineSection:
        keys = {"kind": "rabbitmq", "vhost": VHOST, "password": "x", "management_urls": [self.url]}
        return EngineSection.model_validate(keys | {"addresses": "127.0.0.1:1"})

    @property
    def api(self) -> ManagementApi:
        found = configured_api(self.section)
        assert found is not None
        return found

    def answer(self, resource: str) -> list[object] | None:
        self.asked.append(resource)
        if resource == "vhosts":
            return [
                {"name": "other", "cluster_state": dict.fromkeys("vwxyz", "running")},
                {"name": VHOST, "cluster_state": dict.fromkeys(self.running, "running")},
            ]
        if resource == "queues" and self.lists_queues:
            replicated = [
                {"name": name, "type": "quorum", "members": list(nodes)}
                for name, nodes in self.members.items()
            ]
            return [{"name": "notices", "type": "classic"}, *replicated]
        return [] if resource.endswith("policies") else None


@pytest.fixture
async def cluster() -> AsyncIterator[DescribedCluster]:
    described = DescribedCluster()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            target = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
            found = described.answer(urlsplit(target).path.split("/")[2])
            status = 500 if found is None else 200
            writer.write(f"HTTP/1.0 {status} X\r\n\r\n{json.dumps(found)}".encode())
        except OSError, EOFError:  # the test has cancelled the monitor during a request
            pass
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        described.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield described


@pytest.mark.parametrize(
    ("running", "members", "missing_on"),
    [
        pytest.param("a", "a", "", id="one node"),
        pytest.param("abc", "abc", "", id="three nodes"),
        pytest.param("abcde", "bcd", "", id="five nodes with three replicas"),
        pytest.param("ab", "abc", "", id="a node is down"),
        pytest.param("abc", "ab", "c", id="a node was replaced"),
        pytest.param("abd", "abc", "d", id="the replaced node was not removed"),
        pytest.param("abc", "a", "bc", id="nodes joined later"),
        pytest.param("abcde", "ab", "cde", id="one of five nodes was replaced"),
    ],
)
async def test_a_queue_needs_three_replicas_or_one_on_each_running_node(
    cluster: DescribedCluster, running: str, members: str, missing_on: str
) -> None:
    cluster.running, cluster.members = running, {"old": members, "new": running[:3]}
    found = await read_missing_replicas(cluster.api)
    if missing_on:
        assert found is not None
        assert (found.queues, found.nodes) == (("old",), tuple(missing_on))
    else:
        assert found is None
    assert ("queues" in cluster.asked) == (len(running) > 1), "one node is spared the listing"


async def test_the_configuration_check_gives_the_command_for_this_vhost_alone(
    cluster: DescribedCluster,
) -> None:
    cluster.members = {f"q{number}": "ab" for number in range(2000)}
    found = await ClusterAssembly().check_config(cluster.section)
    assert not found.warnings, "a node that is down would fail `config check --strict`"
    (warning,) = found.advice
    assert "'q0'" in warning
    assert "1,997 more" in warning
    *command, pattern = shlex.split(warning.split("`")[1])
    assert command == ["rabbitmq-queues", "grow", "c", "all", "--vhost-pattern"]
    assert [each for each in (VHOST, f"{VHOST}2", "bank eu") if re.search(pattern, each)] == [VHOST]


async def test_a_server_warns_once_and_until_the_replicas_are_back(
    cluster: DescribedCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(monitor, "_POLICY_INTERVAL", 0.01)
    caplog.set_level(logging.WARNING, "ciphermq")
    cluster.members = {"orders": "ab"}
    watcher = monitor.RabbitMonitor(Mock(), dict, cluster.api, str)
    watching = asyncio.create_task(watcher.watch())
    try:
        await until_async(lambda: cluster.asked.count("queues") > 2, "several checks")
        (warning,) = watcher.warnings()
        assert "'orders'" in warning
        assert caplog.text.count("rabbitmq-queues grow") == 1

        cluster.lists_queues = False
        await until_async(lambda: watcher.warnings() != [warning], "the failed listing")
        (failure,) = watcher.warnings()
        assert failure.startswith(monitor.REPLICAS_UNREADABLE)

        cluster.lists_queues, cluster.members = True, {"orders": "abc"}
        await until_async(lambda: not watcher.warnings(), "the end of the warning")
    finally:
        watching.cancel()
        await asyncio.wait([watching])
