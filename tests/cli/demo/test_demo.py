"""The demo tells the truth, and leaves nothing behind, however it ends."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import pytest

from ciphermq.cli.demo import run as demo_run
from ciphermq.cli.demo.run import DemoResult, DemoRun, real_lines
from ciphermq.cli.main import run
from ciphermq.crypto.keystore.files import is_elsewhere
from ciphermq.identity.files import IdentitySettings
from ciphermq.testing import processes
from support.security import softhsm
from support.suite.soak import sized
from support.user.demo import processes_in, start
from support.waiting import TIMEOUT, until

COUNT = sized(3000, soak=20_000)
MEMBERS = {
    "sent",
    "confirmed",
    "received",
    "duplicates_dropped",
    "lost",
    "checksum_equal",
    "kills",
    "messages_per_second",
}


@pytest.mark.extended
def test_the_demo_reports_no_loss_as_json_and_leaves_nothing(tmp_path: Path) -> None:
    process = start(tmp_path, "--messages", str(COUNT), "--json")
    output, errors = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 0, errors
    assert errors == ""
    found = json.loads(output)
    assert found.keys() >= MEMBERS
    assert found["sent"] == found["confirmed"] == found["received"] == COUNT
    assert found["lost"] == found["shown_twice"] == 0
    assert found["checksum_equal"] is True
    assert found["kills"] == 2
    assert found["messages_per_second"] > 0
    assert list(tmp_path.iterdir()) == []
    assert processes_in(tmp_path) == []


@pytest.mark.extended
def test_the_demo_runs_with_the_receivers_key_on_a_token(tmp_path: Path) -> None:
    """The receiver opens messages, also after a kill, with a key that never leaves the token."""
    softhsm.require()
    kept = tmp_path / "kept"
    process = start(tmp_path, "--messages", str(COUNT), "--softhsm", "--json", "--keep", str(kept))
    output, errors = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 0, errors
    found = json.loads(output)
    assert found["sent"] == found["confirmed"] == found["received"] == COUNT
    assert (found["lost"], found["shown_twice"], found["kills"]) == (0, 0, 2)
    assert found["checksum_equal"] is True
    bob = kept / "run" / "deployment" / "identities" / "bob"
    assert IdentitySettings.read(bob).custody == "pkcs11"
    (file,) = (bob / "sealing").glob("*.key")
    assert is_elsewhere(file.read_bytes())
    # The PIN is in its file, and nowhere else: in no log, no configuration, no store.
    pin = (kept / "hsm" / "pin").read_bytes().strip()
    holders = [path for path in kept.rglob("*") if path.is_file() and pin in path.read_bytes()]
    assert holders == [kept / "hsm" / "pin"]
    assert processes_in(tmp_path) == []


@pytest.mark.long
def test_the_demo_prints_a_table_and_can_keep_its_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    kept = tmp_path / "kept"
    process = start(tmp_path, "--messages", "500", "--no-kill", "--keep", str(kept))
    output, errors = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 0, errors
    for words in ("sent", "500", "lost", "equal", "ciphermq status"):
        assert words in output
    assert (kept / "received.txt").read_bytes() == (kept / "sent.txt").read_bytes()
    assert (kept / "run" / "deployment" / "server" / "config.toml").is_file()
    assert processes_in(tmp_path) == []

    # The demo refuses to overwrite an existing directory.
    assert run(["demo", "--messages", "500", "--keep", str(kept)]) == 1
    assert str(kept) in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "started"),
    [(signal.SIGINT, " receive "), (signal.SIGTERM, " server "), (signal.SIGHUP, " server ")],
)
def test_a_signal_in_the_middle_leaves_nothing(
    number: signal.Signals, started: str, tmp_path: Path
) -> None:
    process = start(tmp_path)
    until(lambda: any(started in each for each in processes_in(tmp_path)), started)
    process.send_signal(number)
    process.communicate(timeout=TIMEOUT)
    assert process.returncode == 130
    assert list(tmp_path.iterdir()) == []
    # The kernel kills a process that was still starting a moment later, so wait for that.
    until(lambda: not processes_in(tmp_path), "the end of its processes")


def test_a_process_is_killed_after_ctrl_c_has_interrupted_a_poll(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(processes, "STOP_TIMEOUT", 0.1)
    with subprocess.Popen(["sleep", "600"]) as process, process._waitpid_lock:
        processes.kill_and_wait(process)
    assert process.returncode == -signal.SIGKILL


@pytest.mark.long
def test_a_killed_demo_leaves_no_process(tmp_path: Path) -> None:
    process = start(tmp_path)
    until(lambda: any(" receive " in each for each in processes_in(tmp_path)), "a receiver")
    process.kill()
    process.communicate(timeout=TIMEOUT)
    until(lambda: not processes_in(tmp_path), "the end of its processes")


def compare(tmp_path: Path, received: bytes) -> DemoResult:
    """Return the demo's verdict on this output, if the lines ``a b c`` were sent."""
    from rich.console import Console

    demo = DemoRun(tmp_path, 3, kill=False, console=Console(quiet=True))
    (tmp_path / "sent.txt").write_bytes(b"a\nb\nc\n")
    (tmp_path / "received.txt").write_bytes(received)
    return demo._compare([b"a\n", b"b\n", b"c\n"], confirmed=3, dropped=0, took=1.0)


@pytest.mark.parametrize(
    ("received", "lost", "shown_twice", "equal"),
    [
        (b"a\nb\nc\n", 0, 0, True),
        (b"a\nc\n", 1, 0, False),
        (b"a\nb\nb\nc\n", 0, 1, False),
        (b"a\nc\nb\n", 0, 0, False),
        (b"a\nb\nX\n", 1, 1, False),
        (b"", 3, 0, False),
    ],
)
def test_lost_duplicate_and_reordered_lines_are_noticed(
    received: bytes, lost: int, shown_twice: int, equal: bool, tmp_path: Path
) -> None:
    outcome = compare(tmp_path, received)
    assert (outcome.lost, outcome.shown_twice, outcome.checksum_equal) == (lost, shown_twice, equal)
    assert outcome.perfect is (received == b"a\nb\nc\n")


def test_a_loss_shows_in_the_table_and_the_exit_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(DemoRun, "run", lambda _: compare(tmp_path, b"a\nb\nb\n"))
    assert run(["demo"]) == 1
    assert "DIFFERENT" in capsys.readouterr().out


def test_the_lines_are_this_machines_own() -> None:
    lines, source = real_lines(5000)
    assert len(lines) == 5000
    assert all(line.endswith(b"\n") and line.count(b"\n") == 1 for line in lines)
    assert source


@pytest.mark.extended
def test_pythons_library_is_there_when_nothing_else_is(monkeypatch: pytest.MonkeyPatch) -> None:
    glob = Path.glob

    def library_only(path: Path, pattern: str, **options):
        return iter(()) if pattern in {"*", "*.list"} else glob(path, pattern, **options)

    monkeypatch.setattr(demo_run.Path, "glob", library_only)
    lines, source = real_lines(100_000)
    assert "Python" in source
    assert len(lines) == 100_000


@pytest.mark.parametrize("words", [["--cluster", "--messages", "5"], ["--seconds", "5"]])
def test_an_option_of_the_other_demo_is_refused(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["demo", *words]) == 2
    assert words[-2] in capsys.readouterr().err
