"""The audit trail: its format, its chain over rotation, crashes and full disks, and its proof."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import resource
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.audit.entries import AUDIT_LINE, Event, TrailHead, make_line
from ciphermq.audit.files import TrailFiles
from ciphermq.audit.heads import AUDIT_HEADS, KeptHead, dump, keep_head, read_witness
from ciphermq.audit.trail import AUDIT_BURST, Trail
from ciphermq.audit.verify import Verdict, verify
from ciphermq.errors import AuditError
from support.waiting import TIMEOUT

VECTORS = json.loads(Path(__file__).parents[1].joinpath("vectors/audit.json").read_text())
BROKER = "cmq://localhost:7443"
DAY_MS = 86_400_000


def kept(head: TrailHead, broker: str = BROKER) -> KeptHead:
    return KeptHead(head.trail, head.number, head.hash, broker, 0)


def lines(directory: Path) -> list[dict[str, Any]]:
    return [
        json.loads(line)
        for path in sorted(directory.glob("audit-*.jsonl"))
        for line in path.read_text().splitlines()
    ]


def events(*names: str, at_ms: int = 0) -> list[Event]:
    return [Event(at_ms, name, {}) for name in names]


@pytest.fixture
def files(tmp_path: Path) -> TrailFiles:
    return TrailFiles(tmp_path / "audit", most_bytes=limits.AUDIT_BYTES, keep_days=400)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "audit"


# --- the format ------------------------------------------------------------------------------


def test_lines_are_those_of_the_vectors() -> None:
    previous = ""
    for vector in VECTORS:
        members = json.loads(vector["line"])
        assert members["previous"] == previous
        assert hashlib.sha256(vector["line"].encode()).hexdigest() == vector["sha256"]
        previous = vector["sha256"]
    first = json.loads(VECTORS[0]["line"])
    made = make_line(1, 1_797_840_000_001, "", first["event"], {"trail": first["trail"]})
    assert made.decode() == VECTORS[0]["line"]


def test_what_peers_choose_stays_in_its_line_and_place() -> None:
    forged = '"}\n{"number":1,"event":"forged\u2028\x1b[2J'
    line = make_line(7, 0, "", "refused", {"reason": forged, "number": 99, "passphrase": "secret"})
    assert line.isascii()
    assert b"\n" not in line
    members = json.loads(line)
    assert (members["number"], members["number_"], members["reason"]) == (7, 99, forged)
    assert "secret" not in line.decode()


def test_a_monstrous_entry_loses_its_details() -> None:
    details = {"by": "admin", "routing_keys": ["x" * 1000] * 100}
    line = make_line(1, 0, "", "bound", details)
    assert len(line) < AUDIT_LINE
    assert json.loads(line)["left_out_bytes"] > 100_000


# --- the files -------------------------------------------------------------------------------


def test_a_trail_goes_on_after_a_restart(directory: Path) -> None:
    for name in ("one", "two"):
        files = TrailFiles(directory, most_bytes=limits.AUDIT_BYTES, keep_days=400)
        head = files.append(events(name))
    assert [line["event"] for line in lines(directory)] == ["trail begun", "one", "two"]
    found = verify(directory, [kept(head)])
    assert (found.problems, found.proved, found.last) == ([], 3, 3)


def test_files_are_changed_and_removed_without_breaking_the_chain(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.audit.files.AUDIT_FILE", 2000)
    files = TrailFiles(directory, most_bytes=6000, keep_days=400)
    heads = [files.append(events(f"event {number}")) for number in range(100)]
    names = sorted(path.name for path in directory.iterdir())
    assert 2 <= len(names) <= 5
    assert names[0] != "audit-000000000001.jsonl"
    found = verify(directory, [kept(heads[-1]), kept(heads[0])])
    assert found.problems == []
    assert (found.first > 1, found.proved) == (True, heads[-1].number)
    assert found.first <= found.removed_by <= found.last
    # Somebody else removes one more: no entry says so.
    (directory / names[0]).unlink()
    assert "missing" in verify(directory).problems[0]


def test_old_entries_go_even_from_a_quiet_trail(directory: Path) -> None:
    files = TrailFiles(directory, most_bytes=limits.AUDIT_BYTES, keep_days=12)
    for day in range(40):
        files.append(events(f"day {day}", at_ms=day * DAY_MS))
        newest = max(directory.iterdir())
        os.utime(newest, (day * 86_400, day * 86_400))
    days = [line["event"] for line in lines(directory) if line["event"].startswith("day")]
    assert (days[-1], len(days)) == ("day 39", 13)
    assert verify(directory).problems == []


def test_a_clock_that_jumps_ahead_removes_nothing(files: TrailFiles, directory: Path) -> None:
    for name, ahead_days in (("before", 0), ("ahead", 800), ("corrected", 0)):
        files.append(events(name, at_ms=now_ms() + ahead_days * DAY_MS))
    assert verify(directory).first == 1
    # The file that was begun in the future is not written to until then.
    assert len(list(directory.iterdir())) == 3


def test_an_unfinished_line_is_cut_off(files: TrailFiles, directory: Path) -> None:
    files.append(events("one"))
    path = next(directory.iterdir())
    with path.open("ab") as file:
        file.write(b'{"number":3,"ti')
    again = TrailFiles(directory, most_bytes=limits.AUDIT_BYTES, keep_days=400)
    again.append(events("two"))
    assert [line["event"] for line in lines(directory)] == ["trail begun", "one", "two"]
    assert verify(directory).problems == []


def test_a_copy_may_end_within_a_line(files: TrailFiles, directory: Path) -> None:
    """As a crash or a copy of a running broker's trail leaves it."""
    head = files.append(events("one"))
    path = next(directory.iterdir())
    whole = path.read_bytes()
    path.write_bytes(whole + b'{"number":3,"ti')
    found = verify(directory, [kept(head)])
    assert (found.problems, found.proved, found.last, found.incomplete) == ([], 2, 2, 15)
    path.write_bytes(whole + b"x" * 100_000 + b"\n")
    assert "no entry" in verify(directory).problems[0]


