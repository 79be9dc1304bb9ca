"""What is missing at either end of a log stops its start, is listed, and can be accepted."""

from __future__ import annotations

import contextlib
import errno
import random
from collections.abc import Callable
from pathlib import Path
from zlib import crc32

import pytest

from ciphermq._common.limits import KIB
from ciphermq.errors import JournalDamaged, JournalFailed, PayloadDamaged
from ciphermq.server.journal import Journal, backup, removal
from ciphermq.server.journal.bounds import Bounds, BoundsFile
from ciphermq.server.journal.format import BLOCK_SIZE
from ciphermq.server.journal.repair import repair
from ciphermq.server.journal.scan import walk
from ciphermq.server.journal.segments import segment_path
from ciphermq.server.journal.tools import verify
from ciphermq.server.journal.writer import Probe, Rotate
from server.helpers.journal_harness import (
    DIRECTORY,
    Log,
    Owner,
    Threaded,
    drop_as_a_broker,
    force_zeros,
    found_on,
    open_log,
    segment_contents,
)
from support.queues.journal_faults import SimDisk, distinct
from support.waiting import TIMEOUT

BOUNDS = DIRECTORY / "bounds"
Loss = Callable[[Log], Path]
"""Damages a log; returns the file that a refusal must name."""


def deleted(*indexes: int) -> Loss:
    def lose(log: Log) -> Path:
        paths = [segment_path(DIRECTORY, log.segments[index]) for index in indexes]
        for path in paths:
            log.disk.unlink(path)
        return paths[0]

    return lose


def emptied(size: int) -> Loss:
    def lose(log: Log) -> Path:
        del log.content(-1)[size:]
        return segment_path(DIRECTORY, log.segments[-1])

    return lose


def replaced(log: Log) -> Path:
    log.content(-1)[:] = Log().content(-1)
    return segment_path(DIRECTORY, log.segments[-1])


def garbled(log: Log) -> Path:
    log.disk.content(BOUNDS)[:] = bytes(1024)
    return BOUNDS


LOSSES = {
    "oldest": deleted(0),
    "two oldest": deleted(0, 1),
    "newest": deleted(-1),
    "two newest": deleted(-2, -1),
    "both ends": deleted(0, -1),
    "all": deleted(0, 1, 2, 3),
    "newest has no bytes": emptied(0),
    "newest has only its header": emptied(BLOCK_SIZE),
    "newest is another log's": replaced,
    "bounds": garbled,
}


@pytest.mark.parametrize("stopped", [False, True])
@pytest.mark.parametrize("loss", LOSSES)
def test_a_loss_at_an_end_is_refused_listed_and_accepted(loss: str, stopped: bool) -> None:
    log = Log(stopped=stopped)
    path = LOSSES[loss](log)
    before = log.disk.contents()
    owner, message = open_log(log.disk)
    assert owner is None
    assert message.startswith(f"{path}: ")
    assert log.disk.contents() == before
    assert path in {problem.path for problem in verify(DIRECTORY, files=log.disk).problems}
    left = sum(len(group.records) for _, group in walk(log.disk, DIRECTORY, print))

    done = repair(DIRECTORY, files=log.disk)

    assert path in {problem.path for problem in done.lost}
    owner = Owner(log.disk)
    assert len(owner.written) == done.records == left
    owner.append(1, b"later", b"l" * 9000)
    owner.journal.stop()
    assert found_on(log.disk) == owner.written


def test_after_an_orderly_stop_no_end_is_unfinished() -> None:
    log = Log(stopped=True)
    path = segment_path(DIRECTORY, log.segments[-1])
    *_, (_, last) = walk(log.disk, DIRECTORY, print)
    for size in (*range(0, last.end, 97), last.start):
        disk = log.copy()
        del disk.content(path)[size:]
        assert open_log(disk)[0] is None
        found = verify(DIRECTORY, files=disk)
        assert found.problems
        assert found.torn is None


def test_after_an_orderly_stop_a_bad_last_payload_is_not_cut_off() -> None:
    log = Log(stopped=True)
    log.content(-1)[-1] ^= 1
    journal = Journal(DIRECTORY, files=log.disk, reserve=0)
    assert journal.open(lambda *_: None).records == len(log.records)
    location = log.located[log.records[-2][0]]
    assert location is not None
    with pytest.raises(PayloadDamaged):
        journal.read(location)


def with_an_unrecorded_end(disk: SimDisk) -> Owner:
    owner = Owner(disk)
    for number in range(12):
        owner.append(1, b"meta %d" % number, bytes([number + 1]) * 900)
        owner.drain()
    assert BoundsFile(disk, DIRECTORY).synced < owner.journal.stats().groups
    return owner


