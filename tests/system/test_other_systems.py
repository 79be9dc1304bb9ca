"""macOS and Windows, by taking away the calls that they lack. Neither system itself is run."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from ciphermq._common import limits, system
from ciphermq._common.system.posix import syncs
from ciphermq.testing import processes
from ciphermq.testing.processes import TemporaryDeployment
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

LIKE_MACOS = Path(__file__).parents[1] / "support" / "like_macos"


@pytest.fixture
def full_syncs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Processes that the test starts are as on macOS. Each F_FULLFSYNC adds a byte to this file."""
    monkeypatch.setenv("PYTHONPATH", str(LIKE_MACOS))
    monkeypatch.setenv("FULL_SYNCS", str(tmp_path / "syncs"))
    return tmp_path / "syncs"


def python(*words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *map(str, words)],
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT,
    )


@pytest.mark.long
def test_the_demo_runs_on_simulated_macos(full_syncs: Path) -> None:
    done = python("-m", "ciphermq", "demo", "--messages", 300)
    assert done.returncode == 0, done.stdout + done.stderr
    assert full_syncs.stat().st_size


@pytest.mark.long
def test_everyday_commands_work_on_simulated_macos(
    full_syncs: Path, tmp_path: Path, free_port: int
) -> None:
    (large := tmp_path / "large").write_bytes(os.urandom(2 * limits.MIB))
    with TemporaryDeployment(
        tmp_path / "work", ["alice", "bob"], port=processes.free_port()
    ) as stage:

        def run(identity: str, *words: object) -> str:
            process = stage.start(str(words[0]), *map(str, words), identity=identity)
            assert process.wait() == 0, process.output
            return process.output

        broker = stage.broker({"CIPHERMQ_HTTP__ADDRESS": f"127.0.0.1:{free_port}"})
        stage.register("bob")
        for _ in range(3):
            before = full_syncs.stat().st_size
            run("alice", "send", "bob", large, "--whole")
            assert full_syncs.stat().st_size > before
        files = tmp_path / "files"
        row = json.loads(
            run("bob", "receive", "-n", 1, "--files", files, "--json").splitlines()[-1]
        )
        assert Path(row["file"]).read_bytes() == large.read_bytes()
        run("bob", "receive", "-n", 1, "--exec", f"cmp - {large}")
        run("bob", "receive", "-n", 1, "--exec", "true")  # it need not read its input
        stage.start("answering", "receive", "--exec", "tr a-z A-Z", "--reply", identity="bob")
        (question := tmp_path / "question").write_text("hello\n")
        assert "HELLO" in run("alice", "request", "bob", question)
        for page in ("metrics", "health/ready"):
            assert httpx.get(f"http://127.0.0.1:{free_port}/{page}", trust_env=False).is_success
        run("admin", "status")
        run("admin", "backup", stage.deployment.server, tmp_path / "backup")
        assert broker.stop() == 0
        assert "Traceback" not in broker.output
        run("admin", "restore", tmp_path / "backup", tmp_path / "restored")


@pytest.mark.parametrize(("code", "falls_back"), [(errno.ENOTSUP, True), (errno.EIO, False)])
def test_only_a_file_system_without_full_sync_gets_a_plain_one(
    monkeypatch: pytest.MonkeyPatch, code: int, falls_back: bool
) -> None:
    def failing(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    synced: list[int] = []
    monkeypatch.setattr(syncs, "_FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", failing)
    monkeypatch.setattr(os, "fsync", synced.append)
    if falls_back:
        system.sync_data(7)
    else:
        with pytest.raises(OSError, match=os.strerror(code)):
            system.sync_data(7)
    assert synced == [7] * falls_back


def test_space_is_allocated_by_writing_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate")
    (path := tmp_path / "file").write_bytes(b"kept")
    with path.open("r+b") as file:
        system.allocate(file.fileno(), 3 * limits.MIB + 1)
    assert path.read_bytes() == b"kept".ljust(3 * limits.MIB + 1, b"\0")
