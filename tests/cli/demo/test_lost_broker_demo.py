"""``ciphermq demo --lose-broker``: every effect happens once, though the broker loses all twice."""

from __future__ import annotations

import json
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from ciphermq.cli.demo.lost_broker import check_payments
from ciphermq.cli.main import run
from support.sql.postgres import required_binaries
from support.suite.soak import sized
from support.user.demo import ELSEWHERE


@pytest.fixture
def directory() -> Iterator[Path]:
    """Unlike `tmp_path`, it lets in the user that PostgreSQL runs as."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o711)
        yield Path(name)


def processes_logging_in(directory: Path) -> list[str]:
    """Find processes by their standard output, since a forked one has its parent's arguments."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or is another user's
            if (process / "fd/1").readlink().is_relative_to(directory):
                found.append(process.name)
    return found


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_every_effect_happens_once(
    database: str,
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """The demo runs in this process, so that `support.suite.preloading` forks its processes."""
    kept, more = directory / "kept", []
    if database == "postgres":
        required_binaries()
        more = ["--postgres"]
    count = sized(1000, soak=100_000)
    more += ["--messages", str(count)]
    for name, value in {**ELSEWHERE, "TMPDIR": str(directory)}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    status = run(["demo", "--lose-broker", "--json", "--keep", str(kept), *more])
    output, errors = capfd.readouterr()
    assert (status, errors) == (0, "")
    found = json.loads(output)
    assert found["sent"] == found["payments"] == count
    assert [found[each] for each in ("lost", "twice", "wrong", "without_receipt")] == [0] * 4
    assert (found["kills"], found["deletions"]) == (11, 2)
    assert found["deleted_messages"] >= count // 5
    assert "store id has changed" in (kept / "run" / "worker-1.log").read_text()
    assert processes_logging_in(directory) == []
    if database == "sqlite":  # not by the demo's own comparison
        with closing(sqlite3.connect(kept / "billing.sqlite")) as db:
            paid = [line for (line,) in db.execute("SELECT line FROM payments ORDER BY number")]
        assert b"".join(paid) == (kept / "sent.txt").read_bytes()


@pytest.mark.parametrize(
    ("paid", "faults"),
    [
        ("1b 0a 2c", (0, 0, 0)),
        ("0a 2c", (1, 0, 0)),
        ("0a 1b 1b 1b 2c", (0, 2, 0)),
        ("0a 1x 2c 3d", (1, 0, 2)),
        ("", (3, 0, 0)),
    ],
)
def test_lost_repeated_and_changed_payments_are_noticed(paid: str, faults: tuple[int, ...]) -> None:
    rows = [(int(each[0]), each[1].encode(), "worker") for each in paid.split()]
    check = check_payments([b"a", b"b", b"c"], rows)
    assert (check.lost, check.twice, check.wrong) == faults


@pytest.mark.parametrize(
    "words",
    [
        ["--postgres"],
        ["--lose-broker", "--no-kill"],
        ["--lose-broker", "--softhsm"],
        ["--cluster", "--lose-broker"],
        ["--lose-broker", "--messages=99"],
    ],
)
def test_an_option_that_does_not_fit_is_refused(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["demo", *words]) == 2
    assert words[-1].partition("=")[0] in capsys.readouterr().err
