"""Files of any size by the commands, and what is left when either end is killed in the middle."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from ciphermq._common import limits
from ciphermq.cli.main import run
from ciphermq.testing.processes import CommandProcess
from cli.live import broker, deployment, receive, send
from cli.stored import run_json
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

__all__ = ["broker", "deployment"]

MIB = 1 << 20
CHUNKS = 9
"""How many chunks the scan has."""
Capture = pytest.CaptureFixture[str]


@pytest.fixture
def scan(tmp_path: Path) -> Path:
    path = tmp_path / "scan"
    path.write_bytes(os.urandom(8 * MIB + 3))
    return path


def chunks(broker: Broker) -> int:
    """Return how many chunks the broker stores."""
    names = [name for name in broker.engine.queue_names() if "/payload-" in name]
    return sum(sum(broker.queue(name)) for name in names)


def killed_when(process: CommandProcess, condition: Callable[[], bool]) -> None:
    """Kill the process as soon as `condition` holds. Fail if the process ends first."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert process.running, process.output
        assert time.monotonic() < deadline, process.output
        time.sleep(0.001)
    process.kill()


def test_a_file_comes_out_as_it_went_in(
    broker: Broker, scan: Path, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    scan.write_bytes(os.urandom(2 * MIB))
    for _ in range(2):
        assert run_json(capsys, "send", "bob", scan, "--whole", "-i", "alice")[1]["messages"] == 1
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Thread(target=lambda: pipe.write_bytes(scan.read_bytes()))
    writer.start()
    assert send("bob", pipe, "--whole") == 0
    writer.join()
    monkeypatch.setattr(limits, "PAYLOAD_IN_MEMORY", MIB)
    assert receive("-n", "1", "--raw", "--to", tmp_path / "out") == 0
    assert receive("-n", "1", "--exec", f"cat > {tmp_path}/exec") == 0
    capsys.readouterr()
    assert receive("-n", "1", "--json", "--files", tmp_path / "files") == 0
    row = json.loads(capsys.readouterr().out)
    assert row["file"] == str(tmp_path / "files" / row["id"])
    for path in ("out", "exec", row["file"]):
        assert (tmp_path / path).read_bytes() == scan.read_bytes()
    assert list((tmp_path / "files").iterdir()) == [Path(row["file"])]


def test_a_large_payload_stays_queued_without_files(
    broker: Broker, scan: Path, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert send("bob", scan, "--whole") == 0
    monkeypatch.setattr(limits, "PAYLOAD_IN_MEMORY", MIB)
    assert receive("-n", "1") == 2
    assert "--files DIR" in capsys.readouterr().err
    broker.run(broker.reaches("bob", 1, 0))


def test_a_killed_sender_resumes_with_the_same_file_only(
    deployment: Deployment, broker: Broker, scan: Path, tmp_path: Path
) -> None:
    words = ["send", "bob", str(scan), "--whole"]
    environment = {
        "CIPHERMQ_URL": broker.url,
        "CIPHERMQ_IDENTITY": str(deployment.identity("alice")),
    }
    process = CommandProcess("sender", words, log=tmp_path / "log", environment=environment)
    killed_when(process, lambda: chunks(broker) >= 3)
    before = broker.counter("publishes")
    assert run([*words, "--identity", "alice"]) == 0
    assert broker.counter("publishes") - before <= CHUNKS + 1 - 3
    process = CommandProcess("sender", words, log=tmp_path / "log", environment=environment)
    killed_when(process, lambda: chunks(broker) >= CHUNKS + 2)
    with scan.open("r+b") as changed:
        changed.write(b"other")
    assert run([*words, "--identity", "alice"]) == 0
    assert chunks(broker) == 2 * CHUNKS
    assert receive("--raw", "--to", tmp_path / "out") == 0
    with (tmp_path / "out").open("rb") as received:
        first, second = received.read(8 * MIB + 3), received.read()
    assert second == scan.read_bytes()
    assert second[5:] == first[5:]


def test_a_killed_receiver_resumes(
    deployment: Deployment, broker: Broker, scan: Path, tmp_path: Path, capsys: Capture
) -> None:
    assert send("bob", scan, "--whole") == 0
    words = ["receive", "--files", str(tmp_path / "files"), "--inbox", str(tmp_path / "inbox")]
    words += ["--to", str(tmp_path / "out"), "-n", "1"]
    environment = {
        "CIPHERMQ_URL": broker.url,
        "CIPHERMQ_IDENTITY": str(deployment.identity("bob")),
    }

    def written() -> int:
        return sum(each.stat().st_size for each in (tmp_path / "files").glob("*"))

    process = CommandProcess("receiver", words, log=tmp_path / "log", environment=environment)
    killed_when(process, lambda: written() >= 2 * MIB)
    (part,) = (tmp_path / "files").iterdir()
    assert part.suffix == ".part"
    status, _ = run_json(capsys, *words, "-i", "bob")
    assert status == 0
    (row,) = map(json.loads, (tmp_path / "out").read_text().splitlines())
    assert Path(row["file"]).read_bytes() == scan.read_bytes()
    assert list((tmp_path / "files").iterdir()) == [Path(row["file"])]
    assert chunks(broker) == 0
