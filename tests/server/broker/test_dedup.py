from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.server.broker import records
from ciphermq.server.broker.dedup import Dedup, Ref
from ciphermq.server.broker.records import DedupRecord
from ciphermq.server.broker.state import BrokerLimits
from support.queues.broker_rig import Rig

WINDOW = 10_000


def test_a_batch_forgotten_and_seen_again_lives_its_whole_window() -> None:
    # A publish that a full disk refused is resent later. The first attempt's slice must not take
    # the second attempt's entry with it.
    dedup = Dedup(WINDOW, 1000)
    dedup.add("ann", 1, 7, 1, now=0)
    dedup.forget("ann", 1)
    assert dedup.find("ann", 1) is None
    dedup.forget("ann", 1)
    dedup.add("ann", 1, 7, 2, now=9_000)
    assert dedup.sweep(WINDOW)
    assert dedup.find("ann", 1) == 7
    assert not dedup.sweep(WINDOW + 8_999)
    assert dedup.sweep(WINDOW + 9_000)
    assert dedup.find("ann", 1) is None
    assert dedup.entries == 0


@given(
    st.lists(
        st.tuples(st.sampled_from(["ann", "bob"]), st.integers(1, 30), st.integers(0, 3000)),
        max_size=60,
    ),
    st.integers(0, 60),
)
def test_copied_records_restore_the_ids_of_a_dropped_segment(
    published: list[tuple[str, int, int]], before: int
) -> None:
    """Records before `before` are lost with their segment; copies make up for them."""
    dedup = Dedup(WINDOW, 1000)
    log: list[tuple[int, str, int, int] | DedupRecord] = []
    now = 0
    for client, batch_id, pause in published:
        now += pause
        while dedup.sweep(now):
            pass
        if dedup.find(client, batch_id) is None:
            log.append((now, client, batch_id, batch_id + 100))
            dedup.add(client, batch_id, batch_id + 100, len(log), now)
    before = min(before, len(log) + 1)
    for slice_ in dedup.before(before):
        log.append(records.decode_dedup(records.encode(dedup.record(slice_))))
        slice_.lsn = len(log)
    again = Dedup(WINDOW, 1000)
    for lsn, each in enumerate(log, 1):
        if lsn < before:
            continue
        if isinstance(each, DedupRecord):
            again.replay(each, lsn)
        else:
            at_ms, client, batch_id, fingerprint = each
            again.add(client, batch_id, fingerprint, lsn, at_ms)
    again.recovered(now)
    for client in ("ann", "bob"):
        for batch_id in range(31):
            # A slice is remembered until its last member's window ends, so a little longer is fine.
            expected = dedup.find(client, batch_id)
            assert again.find(client, batch_id) == expected or expected is None
    # And in the end all is forgotten.
    while again.sweep(now + WINDOW):
        pass
    assert again.entries == 0
    assert again.next_deadline() is None


class Slices:
    """Stored slices, and how often one was read."""

    def __init__(self) -> None:
        self.there: dict[Ref, bytes] = {}
        self.reads = 0

    def write(self, data: bytes) -> Ref:
        ref = (1, self.reads + len(self.there), len(data), 0)
        self.there[ref] = data
        return ref

    def read(self, ref: Ref) -> bytes:
        self.reads += 1
        return self.there[ref]

    def free(self, ref: Ref) -> None:
        del self.there[ref]


def test_stored_slices_leave_memory_and_are_read_for_duplicates_only() -> None:
    dedup = Dedup(WINDOW, 100_000)
    dedup.store = slices = Slices()
    for number in range(5000):
        client = ("ann", "bob")[number % 2]
        assert dedup.find(client, number) is None
        dedup.add(client, number, number + 1, number, now=0)
        if number == 4500:  # a checkpoint
            assert None not in [dedup.store_slice(each) for each in dedup.closed()]
    assert len(slices.there) == 5
    assert slices.reads < 50
    assert sum(len(slice_.rows) for slice_ in dedup._slices) < 500 * 40
    for number in range(5000):
        client, other = ("ann", "bob")[number % 2], ("bob", "ann")[number % 2]
        assert dedup.find(client, number) == number + 1
        assert dedup.find(other, number) is None
    # One of them was not stored after all.
    dedup.forget("bob", 7)
    assert dedup.find("bob", 7) is None
    assert dedup.find("bob", 9) == 10
    assert dedup.entries == 4999
    assert len(slices.there) == 4
    assert sum(len(record.seen["ann"]) for record in map(dedup.record, dedup.before(9999))) == (
        2500 * 32
    )
    while dedup.sweep(WINDOW):
        pass
    assert slices.there == {}


@pytest.mark.parametrize("compacted_again", [False, True])
@pytest.mark.parametrize("refused", [(), (2,), (3,), (2, 3)], ids=str)
def test_compaction_remembers_a_pending_batch_only_if_the_disk_stores_it(
    refused: tuple[int, ...], compacted_again: bool
) -> None:
    """A refused batch that counts as a duplicate after a restart would be confirmed and lost."""
    rig = Rig()
    rig.queue()
    rig.publish_again(1)
    end = rig.log.append(*rig.broker.topology.snapshot())
    pending = {number: rig.publish_again(number, durable=False).lsn for number in (2, 3)}
    # The next segment begins between the pending batches and the deduplication table's record.
    next_end = rig.log.append(*rig.broker.topology.snapshot())
    assert not rig.broker.copy_dedup(end, 100)
    for number in refused:
        rig.broker.undo(pending[number])
        rig.log.records = [each for each in rig.log.records if each[0] != pending[number]]
    rig.sync()
    if compacted_again:
        end = next_end
        assert not rig.broker.copy_dedup(end, 100)
        rig.sync()
    rig.log.records = [each for each in rig.log.records if each[0] >= end]

    rig.restart()
    stored_anew = tuple(number for number in (1, 2, 3) if not rig.publish_again(number).duplicate)
    assert stored_anew == refused


def test_the_disk_can_refuse_a_forgotten_batch_and_its_resent_copy() -> None:
    """An error in `undo` would keep the publishers from learning of the refusal."""
    rig = Rig(BrokerLimits(max_dedup_entries=2))
    rig.queue()
    pending = [rig.publish_again(number, durable=False) for number in (1, 2, 3, 1, 4)]
    assert not any(each.duplicate for each in pending)
    for each in pending:
        rig.broker.undo(each.lsn)
    rig.sync()
    assert rig.info().messages_ready == 0
    assert rig.broker.confirmed == 0


def test_compactions_under_steady_publishes_leave_the_table_in_full_slices() -> None:
    """Each slice costs memory and a step of compaction, so their number must not creep up."""
    rig = Rig(BrokerLimits(max_dedup_entries=160))  # sixteen slices of ten batches
    rig.queue()
    for _ in range(200):
        rig.publish()
    end_of_segment = rig.log.last_lsn - 30
    for _ in range(10):
        end_of_next_segment = rig.log.last_lsn
        while rig.broker.copy_dedup(end_of_segment, 1):
            rig.publish()  # a publish arrives while the step's records are synced
        for _ in range(30):
            rig.publish()
        end_of_segment = end_of_next_segment - 30
    dedup = rig.broker.state.dedup
    assert dedup.entries > 150
    assert len(dedup.closed()) <= 20
