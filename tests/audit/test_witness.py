"""A client's heads: later ones don't erase the evidence of earlier ones, or raise false alarms."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest

import ciphermq
from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.audit import heads
from ciphermq.audit.entries import Event, TrailHead, format_time, hash_of
from ciphermq.audit.files import TrailFiles
from ciphermq.audit.heads import keep_head, read_witness
from ciphermq.audit.verify import Verdict, verify
from ciphermq.cli.main import run
from ciphermq.client.connection import audit_witness
from ciphermq.identity.files import AUDIT_HEADS
from support.queues.broker import running_broker
from support.queues.deployment import make_deployment
from support.security.trails import rewrite

pytestmark = pytest.mark.extended

BROKER = "cmq://localhost:7443"
HOUR_MS = 3_600_000


class Watched:
    """A trail, and the file of a client that sees some of its heads."""

    def __init__(self, place: Path) -> None:
        self.directory, self.path = place / "audit", place / AUDIT_HEADS
        self.now_ms = 0

    def append(self, count: int = 1) -> TrailHead:
        files = TrailFiles(self.directory, most_bytes=2**30, keep_days=10_000)
        return files.append([Event(self.now_ms, "purged", {"by": "admin"})] * count)

    def see(self, times: int = 1, *, every_ms: int = 1) -> int:
        """The client sees so many heads; returns the last one's number."""
        for _ in range(times):
            self.now_ms += every_ms
            head = self.append(2)
            assert keep_head(self.path, head, BROKER, self.now_ms) == ""
        return head.number

    def verdict(self) -> Verdict:
        return verify(self.directory, witnesses=[read_witness(self.path)])


@pytest.fixture
def watched(tmp_path: Path) -> Watched:
    return Watched(tmp_path)


@pytest.mark.parametrize("every_ms", [1, 7 * HOUR_MS, 30 * HOUR_MS])
def test_a_rewrite_of_any_seen_entry_shows_after_later_heads(tmp_path: Path, every_ms: int) -> None:
    honest = Watched(tmp_path / "honest")
    last = honest.see(4, every_ms=every_ms)
    for number in range(2, last + 1):
        forged = Watched(shutil.copytree(tmp_path / "honest", tmp_path / str(number)))
        forged.now_ms = honest.now_ms
        rewrite(forged.directory, number, by="alice")
        newest = forged.see(3, every_ms=every_ms)
        assert verify(forged.directory, read_witness(forged.path).heads).proved == newest
        assert not forged.verdict().sound, number
    newest = honest.see(3, every_ms=every_ms)
    found = honest.verdict()
    assert (found.problems, found.proved, found.unchecked_until) == ([], newest, "")


def test_a_shortened_trail_shows_after_it_has_grown_again(watched: Watched) -> None:
    last = watched.see(3)
    (file,) = watched.directory.iterdir()
    file.write_bytes(b"".join(file.read_bytes().splitlines(keepends=True)[:2]))
    assert not watched.verdict().sound
    watched.now_ms += 1
    watched.append(last)
    watched.see(2)
    assert not watched.verdict().sound


@pytest.mark.parametrize("replaced", [False, True])
def test_invented_trails_push_no_head_out(watched: Watched, replaced: bool) -> None:
    watched.see()
    if replaced:
        shutil.rmtree(watched.directory)
    else:
        rewrite(watched.directory, 2, by="alice")
    for number in range(heads.AUDIT_HEADS):
        keep_head(watched.path, TrailHead(f"{number:032}", 1, "a" * 64), f"cmq://{number}", 5)
    assert BROKER not in {head.broker for head in read_witness(watched.path).heads}
    watched.see(2)
    assert not watched.verdict().sound


