"""Whatever fills the disk, and in whatever order: consuming or purging frees it again."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from ciphermq._common.limits import KIB
from ciphermq.errors import NoSpace, Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, journal_store
from ciphermq.server.engine.embedded.journal_store import StoreOptions
from support.queues.engine_kit import batch
from support.queues.journal_faults import SimDisk
from support.waiting import until_async

pytestmark = pytest.mark.extended

LOG = Path("/log")
SEGMENT = 64 * KIB
SIZE = 2 * KIB


class Rig:
    """An engine on a disk that holds its reserve and some segments."""

    def __init__(self, segments: float, reserve: int) -> None:
        self.disk = SimDisk(int(segments * SEGMENT) + reserve)
        self.waiting: dict[str, list[bytes]] = {"a": [], "b": []}
        self._reserve = reserve
        self.full_size = 0
        """That of the log when the disk became full."""
        self.engine: EmbeddedEngine

    async def start(self) -> None:
        store = StoreOptions(
            segment_size=SEGMENT, reserve=self._reserve, page_file=KIB, files=self.disk
        )
        paging = PagingOptions(resident=20, page=8)
        self.engine = EmbeddedEngine(LOG, options=EmbeddedOptions(store=store, paging=paging))
        await self.engine.start()
        for name in self.waiting:
            if self.engine.queue(name) is None:
                await self.engine.declare_queue(QueueSpec(name))

    async def restart(self) -> None:
        await self.engine.stop()
        await self.start()
        if self.full_size:  # a start deletes old pages
            self.take_free_space()

    async def send(self, queue: str) -> None:
        new = batch(key=queue, size=SIZE)
        await self.engine.publish(new)
        self.waiting[queue].append(bytes(new.sealed))

    async def fill(self, queue_of: Callable[[int], str]) -> None:
        with contextlib.suppress(NoSpace):
            for number in range(10_000):
                await self.send(queue_of(number))
        self.take_free_space()

    def take_free_space(self) -> None:
        """As another program does."""
        self.disk.capacity -= self.disk.free(LOG)
        self.full_size = self.full_size or self.engine._store.journal.stats().size

    async def consume(self, queue: str, batches: int, *, hungry: bool = False) -> None:
        """`hungry`: another program takes what the reserve releases for the acks."""
        owner = object()
        for _ in range(batches):
            (got,) = await self.engine.fetch(queue, client="r", owner=owner, messages=1)
            assert bytes(got.sealed) == self.waiting[queue].pop(0)
            await self.engine.ack(owner, got.tag, None)
            if hungry:
                self.take_free_space()

    async def purge(self, queue: str) -> None:
        await self.engine.purge(queue)
        self.waiting[queue].clear()

    async def recovers(self) -> None:
        """Check that space returns without a publish, and that all waiting messages remain."""
        journal = self.engine._store.journal
        await until_async(
            lambda: not journal.full and journal.stats().size < self.full_size, "free space"
        )
        # With such small segments, the free space may be less than a batch.
        self.disk.capacity, self.full_size = 1 << 30, 0
        await until_async(lambda: not journal.full, "the reserve")
        await self.send("a")
        await self.restart()
        for queue, waiting in self.waiting.items():
            await self.consume(queue, len(waiting))
            assert await self.engine.fetch(queue, client="r", owner=self, messages=1) == []


Start = Callable[..., Awaitable[Rig]]


@pytest.fixture
async def start(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Start]:
    monkeypatch.setattr(journal_store, "RECORD_EVERY", 0.01)
    monkeypatch.setattr("ciphermq.server.journal.writer._CHECK_EVERY", 0.0)
    monkeypatch.setattr("ciphermq.server.engine.embedded.journal_store.ACK_WAIT", 0.0)
    rigs: list[Rig] = []

    async def make(segments: float = 6, reserve: int = 2 * SEGMENT) -> Rig:
        rigs.append(Rig(segments, reserve))
        await rigs[-1].start()
        return rigs[-1]

    yield make
    for rig in rigs:
        await rig.engine.stop()


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("segments", [0.7, 6])
async def test_consuming_the_oldest_fifth_frees_a_full_disk(
    start: Start, segments: float, restart: bool
) -> None:
    rig = await start(segments)
    await rig.fill(lambda _: "a")
    if restart:
        await rig.restart()
    await rig.consume("a", len(rig.waiting["a"]) // 5 + 2)
    await rig.recovers()


LAYOUTS: dict[str, Callable[[int], str]] = {
    "oldest": lambda number: "b" if number < 35 else "a",
    "middle": lambda number: "b" if 60 < number < 95 else "a",
    "newest": lambda number: "b" if number > 125 else "a",
    "scattered": lambda number: "a" if number % 5 else "b",
}


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
async def test_purging_a_small_queue_beside_an_unread_one_frees_a_full_disk(
    start: Start, layout: str, restart: bool
) -> None:
    rig = await start()
    await rig.fill(LAYOUTS[layout])
    assert 0 < 3 * len(rig.waiting["b"]) < len(rig.waiting["a"])
    if restart:
        await rig.restart()
    await rig.purge("b")
    await rig.recovers()


async def test_compaction_starts_when_another_program_fills_the_disk(start: Start) -> None:
    """No record follows that could make the journal notice."""
    rig = await start(100)
    for _ in range(120):
        await rig.send("a")
    await rig.consume("a", 40)
    assert rig.engine.stats()["compaction_dropped_segments"] == 0
    rig.take_free_space()
    await until_async(lambda: bool(rig.engine.stats()["compaction_dropped_segments"]), "a drop")
    await rig.recovers()


async def test_a_reserve_too_small_for_copies_is_left_to_the_acks(start: Start) -> None:
    rig = await start(reserve=SEGMENT // 4)
    await rig.fill(LAYOUTS["newest"])
    await rig.purge("b")
    await rig.consume("a", 15, hungry=True)
    assert rig.engine.stats()["compaction_copied_batches"] == 0
    await rig.consume("a", 20)
    await rig.recovers()


async def test_the_engine_recovers_from_an_unreported_quota(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = await start()
    await rig.fill(LAYOUTS["middle"])
    monkeypatch.setattr(rig.disk, "free", lambda _directory: 1 << 40)
    await rig.consume("b", len(rig.waiting["b"]))
    await until_async(lambda: int(rig.engine.stats()["compaction_dropped_segments"]) > 2, "drops")
    await rig.recovers()


async def test_a_full_disk_of_live_messages_is_not_compacted(start: Start) -> None:
    rig = await start()
    await rig.fill(lambda _: "a")
    await rig.restart()
    for _ in range(5):
        rig.engine._store._probe_timer.cancel()
        rig.engine._store._probe()
        await asyncio.sleep(0)
    assert rig.engine._store.journal.full
    assert rig.engine._compactor._task is None
    assert rig.engine.stats()["compaction_copied_batches"] == 0


@pytest.mark.parametrize("calls", [1, 4, 9, 15, 24, 37, 50, 70])
async def test_the_engine_recovers_from_a_crash_while_compacting_a_full_disk(
    start: Start, calls: int
) -> None:
    rig = await start()
    await rig.fill(LAYOUTS["newest"])
    await rig.purge("b")
    rig.disk.crash_at = len(rig.disk.calls) + calls
    await until_async(lambda: rig.disk.dead, "the crash")
    with contextlib.suppress(Unavailable):
        await rig.engine.stop()
    rig.disk = rig.disk.after_crash(random.Random(calls))
    await rig.start()
    await rig.recovers()