def probe(owner: Owner) -> None:
    owner.journal.probe()
    owner.drain()


@pytest.mark.parametrize("zeros", [0, 3000])
@pytest.mark.parametrize("damage", ["flipped", "zeroed", "cut off"])
def test_damage_before_the_recorded_end_is_never_an_unfinished_write(
    monkeypatch: pytest.MonkeyPatch, zeros: int, damage: str
) -> None:
    force_zeros(monkeypatch, zeros)
    running = SimDisk()
    owner = with_an_unrecorded_end(running)
    probe(owner)
    *_, (scan, last) = walk(running, DIRECTORY, print)
    for at in (*range(BLOCK_SIZE, last.end, 53), last.start, last.end - 1):
        disk = running.after_crash("nothing")
        content = disk.content(scan.path)
        if damage == "flipped":
            content[at] ^= 1
        else:
            content[at:] = bytes(len(content) - at) if damage == "zeroed" else b""
        found = verify(DIRECTORY, files=disk)
        assert found.problems
        assert found.torn is None
        # An owner reads every payload that its start has found.
        with pytest.raises((JournalDamaged, PayloadDamaged)):
            Owner(disk)


def test_an_idle_journal_writes_nothing() -> None:
    disk = SimDisk()
    owner = with_an_unrecorded_end(disk)
    disk.calls.clear()
    for _ in range(3):
        probe(owner)
    assert disk.calls == ["write", "sync"]


def test_the_recorded_end_is_never_in_a_segment_without_groups() -> None:
    disk = SimDisk()
    owner = with_an_unrecorded_end(disk)
    for command in (Rotate(), Probe()):
        owner.journal.stepped.queue.put(command)
    owner.drain()
    assert found_on(disk.after_crash("nothing")) == owner.written


@pytest.mark.parametrize("call", ["write", "sync"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EMFILE, errno.EIO])
def test_only_a_failing_disk_stops_a_journal_that_records_its_end(call: str, code: int) -> None:
    disk = SimDisk()
    owner = with_an_unrecorded_end(disk)
    disk.fault = lambda name, _number: OSError(code, "refused") if name == call else None
    probe(owner)
    disk.fault = None
    probe(owner)
    after = disk.after_crash("nothing")
    if code == errno.EIO:
        assert isinstance(owner.failure, JournalFailed)
    else:
        assert owner.failure is None
        assert BoundsFile(after, DIRECTORY).synced == owner.journal.stats().groups
    assert found_on(after) == owner.written


def test_a_running_journal_replaces_its_deleted_bounds() -> None:
    disk = SimDisk()
    owner = with_an_unrecorded_end(disk)
    disk.unlink(BOUNDS)
    probe(owner)
    assert BoundsFile(disk, DIRECTORY).journal_id == owner.journal.identity


def test_a_deleted_oldest_segment_is_accepted_on_a_full_disk() -> None:
    log = Log()
    deleted(0)(log)
    before = segment_contents(log.disk)
    log.disk.capacity = 0
    assert repair(DIRECTORY, files=log.disk).aside is None
    assert segment_contents(log.disk) == before
    assert found_on(log.disk)[-1] == log.records[-1]


def crashes(log: Log, work: Callable[[SimDisk], object]) -> list[SimDisk]:
    """The disk after a crash at each call of `work`, found in several ways."""
    whole = log.copy()
    work(whole)
    assert whole.calls
    found = []
    for call in range(len(whole.calls)):
        disk = log.copy()
        disk.crash_at = call
        with contextlib.suppress(JournalFailed, OSError):
            work(disk)
        ways = ("all", "nothing", *(random.Random(seed) for seed in range(6)))
        found += distinct(disk.after_crash(way) for way in ways)
    return found


@pytest.mark.parametrize("loss", ["oldest", "newest", "newest has no bytes", "bounds"])
def test_a_repair_that_crashes_while_accepting_a_loss_can_be_repeated(loss: str) -> None:
    log = Log()
    LOSSES[loss](log)
    whole = log.copy()
    repair(DIRECTORY, files=whole)
    wanted = found_on(whole)
    for disk in crashes(log, lambda disk: repair(DIRECTORY, files=disk)):
        repair(DIRECTORY, files=disk)
        assert found_on(disk) == wanted


def test_a_crash_while_a_moved_log_is_removed_is_no_loss() -> None:
    log = Log(stopped=True)
    journal = BoundsFile(log.disk, DIRECTORY).current().journal
    for disk in crashes(log, lambda disk: removal.remove(DIRECTORY, files=disk)):
        found = found_on(disk)
        assert found == log.records[len(log.records) - len(found) :]
        assert BoundsFile(disk, DIRECTORY).current().journal == journal


