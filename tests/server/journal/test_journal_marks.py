"""Starts from a mark: what follows it is replayed, and it fits no other log."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq.errors import UsageError
from ciphermq.server.journal import Journal, Location
from ciphermq.server.journal.marks import Mark, beginnings, misfit
from ciphermq.server.journal.segments import list_segments, segment_path
from server.helpers.journal_harness import DIRECTORY, SNAPSHOT, Owner
from support.queues.journal_faults import SimDisk


class Marked:
    """A log of several segments with a mark in the middle of one."""

    def __init__(self) -> None:
        self.disk = SimDisk()
        owner = Owner(self.disk)
        for number in range(60):
            owner.append(1, b"before", bytes([number]) * 900)
            owner.drain()
        before = owner.journal.last_group
        assert before is not None
        self.mark: Mark = owner.journal.mark(before.lsn, before)
        for number in range(30):
            owner.append(2, b"after", bytes([number]) * 900)
            owner.drain()
        with pytest.raises(UsageError, match=r"record \d+"):
            owner.journal.mark(10**6, before)
        owner.journal.close()
        self.records, self.located = owner.written, owner.located

    def segment(self, index: int) -> Path:
        return segment_path(DIRECTORY, list_segments(self.disk, DIRECTORY)[index])


def test_only_what_follows_the_mark_is_replayed() -> None:
    log = Marked()
    assert misfit(log.disk, DIRECTORY, log.mark) is None
    whole = Journal(DIRECTORY, files=log.disk, reserve=0)
    whole.open(lambda *_: None)
    expected = whole.stats()
    whole.close()
    found: list[tuple[int, int, bytes, Location | None]] = []
    journal = Journal(DIRECTORY, files=log.disk, reserve=0)
    report = journal.open(lambda *record: found.append(record), resume=lambda: log.mark)
    later = [record for record in log.records if record[0] > log.mark.lsn]
    assert [record[:3] for record in found] == [record[:3] for record in later]
    assert report.since == log.mark.lsn
    snapshots = [record[0] for record in log.records if record[1] == SNAPSHOT]
    assert beginnings(log.disk, DIRECTORY, log.mark.lsn) == [
        lsn for lsn in snapshots if lsn <= log.mark.lsn
    ]
    assert f"record {log.mark.lsn}" in report.describe()
    assert journal.stats().live < expected.live
    # The owner says what it still needs of the payloads before the mark.
    for lsn, location in log.located.items():
        if location is not None and lsn <= log.mark.lsn:
            journal.count_live(location.segment, 1, location.length)
    assert journal.stats() == expected
    journal.close()


def test_a_mark_fits_no_other_log() -> None:
    def closed_changed(log: Marked) -> None:
        log.disk.content(log.segment(0))[5000] ^= 1

    def closed_longer(log: Marked) -> None:
        log.disk.content(log.segment(1)).extend(b"x")

    def missing(log: Marked) -> None:
        log.disk.unlink(log.segment(1))

    def proof_damaged(log: Marked) -> None:
        path = segment_path(DIRECTORY, log.mark.proof.segment)
        log.disk.content(path)[log.mark.proof.start + 20] ^= 1

    def all_gone(log: Marked) -> None:
        for segment in list_segments(log.disk, DIRECTORY):
            log.disk.unlink(segment_path(DIRECTORY, segment))

    for change, reason in (
        (closed_changed, "was changed or replaced"),
        (closed_longer, "was changed or replaced"),
        (missing, "segments are missing"),
        (proof_damaged, "checksum"),
        (all_gone, "segments are missing"),
    ):
        log = Marked()
        change(log)
        assert reason in (misfit(log.disk, DIRECTORY, log.mark) or "")


def test_the_oldest_segments_may_be_dropped_after_the_mark() -> None:
    log = Marked()
    log.disk.unlink(log.segment(0))
    assert misfit(log.disk, DIRECTORY, log.mark) is None
    while list_segments(log.disk, DIRECTORY)[0] <= log.mark.first:
        log.disk.unlink(log.segment(0))
    assert "not there" in (misfit(log.disk, DIRECTORY, log.mark) or "")


def test_a_group_that_proves_a_mark_is_never_cut_off() -> None:
    disk = SimDisk()
    owner = Owner(disk)
    owner.append(1, b"before", b"")
    owner.drain()
    before = owner.journal.last_group
    assert before is not None
    for number in range(6):
        owner.append(1, b"one group", bytes([number]) * 500)
    owner.drain()
    mark = owner.journal.mark(owner.written[-3][0], before)
    owner.journal.close()
    disk.content(segment_path(DIRECTORY, mark.first))[-100] ^= 1
    found: list[int] = []
    journal = Journal(DIRECTORY, files=disk, reserve=0)
    report = journal.open(lambda lsn, *_: found.append(lsn), resume=lambda: mark)
    assert report.cut is None
    assert found == [record[0] for record in owner.written[-2:]]
    journal.close()


def test_a_mark_fits_no_log_that_went_on_from_a_backup() -> None:
    """Messages of the same size, each with an acknowledgement."""
    disk = SimDisk()

    def go_on(filler: int) -> Mark:
        owner = Owner(disk)
        for _ in range(5):
            owner.append(1, b"batch", bytes([filler]) * 500)
            owner.drain()
            owner.append(2, b"ack", None)
            owner.drain()
        last = owner.journal.last_group
        assert last is not None
        mark = owner.journal.mark(last.lsn, last)
        owner.journal.close()
        return mark

    first = go_on(1)
    path = segment_path(DIRECTORY, first.proof.segment)
    backup = bytes(disk.content(path))
    lost = go_on(2)
    disk.content(path)[:] = backup
    kept = go_on(3)
    assert kept.proof == lost.proof
    assert misfit(disk, DIRECTORY, kept) is None
    assert misfit(disk, DIRECTORY, first) is None
    assert "other bytes" in (misfit(disk, DIRECTORY, lost) or "")
