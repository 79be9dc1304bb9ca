"""The journal's recorded end is compared with the disk, whenever it is written and at the end."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ciphermq.server.journal import bounds
from ciphermq.server.journal.scan import ScannedGroup, walk
from ciphermq.server.journal.segments import list_segments
from simulation.features import Feature
from simulation.ledger import Ledger
from simulation.promises import breach_of, with_any_broker
from support.queues.journal_faults import SimDisk

_JOURNAL: Final = Path("/simulated/journal")


@dataclass
class RecordedEnds:
    """Where the file `bounds` and the synced segments have disagreed."""

    ahead: list[str] = field(default_factory=list)
    behind: list[str] = field(default_factory=list)


class RecordedEnd(Feature):
    share = 0.3

    def prepare(self) -> None:
        self.world.drive.on_write = self._written

    def _written(self, path: Path) -> None:
        """Assume the worst power cut: the new bounds reach the disk, and no other unsynced byte."""
        if path != _JOURNAL / bounds.NAME:
            return
        drive = self.world.drive
        recorded = bounds.BoundsFile(drive.copy(synced_only=False), _JOURNAL)
        synced = drive.copy(synced_only=True)
        gaps = recorded.missing_at_end(list_segments(synced, _JOURNAL), _last_group(synced))
        self.world.ledger.record(RecordedEnds).ahead += [gap.reason for gap in gaps]
        self.world.timeline.counts["recorded ends compared with the disk"] += 1

    async def conclude(self) -> None:
        drive = self.world.drive
        end = _last_group(drive.copy(synced_only=True))
        await asyncio.sleep(2 * bounds.RECORD_EVERY)
        recorded = bounds.BoundsFile(drive.copy(synced_only=True), _JOURNAL).synced
        if end is not None and recorded < end.sequence:
            problem = f"group {end.sequence} is synced, but the recorded end stays at {recorded}"
            self.world.ledger.record(RecordedEnds).behind.append(problem)


def _last_group(disk: SimDisk) -> ScannedGroup | None:
    groups = [group for _, group in walk(disk, _JOURNAL, lambda _gap: None)]
    return groups[-1] if groups else None


@with_any_broker
def the_recorded_end_is_never_beyond_what_is_synced(ledger: Ledger) -> Iterator[str]:
    """Otherwise a power cut would leave a journal that seems damaged, and doesn't start."""
    yield from ledger.record(RecordedEnds).ahead


@breach_of(the_recorded_end_is_never_beyond_what_is_synced)
def _ahead(ledger: Ledger) -> None:
    ledger.record(RecordedEnds).ahead.append("groups 4 to 4 were confirmed and are lost")


@with_any_broker
def the_recorded_end_follows_the_journal(ledger: Ledger) -> Iterator[str]:
    """Otherwise damage to confirmed messages would pass for an interrupted write."""
    yield from ledger.record(RecordedEnds).behind


@breach_of(the_recorded_end_follows_the_journal)
def _behind(ledger: Ledger) -> None:
    ledger.record(RecordedEnds).behind.append("group 4 is synced, but the recorded end stays at 1")