def test_a_crash_while_a_log_gets_or_changes_its_bounds_is_no_loss() -> None:
    older = Log()
    older.disk.unlink(BOUNDS)
    for log in (older, Log(stopped=True)):
        for disk in crashes(log, lambda disk: Owner(disk).journal.stop()):
            assert found_on(disk) == log.records
            disk.unlink(segment_path(DIRECTORY, 1))
            assert open_log(disk)[0] is None


def test_an_older_log_opens_without_space_for_its_bounds() -> None:
    log = Log()
    log.disk.unlink(BOUNDS)
    log.disk.capacity = 0
    assert found_on(log.disk) == log.records


@pytest.mark.parametrize("stopped", [False, True])
def test_what_an_older_version_has_compacted_is_no_loss(stopped: bool) -> None:
    """An older version doesn't update the bounds file."""
    log = Log(stopped=stopped)
    untouched = log.disk.contents()[BOUNDS]
    owner = Owner(log.disk)
    for _ in range(1 if stopped else 4):
        owner.append(1, b"later", b"l" * (10 if stopped else 3000))
        owner.drain()
    owner.release_before(owner.confirmed)
    assert owner.drop_oldest()
    owner.journal.close()
    log.disk.content(BOUNDS)[:] = untouched
    assert verify(DIRECTORY, files=log.disk).problems == []
    again = Owner(log.disk)
    again.journal.close()
    assert again.report.unchecked
    assert not Owner(log.disk).report.unchecked


def test_what_an_older_version_has_compacted_after_a_kill_needs_a_repair() -> None:
    """If the older version began no new segment, its compaction looks like a deletion."""
    log = Log()
    untouched = log.disk.contents()[BOUNDS]
    owner = Owner(log.disk)
    owner.append(2, b"ack")
    owner.release_before(owner.confirmed + 1)
    assert owner.drop_oldest()
    owner.journal.close()
    log.disk.content(BOUNDS)[:] = untouched
    before = segment_contents(log.disk)
    assert "older" in open_log(log.disk)[1]
    repair(DIRECTORY, files=log.disk)
    assert segment_contents(log.disk) == before
    assert found_on(log.disk)[-1] == owner.written[-1]


def test_the_bounds_file_has_the_pinned_bytes() -> None:
    disk = SimDisk()
    disk.make_directory(DIRECTORY)
    bounds = Bounds(b"J" * 16, first=2, last=3, marker=b"M" * 8, sequence=258, closed=True)
    BoundsFile(disk, DIRECTORY).write(bounds)
    numbers = [number.to_bytes(8, "big") for number in (1, 2, 3, 258)]
    body = b"CMQBNDS1" + numbers[0] + b"J" * 16 + numbers[1] + numbers[2] + b"M" * 8 + numbers[3]
    slot = (body + b"\1" + crc32(body + b"\1").to_bytes(4, "big")).ljust(512, b"\0")
    assert disk.contents()[BOUNDS] == slot + slot


def written(directory: Path) -> Threaded:
    owner = Threaded(directory)
    for _ in range(100):
        owner.journal.append(1, b"meta", bytes(3 * KIB))
    while owner.journal.pending_bytes:
        assert owner.durable.acquire(timeout=TIMEOUT)
    return owner


@pytest.mark.parametrize("index", [0, -1])
def test_neither_a_log_with_a_loss_nor_a_copy_with_one_passes(tmp_path: Path, index: int) -> None:
    written(tmp_path / "log").journal.close()
    backup.copy(tmp_path / "log", tmp_path / "copy")
    for name in ("log", "copy"):
        path = sorted((tmp_path / name).glob("segment-*"))[index]
        path.unlink()
        with pytest.raises(JournalDamaged, match=str(path)):
            backup.copy(tmp_path / name, tmp_path / f"copy of {name}")


@pytest.mark.parametrize("index", [0, -1])
def test_an_idle_journal_notices_that_an_end_is_deleted(tmp_path: Path, index: int) -> None:
    owner = written(tmp_path / "log")
    path = sorted((tmp_path / "log").glob("segment-*"))[index]
    path.unlink()
    owner.journal.probe()
    assert owner.failed.wait(TIMEOUT)
    owner.journal.close()
    assert str(path) in str(owner.failure)
    assert "journal repair" in str(owner.failure)
    assert "journal start-empty" in str(owner.failure)


def test_a_check_that_compaction_overtakes_finds_no_loss(tmp_path: Path) -> None:
    directory = tmp_path / "log"
    written(directory).journal.close()
    old = sorted(directory.glob("segment-*"))

    def compact(_done: int, _total: int) -> None:
        if old[0].exists():
            written(directory).journal.close()
            for path in old:
                drop_as_a_broker(path)

    assert verify(directory, progress=compact).problems == []
