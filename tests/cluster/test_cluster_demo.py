"""``ciphermq demo --cluster`` loses nothing and leaves nothing behind."""

from __future__ import annotations

import json
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from ciphermq.cluster.demo import cluster
from ciphermq.cluster.demo.run import ClusterResult
from ciphermq.cluster.demo.traffic import Confirmation, Traffic
from ciphermq.errors import UsageError
from support.rabbit.rabbitmq import require_rabbitmq
from support.sql.postgres import required_binaries
from support.user.demo import processes_in, start
from support.waiting import TIMEOUT, scaled, until

pytestmark = pytest.mark.extended


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A directory that PostgreSQL's own user can enter, unlike `tmp_path`."""
    require_rabbitmq()
    required_binaries()
    with tempfile.TemporaryDirectory(prefix="ciphermq-test-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.mark.slow
@pytest.mark.soak  # test_servers_on_rabbitmq.py and test_rabbitmq_killed_node.py have its kills
def test_a_cluster_loses_nothing(open_directory: Path) -> None:
    process = start(open_directory, "--cluster", "--seconds", "0", "--json")
    output, errors = process.communicate(timeout=scaled(220))
    assert process.returncode == 0, errors
    assert errors == ""
    found = json.loads(output)
    assert found["confirmed"] == found["received"] > 200
    assert (found["lost"], found["shown_twice"], found["kills"]) == (0, 0, 2)
    assert list(open_directory.iterdir()) == []
    until(lambda: not processes_in(open_directory), "the end of its processes")


def test_two_signals_while_a_cluster_starts_leave_nothing(open_directory: Path) -> None:
    process = start(open_directory, "--cluster")
    until(lambda: any("rabbit" in each for each in processes_in(open_directory)), "a node")
    process.send_signal(signal.SIGINT)
    time.sleep(0.05)
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=TIMEOUT)
    assert process.returncode == 130
    assert list(open_directory.iterdir()) == []
    until(lambda: not processes_in(open_directory), "the end of its processes")


@pytest.mark.parametrize(
    ("received", "lost", "shown_twice"), [("a b c", 0, 0), ("a c", 1, 0), ("a b b c", 0, 1)]
)
def test_a_cluster_that_fails_is_noticed(
    received: str, lost: int, shown_twice: int, tmp_path: Path
) -> None:
    traffic = Traffic(None, tmp_path / "inbox")
    traffic.confirmed |= dict.fromkeys("abc", Confirmation("", 0.0))
    for text in received.split():
        traffic.note(text)
    result = ClusterResult.of(traffic, kills=2)
    assert (result.lost, result.shown_twice) == (lost, shown_twice)
    assert result.perfect is (received == "a b c")


def test_what_a_cluster_lacks_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster.rabbitmq, "SERVER", tmp_path / "nowhere")
    monkeypatch.setattr(cluster, "binaries", lambda: None)
    with ExitStack() as stack, pytest.raises(UsageError) as caught:
        cluster.LocalCluster(tmp_path, stack)
    assert "apt install rabbitmq-server postgresql" in str(caught.value)