def test_a_damaged_end_is_put_aside_and_recorded(files: TrailFiles, directory: Path) -> None:
    head = files.append(events("one", "two", "three"))
    path = next(directory.iterdir())
    path.write_bytes(path.read_bytes().replace(b'"two"', b'"TWO"'))
    again = TrailFiles(directory, most_bytes=limits.AUDIT_BYTES, keep_days=400)
    again.append(events("four"))
    told = next(line for line in lines(directory) if line["event"] == "damaged end put aside")
    assert "three" in (directory / told["file"]).read_text()
    assert "another entry 4" in verify(directory, [kept(head)]).problems[0]


def test_two_processes_write_one_trail(directory: Path) -> None:
    both = [TrailFiles(directory, most_bytes=limits.AUDIT_BYTES, keep_days=400) for _ in range(2)]

    def write(files: TrailFiles, name: str) -> None:
        for _ in range(50):
            files.append(events(name))

    threads = [
        threading.Thread(target=write, args=(files, name))
        for files, name in zip(both, ("old", "new"), strict=True)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    found = verify(directory)
    assert (found.problems, found.last) == ([], 101)


# --- what a kept head proves -----------------------------------------------------------------


def rewritten(directory: Path, names: list[str]) -> None:
    """The trail written anew by somebody who knows the format, under its own name."""
    trail = lines(directory)[0]["trail"]
    path = next(directory.iterdir())
    previous, text = "", b""
    for number, name in enumerate(["trail begun", *names], 1):
        details = {"trail": trail} if number == 1 else {}
        line = make_line(number, 0, previous, name, details)
        previous = hashlib.sha256(line).hexdigest()
        text += line + b"\n"
    path.write_bytes(text)


@pytest.mark.parametrize(
    ("names", "says"),
    [
        (["one", "two"], "the trail ends with 3: it was shortened"),
        (["one", "TWO", "three"], "another entry 4: the trail was rewritten"),
    ],
)
def test_a_stored_head_exposes_a_rewritten_trail(
    files: TrailFiles, directory: Path, names: list[str], says: str
) -> None:
    head = files.append(events("one", "two", "three"))
    rewritten(directory, names)
    assert verify(directory).problems == []  # without a stored head, the chain looks sound
    assert says in verify(directory, [kept(head)]).problems[0]


def test_a_stored_head_exposes_a_replaced_trail(files: TrailFiles, directory: Path) -> None:
    before = kept(files.append(events("one")))
    next(directory.iterdir()).unlink()
    after = kept(files.append(events("one")))
    assert "another trail" in verify(directory, [before, after]).problems[0]
    elsewhere = verify(directory, [kept(before, "cmq://another:7443"), after])
    assert (elsewhere.problems, elsewhere.other_trails) == ([], 1)


def test_verify_finds_a_changed_or_removed_entry(files: TrailFiles, directory: Path) -> None:
    files.append(events("one", "two", "three"))
    path = next(directory.iterdir())
    whole = path.read_bytes().splitlines(keepends=True)
    for damaged, says in (
        ([whole[0], whole[2], whole[3]], "entry 1 is followed by entry 3"),
        ([whole[0], whole[1].replace(b"one", b"two"), *whole[2:]], "does not follow from entry 2"),
        ([whole[0], b"\0\xff\n", *whole[1:]], "a line that is no entry"),
        ([whole[0], b"[" * 100_000 + b"\n", *whole[1:]], "a line that is no entry"),
    ):
        path.write_bytes(b"".join(damaged))
        assert says in " ".join(verify(directory).problems)


def test_verifying_a_missing_trail_is_an_error(tmp_path: Path) -> None:
    for place in (tmp_path, tmp_path / "missing"):
        with pytest.raises(AuditError, match="audit trail"):
            verify(place)


def test_a_url_of_several_servers_can_have_heads_of_several_trails(
    files: TrailFiles, tmp_path: Path
) -> None:
    """Such heads don't identify their server, so another trail's head shows no replacement.

    The heads of this trail are still checked.
    """
    ours, others = files.append(events("one", "two")), TrailHead("1" * 32, 7, "a" * 64)
    both = [kept(ours, "cmq://a,b"), kept(others, "cmq://a,b")]
    found = verify(tmp_path / "audit", both)
    assert (found.problems, found.proved, found.other_trails) == ([], ours.number, 1)
    longer = KeptHead(ours.trail, ours.number + 1, "a" * 64, "cmq://a,b", 0)
    assert "shortened" in verify(tmp_path / "audit", [longer]).problems[0]

    path = tmp_path / "audit-heads.json"
    path.write_bytes(dump([longer, kept(others, "cmq://a,b")]))
    assert "had entry" in keep_head(path, ours, "cmq://a", 1)
    path.write_bytes(dump(both))
    assert keep_head(path, ours, "cmq://a", 1) == ""
    assert keep_head(path, others, "cmq://b", 1) == ""
    assert [head.broker for head in read_witness(path).heads] == ["cmq://a", "cmq://b"]
    assert "it is a new one" in keep_head(path, TrailHead("2" * 32, 1, "a" * 64), "cmq://b", 2)


def test_a_client_keeps_the_newest_head(tmp_path: Path) -> None:
    path = tmp_path / "audit-heads.json"
    first, second = TrailHead("0" * 32, 5, "a" * 64), TrailHead("0" * 32, 9, "b" * 64)
    assert keep_head(path, second, BROKER, 1) == ""
    assert keep_head(path, first, BROKER, 2) == "it ends with entry 5, and had entry 9 before"
    other = TrailHead("0" * 32, 9, "c" * 64)
    assert keep_head(path, other, BROKER, 3) == "its entry 9 is not the one it had before"
    assert read_witness(path).heads == [KeptHead("0" * 32, 9, "b" * 64, BROKER, 1)]
    assert "it is a new one" in keep_head(path, TrailHead("1" * 32, 1, "a" * 64), BROKER, 4)
    for number in range(100):
        keep_head(path, TrailHead(f"{number:032}", 1, "a" * 64), f"cmq://{number}", 5)
    assert len(read_witness(path).heads) == AUDIT_HEADS
    path.write_text("{")
    with pytest.raises(AuditError, match="read"):
        read_witness(path)


# --- who writes, and how much ------------------------------------------------------------------


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def make_trail(directory: Path) -> Iterator[Callable[..., Trail]]:
    made: list[Trail] = []

    def make(**options: Any) -> Trail:
        made.append(Trail(directory, **options))
        made[-1].start()
        return made[-1]

    yield make
    for trail in made:
        trail.close()


def closed(trail: Trail, directory: Path) -> Verdict:
    trail.close()
    return verify(directory)


def test_unauthenticated_peers_are_aggregated_and_bounded(
    make_trail: Callable[..., Trail], directory: Path
) -> None:
    trail = make_trail(monotonic=Clock())
    for number in range(20_000):
        address = f"198.51.{number % 5000 // 250}.{number % 250}"
        trail.note_unauthenticated("connection refused", address, reason="full")
    assert closed(trail, directory).problems == []
    found = [line for line in lines(directory) if line["event"] == "connection refused"]
    assert sum(line["count"] for line in found) == 20_000
    assert len(found) == AUDIT_BURST + 1
    assert found[-1]["address"] == "others"


def test_a_client_is_summed_up_once_it_goes_too_far(
    make_trail: Callable[..., Trail], directory: Path
) -> None:
    clock = Clock()
    trail = make_trail(monotonic=clock)
    for _ in range(500):
        trail.note_client("connected", "alice")
    trail.note_client("connected", "bob")
    for _ in range(500):
        trail.note("purged", by="admin")
    clock.now += 180
    for _ in range(3):
        trail.note_client("disconnected", "alice")
    closed(trail, directory)
    found = lines(directory)
    alice = [line for line in found if line.get("by") == "alice"]
    assert sum(line.get("count", 1) for line in alice) == 503
    assert len(alice) == AUDIT_BURST + 1 + 3
    assert sum(line.get("by") == "bob" for line in found) == 1
    assert sum(line["event"] == "purged" for line in found) == 500


def test_a_full_disk_costs_entries_and_says_so(
    make_trail: Callable[..., Trail],
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A file may grow to so many bytes only, which is as good as a disk that is full."""
    monkeypatch.setattr(limits, "AUDIT_DELAY", 0.001)
    monkeypatch.setattr("ciphermq.audit.trail.AUDIT_RETRY", 0.01)
    monkeypatch.setattr("ciphermq.audit.trail.AUDIT_WAITING", 50)
    tried, failed = threading.Event(), threading.Event()
    append = TrailFiles.append

    def watched(self: TrailFiles, waiting: list[Event]) -> TrailHead:
        try:
            return append(self, waiting)
        except OSError:
            failed.set()
            raise
        finally:
            tried.set()

    monkeypatch.setattr(TrailFiles, "append", watched)
    trail = make_trail()
    trail.note("before")
    assert tried.wait(TIMEOUT)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (300, before[1]))
    try:
        for _ in range(200):
            trail.note("meanwhile")
        assert failed.wait(TIMEOUT)
        for _ in range(200):
            trail.note("meanwhile")
        while not trail.stats()["failure"]:
            time.sleep(0.001)  # the thread says so a moment later
        assert "large" in str(trail.stats()["failure"])
        assert trail.head is not None
        assert trail.head.number == 2
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert closed(trail, directory).problems == []
    found = lines(directory)
    lost = sum(line["count"] for line in found if line["event"] == "entries lost")
    assert lost >= 300
    assert lost + sum(line["event"] == "meanwhile" for line in found) == 400
    assert trail.stats()["failure"] == ""
    assert ("ciphermq.audit", logging.ERROR) in {each[:2] for each in caplog.record_tuples}


def test_the_trail_goes_on_after_a_bug_and_counts_its_loss(make_trail, directory, monkeypatch):
    trail = make_trail()
    failed = threading.Event()

    def fail(events):
        failed.set()
        raise ZeroDivisionError

    with monkeypatch.context() as patch:
        patch.setattr(trail._files, "append", fail)
        trail.note("meanwhile")
        assert failed.wait(TIMEOUT)
    trail.note("afterwards")
    assert closed(trail, directory).problems == []
    assert {"afterwards", "entries lost"} <= {line["event"] for line in lines(directory)}