@pytest.mark.parametrize("limit", ["MAX_RUNS", "MAX_EARLIER_HEADS"])
def test_the_verdict_says_when_heads_were_dropped(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(heads, limit, 3)
    watched.see(6, every_ms=30 * HOUR_MS)
    assert len(read_witness(watched.path).earlier) == 3
    found = watched.verdict()
    assert (found.sound, found.unchecked_until) == (True, format_time(60 * HOUR_MS))


def test_removing_the_first_entries_of_a_run_hides_no_rewrite(watched: Watched) -> None:
    watched.see(6)
    (file,) = watched.directory.iterdir()
    lines = file.read_bytes().splitlines()
    files = TrailFiles(watched.directory, most_bytes=2**30, keep_days=10_000)
    trail = files.append([Event(9, "files removed", {"last": 3, "hash": hash_of(lines[2])})]).trail
    rewrite(watched.directory, 4, trail=trail)
    watched.see(3)  # the run now ends with heads of the rewritten trail
    file.write_bytes(b"".join(file.read_bytes().splitlines(keepends=True)[3:]))
    (problem,) = verify(watched.directory, witnesses=[read_witness(watched.path)]).problems
    assert "another entry" in problem


def test_a_head_takes_under_20_bytes(watched: Watched) -> None:
    watched.see(2)
    before = watched.path.stat().st_size
    watched.see(50)
    assert watched.path.stat().st_size - before < 50 * 20


def test_a_lower_head_is_an_alarm_only_if_it_was_asked_for_later(tmp_path: Path) -> None:
    path = tmp_path / AUDIT_HEADS
    lower, higher = TrailHead("0" * 32, 5, "a" * 64), TrailHead("0" * 32, 9, "b" * 64)
    assert not keep_head(path, higher, BROKER, 100, asked_ms=90)
    assert not keep_head(path, lower, BROKER, 110, asked_ms=100)
    assert keep_head(path, lower, BROKER, 110, asked_ms=101)
    # Seeing the same head again doesn't make it a recent one.
    assert not keep_head(path, higher, BROKER, 200, asked_ms=190)
    assert keep_head(path, lower, BROKER, 210, asked_ms=195)
    # Nor does a clock that was ahead.
    assert not keep_head(path, TrailHead("0" * 32, 10, "c" * 64), BROKER, now_ms() + HOUR_MS)
    assert keep_head(path, lower, BROKER, now_ms(), asked_ms=now_ms())


async def test_heads_stored_out_of_order_raise_no_false_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "AUDIT_DELAY", 0.001)
    deployment = make_deployment(tmp_path, ["worker"])
    in_thread, overtaken, numbers = audit_witness.in_thread, asyncio.Event(), []

    async def first_is_slow(function, path, head, *rest, **options):
        numbers.append(head.number)
        if len(numbers) == 1:
            await overtaken.wait()
        return await in_thread(function, path, head, *rest, **options)

    monkeypatch.setattr(audit_witness, "in_thread", first_is_slow)
    async with running_broker(deployment) as broker:

        def worker():
            return ciphermq.connect(broker.url, identity=deployment.load("worker"))

        async with worker():
            try:
                await broker.until(
                    lambda _: numbers and broker.server.audit.head.number > numbers[0]
                )
                async with worker():
                    pass
            finally:
                overtaken.set()
        assert numbers[0] < numbers[1]
        assert not [each for each in caplog.messages if "audit trail" in each]
        # A broker that really goes back is still reported.
        seen = read_witness(deployment.identity("worker") / AUDIT_HEADS).heads[-1]
        await broker.until(lambda _: now_ms() > seen.seen_ms)
        shortened = type("Shortened", (type(broker.server.audit),), {})
        shortened.head = property(lambda _: TrailHead(seen.trail, 1, "0" * 64), lambda *_: None)
        broker.server.audit.__class__ = shortened
        async with worker():
            pass
    assert len([each for each in caplog.messages if "audit trail" in each]) == 1


def test_verify_checks_every_head_in_a_folder(watched: Watched, tmp_path: Path) -> None:
    folder = tmp_path / "heads"
    folder.mkdir()
    command = ["audit", "verify", str(watched.directory), "--heads", str(folder)]

    def save(name: str) -> None:
        head = watched.append()
        kept = heads.KeptHead(head.trail, head.number, head.hash, "proxy", 0)
        (folder / name).write_bytes(heads.dump([kept]))

    watched.append()
    assert run(command) == 2
    save("monday.json")
    assert run(command) == 0
    rewrite(watched.directory, 2, by="alice")
    save("tuesday.json")
    assert run(command) == 6


@pytest.mark.parametrize(
    ("since", "hours"),
    [
        ("2026-12-21T08:00Z", [8, 9]),
        ("2026-12-21T10:00+02:00", [8, 9]),
        ("2026-12-21 03:30-05:00", [9]),
    ],
)
def test_show_since_compares_times(
    watched: Watched, capsys: pytest.CaptureFixture[str], since: str, hours: list[int]
) -> None:
    for hour in (7, 7, 8, 9):
        watched.now_ms = 1_797_811_200_000 + hour * HOUR_MS
        watched.append()
    rewrite(watched.directory, 2, time="2026-01-01T00:00:00")
    command = ["audit", "show", str(watched.directory), "--json", "--since"]
    assert run([*command, since]) == 0
    shown = [json.loads(line)["time"] for line in capsys.readouterr().out.splitlines()]
    assert shown == ["2026-01-01T00:00:00", *(f"2026-12-21T{h:02}:00:00.000Z" for h in hours)]
    assert run([*command, "21/12"]) == 2
