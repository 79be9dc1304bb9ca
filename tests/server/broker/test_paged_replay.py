"""Replays that meet batches in pages."""

from __future__ import annotations

import pytest

from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType
from ciphermq.server.broker.pages import Pager, PagingOptions
from ciphermq.server.broker.queues import Queue, QueueEntry
from support.queues.broker_rig import Connection, PageMemory, Rig, batch_id

QUEUES = [f"q{number}" for number in range(40)]


class CountedPages(PageMemory):
    def __init__(self) -> None:
        super().__init__()
        self.reads = 0

    def read(self, ref: tuple[int, int, int, int]) -> bytes:
        self.reads += 1
        return super().read(ref)


@pytest.fixture
def rig() -> Rig:
    """Many queues whose batches alternate in the log, and are all in pages of a checkpoint."""
    rig = Rig(paging=PagingOptions(resident=20, page=10))
    rig.pages = CountedPages()
    rig.broker = rig.new_broker()
    for queue in QUEUES:
        rig.queue(queue)
    for _ in range(12):
        for queue in QUEUES:
            rig.publish(queue)
    rig.checkpoint()
    return rig


def reads_of_a_start(rig: Rig) -> int:
    """How often the replay reads a page; the ids of recent batches don't count."""
    pages = rig.pages
    assert isinstance(pages, CountedPages)
    pages.reads = 0
    rig.restart()
    return pages.reads - len(rig.broker.state.dedup.closed())


def test_acks_of_many_queues_read_each_page_once(rig: Rig) -> None:
    connection = Connection()
    held = [rig.fetch(connection, queue, messages=9) for queue in QUEUES]
    for some in zip(*held, strict=True):
        for each in some:
            rig.ack(each)
    assert reads_of_a_start(rig) <= 2 * len(QUEUES)
    for queue in QUEUES:
        assert len(rig.waiting(queue)) == 3


def test_copies_of_many_queues_read_each_page_once(rig: Rig) -> None:
    before = {queue: rig.content(queue) for queue in QUEUES}
    for batch in list(rig.broker.state.batches.values()):
        rig.broker.copy(batch, bytes(batch.size))
    rig.sync()
    assert reads_of_a_start(rig) <= 2 * len(QUEUES)
    assert {queue: rig.content(queue) for queue in QUEUES} == before


@pytest.mark.extended
def test_batches_that_fit_no_page_are_rarely_looked_at(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.broker.topology.declare_exchange(ExchangeSpec("all", ExchangeType.FANOUT))
    for queue in QUEUES[:2]:
        rig.broker.topology.bind(Binding("all", queue))
    for _ in range(2000):
        rig.publish("", exchange="all")
    looked_at = 0
    file = Pager.file

    def counted(pager: Pager, queue: Queue, entries: dict[int, QueueEntry]) -> None:
        nonlocal looked_at
        looked_at += len(entries)
        file(pager, queue, entries)

    monkeypatch.setattr(Pager, "file", counted)
    rig.restart()
    assert looked_at < 2 * 2000 * 6
    assert rig.info(QUEUES[0]).batches == 2012


def test_ids_that_are_written_again_during_a_checkpoint_are_not_lost_by_a_crash(rig: Rig) -> None:
    rig.begin_checkpoint()
    end = rig.log.last_lsn
    assert not rig.broker.copy_dedup(end + 1, 100)
    while rig.collect():
        pass
    assert rig.saved[-1][0] == end
    rig.restart(keep=end)
    # Compaction would drop the only records of these ids.
    rig.broker.copy_dedup(end + 1, 100)
    rig.sync()
    rig.saved.clear()
    rig.log.records = [each for each in rig.log.records if each[0] > end]
    rig.restart()
    for number in range(1, rig.next_number):
        assert rig.broker.state.dedup.find("sender", int.from_bytes(batch_id(number), "big"))
