"""Long queues: pages and checkpoints on a real disk, and what happens when they are lost."""

from __future__ import annotations

import asyncio
import errno
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from ciphermq._common.limits import KIB
from ciphermq.errors import JournalDamaged, NoSpace, Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.page_format import PageRef
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from ciphermq.server.engine.embedded.checkpoints import Checkpoint
from ciphermq.server.engine.interface import PublishRequest
from server.helpers.engine_disk import MoodyFiles
from support.queues.engine_kit import batch, fetch, publish
from support.suite.parts import TESTS
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

Start = Callable[..., Awaitable[EmbeddedEngine]]
RESIDENT, PAGE = 20, 10
IN_MEMORY = RESIDENT + 4 * PAGE
"""More than that of one queue is never in memory."""


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    """Starts engines with small pages over one directory, and stops them all in the end."""
    engines: list[EmbeddedEngine] = []

    async def start(
        *, checkpoint: int = 10**9, files: MoodyFiles | None = None, segment: int = 64 * KIB
    ) -> EmbeddedEngine:
        for engine in engines:
            await engine.stop()
        store = StoreOptions(segment_size=segment, reserve=0, page_file=4 * KIB, files=files)
        paging = PagingOptions(resident=RESIDENT, page=PAGE)
        options = EmbeddedOptions(
            store=store, fresh_payloads=KIB, paging=paging, checkpoint=checkpoint
        )
        engine = EmbeddedEngine(tmp_path / "journal", options=options)
        await engine.start()
        engines.append(engine)
        if engine.queue("q") is None:
            await engine.declare_queue(QueueSpec("q"))
        return engine

    yield start
    for engine in engines:
        await engine.stop()


async def fill(engine: EmbeddedEngine, batches: int, queue: str = "q") -> list[PublishRequest]:
    """Publish this many batches, and return them."""
    sent = [batch(queue, size=100, filler=number % 251) for number in range(batches)]
    for at in range(0, batches, 25):
        await publish(engine, *sent[at : at + 25])
    return sent


async def expect(engine: EmbeddedEngine, sent: list[PublishRequest], queue: str = "q") -> None:
    """Check that the queue holds exactly these batches, in this order."""
    info = engine.queue(queue)
    assert info is not None
    assert (info.batches, info.messages_ready) == (len(sent), len(sent))
    assert info.bytes == sum(len(each.sealed) for each in sent)
    owner = object()
    found = await engine.fetch(queue, client="r", owner=owner, messages=len(sent) + 1)
    assert [each.batch_id for each in found] == [each.header.batch_id for each in sent]
    assert [bytes(each.sealed) for each in found] == [bytes(each.sealed) for each in sent]
    engine.release(owner)


def in_memory(engine: EmbeddedEngine) -> int:
    return len(engine._broker.state.batches)


async def take(engine: EmbeddedEngine, batches: int, queue: str = "q") -> None:
    """Fetch and ack this many batches."""
    owner = object()
    found = await engine.fetch(queue, client="r", owner=owner, messages=batches)
    assert len(found) == batches
    await asyncio.gather(*[engine.ack(owner, each.tag, None) for each in found])


async def test_peek_reaches_every_batch_and_leaves_pages_on_the_disk(start: Start) -> None:
    engine = await start()
    sent = await fill(engine, 150)
    pages = [await engine.peek("q", batches=7, offset=offset) for offset in range(0, 160, 7)]
    assert [each.header for page in pages for each in page] == [each.header for each in sent]
    assert in_memory(engine) <= IN_MEMORY
    await expect(engine, sent)


async def test_peek_misses_no_batch_while_listed_ones_leave(start: Start) -> None:
    engine = await start()
    sent = await fill(engine, 150)
    seen = await engine.peek("q", batches=7)
    while page := await engine.peek("q", batches=7, offset=len(seen), pos=seen[-1].pos + 1):
        seen += page
        await take(engine, 2)
    assert [each.header for each in seen] == [each.header for each in sent]


async def test_a_long_queue_is_on_the_disk_and_comes_back_in_order(start: Start) -> None:
    engine = await start()
    sent = await fill(engine, 500)
    assert in_memory(engine) <= IN_MEMORY
    assert engine.stats()["batches"] == 500
    await take(engine, 100)
    sent = sent[100:] + await fill(engine, 50)
    assert in_memory(engine) <= IN_MEMORY + PAGE
    seen = await engine.peek("q", batches=100)
    assert [each.batch_id for each in seen] == [each.header.batch_id for each in sent[:100]]
    await expect(engine, sent)
    for each in (sent[0], sent[200], sent[-1]):
        assert (await engine.publish(each)).duplicate


@pytest.mark.parametrize("checkpoint", [100, 10**9])
async def test_a_start_needs_little_memory_too(start: Start, checkpoint: int) -> None:
    engine = await start(checkpoint=checkpoint)
    sent = await fill(engine, 600)
    await take(engine, 130)
    engine = await start()
    assert (engine._store.resumed > 0) == (checkpoint == 100)
    assert in_memory(engine) <= IN_MEMORY
    for each in (sent[0], sent[200], sent[-1]):
        assert (await engine.publish(each)).duplicate
    await take(engine, 170)
    sent = sent[300:] + await fill(engine, 100)
    await expect(engine, sent)


async def test_a_start_that_replays_many_records_writes_a_checkpoint(start: Start) -> None:
    sent = await fill(await start(), 400)
    engine = await start(checkpoint=100)
    assert engine.stats()["checkpoints"] == 0  # so few records are quick to replay
    engine = await start(checkpoint=10**9)
    (engine._directory / "index" / "checkpoint").unlink()
    engine = await start(checkpoint=20)
    assert engine.stats()["checkpoints"] == 1
    assert (engine._directory / "index" / "checkpoint").exists()
    await expect(engine, sent)


CHILD = """
import asyncio, sys
from pathlib import Path
sys.path.insert(0, sys.argv[2])
from support.queues.engine_kit import batch
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions

async def main():
    store = StoreOptions(segment_size=65536, reserve=0, page_file=4096)
    paging = PagingOptions(resident=20, page=10)
    options = EmbeddedOptions(store=store, paging=paging, checkpoint=150)
    engine = EmbeddedEngine(Path(sys.argv[1]), options=options)
    await engine.start()
    await engine.declare_queue(QueueSpec("q"))
    owner = object()
    for turn in range(10**9):
        sent = [batch(size=100) for _ in range(20)]
        await asyncio.gather(*[engine.publish(each) for each in sent])
        gone = await engine.fetch("q", client="r", owner=owner, messages=turn % 20)
        await asyncio.gather(*[engine.ack(owner, each.tag, None) for each in gone])
        print(*[each.header.batch_id.hex() for each in sent], flush=True)
        print(*[each.batch_id.hex() for each in gone], flush=True)

asyncio.run(main())
"""


async def test_records_that_a_full_disk_refused_disturb_no_checkpoint(tmp_path: Path) -> None:
    files = MoodyFiles()
    options = EmbeddedOptions(store=StoreOptions(reserve=1024 * KIB, files=files), checkpoint=500)
    engine = EmbeddedEngine(tmp_path, options=options)
    await engine.start()
    await engine.declare_queue(QueueSpec("q"))
    await publish(engine, *(batch() for _ in range(50)))
    files.full = True
    for _ in range(10):
        many = [engine.publish(batch()) for _ in range(100)]
        refused = await asyncio.gather(*many, return_exceptions=True)
        assert all(isinstance(each, NoSpace) for each in refused)
    files.full = False
    await engine.stop()  # makes a checkpoint after so many records
    engine = EmbeddedEngine(tmp_path, options=options)
    await engine.start()
    assert engine.queue("q").messages_ready == 50
    await engine.stop()


async def test_a_killed_broker_goes_on_from_its_last_checkpoint(
    start: Start, tmp_path: Path
) -> None:
    command = [sys.executable, "-c", CHILD, str(tmp_path / "journal"), str(TESTS)]
    sent: list[str] = []
    gone: list[str] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for number, line in enumerate(child.stdout):
            (gone if number % 2 else sent).extend(line.split())
            if number == 150:
                child.kill()
    engine = await start()
    assert engine._store.resumed > 0
    assert in_memory(engine) <= IN_MEMORY
    found = [each.batch_id.hex() for each in await fetch(engine, messages=10**6)]
    # What the child was doing when it was killed may be there or not.
    wanted = [each for each in sent if each not in gone]
    at = found.index(wanted[20])
    assert found[at : at + len(wanted) - 20] == wanted[20:]
    assert at <= 20


# --- damage -------------------------------------------------------------------------------------


def named_pages(index: Path) -> list[PageRef]:
    """The pages that the checkpoint needs."""
    data = (index / "checkpoint").read_bytes()
    return msgspec.msgpack.decode(data[12:], type=Checkpoint).refs()


def flip_page(index: Path, ref: PageRef) -> None:
    flip(index / f"pages-{ref[0]:012x}", ref[1] + ref[2] // 2)


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at % len(data)] ^= 1
    path.write_bytes(data)


def damages(index: Path) -> dict[str, Callable[[], object]]:
    """Everything that may happen to the files beside the segments."""
    checkpoint = index / "checkpoint"
    pages = sorted(index.glob("pages-*"))
    return {
        "a byte of the first page": lambda: flip_page(index, named_pages(index)[0]),
        "a byte of the last page": lambda: flip_page(index, named_pages(index)[-1]),
        "a page file is short": lambda: pages[1].write_bytes(pages[1].read_bytes()[:99]),
        "a page file is gone": lambda: pages[1].unlink(),
        "all page files are gone": lambda: [each.unlink() for each in pages],
        "page files are swapped": lambda: (
            pages[0].rename(index / "other"),
            pages[1].rename(pages[0]),
            (index / "other").rename(pages[1]),
        ),
        "the checkpoint's first byte": lambda: flip(checkpoint, 0),
        "the checkpoint's checksum": lambda: flip(checkpoint, 9),
        "a byte of the checkpoint": lambda: flip(checkpoint, 333),
        "the checkpoint's last byte": lambda: flip(checkpoint, -1),
        "the checkpoint is empty": lambda: checkpoint.write_bytes(b""),
        "the checkpoint is gone": lambda: checkpoint.unlink(),
        "all is gone": lambda: shutil.rmtree(index),
        "a segment is another file": lambda: replace_first_segment(index.parent),
    }


def replace_first_segment(journal: Path) -> None:
    """Replace the first segment with an identical copy, as restoring a backup does."""
    first = min(journal.glob("segment-*"))
    shutil.copy(first, journal / "copy")
    (journal / "copy").rename(first)


async def test_whatever_is_wrong_with_the_cache_the_journal_has_it_all(
    start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    engine = await start(checkpoint=100)
    sent = await fill(engine, 400)
    await take(engine, 50)
    await engine.stop()
    journal, whole = tmp_path / "journal", tmp_path / "whole"
    shutil.copytree(journal, whole)
    kinds = list(damages(journal / "index"))
    for kind in kinds:
        engine = await start(checkpoint=100)
        await engine.stop()
        assert (journal / "index" / "checkpoint").exists()
        damages(journal / "index")[kind]()
        engine = await start(checkpoint=100)
        assert engine._store.resumed == 0, kind
        assert in_memory(engine) <= IN_MEMORY
        await expect(engine, sent[50:])
        await engine.stop()
        shutil.rmtree(journal)
        shutil.copytree(whole, journal)
    assert "it is damaged, or another version wrote it" in caplog.text


async def test_a_damaged_journal_is_refused_in_spite_of_a_checkpoint(
    start: Start, tmp_path: Path
) -> None:
    engine = await start(checkpoint=100)
    await fill(engine, 400)
    for _ in range(5):  # add groups, since damage in the last group counts as an unfinished end
        await fill(engine, 1)
    await engine.stop()
    segments = sorted((tmp_path / "journal").glob("segment-*"))
    for path in (segments[-1], segments[0]):
        flip(path, 4096 + 50)
        with pytest.raises(JournalDamaged, match=path.name):
            await start()
        flip(path, 4096 + 50)
    segments[1].rename(tmp_path / "aside")
    with pytest.raises(JournalDamaged, match=f"{segments[1].name}.*missing"):
        await start()


async def test_a_page_lost_while_the_broker_runs_stops_it_and_a_start_has_all(
    start: Start, tmp_path: Path
) -> None:
    engine = await start()
    sent = await fill(engine, 300)
    await asyncio.wrap_future(engine._store.pages.submit(lambda: None))
    failures: list[Exception] = []
    engine.on_failure(failures.append)
    for path in (tmp_path / "journal" / "index").glob("pages-*"):
        flip(path, 100)
    with pytest.raises(Unavailable, match=r"pages-[0-9a-f]+"):
        await fetch(engine, messages=300)
    await until_async(lambda: len(failures) == 1, "the failure to be reported")
    with pytest.raises(Unavailable):
        await engine.publish(batch())
    await expect(await start(), sent)


async def test_a_full_disk_takes_no_pages_and_no_message_is_lost(start: Start) -> None:
    class NoPages(MoodyFiles):
        """Full for pages and checkpoints."""

        def open(self, path: Path, *, create: bool = False, write: bool = True) -> int:
            self.full = create and path.parent.name == "index"
            try:
                return super().open(path, create=create, write=write)
            finally:
                self.full = False

    engine = await start(files=NoPages(), checkpoint=100)
    sent = await fill(engine, 300)
    await take(engine, 20)
    assert engine.stats()["checkpoints"] == 0
    await expect(engine, sent[20:])
    await expect(await start(), sent[20:])


async def test_pages_that_the_disk_never_took_are_forgotten_when_they_are_read(
    start: Start,
) -> None:
    class NoPages(MoodyFiles):
        """Somebody else owns the directory of the pages."""

        def open(self, path: Path, *, create: bool = False, write: bool = True) -> int:
            if create and path.parent.name == "index":
                raise PermissionError(errno.EACCES, "Permission denied", str(path))
            return super().open(path, create=create, write=write)

    engine = await start(files=NoPages(), checkpoint=100)
    for _ in range(5):
        await fill(engine, 300)
        await take(engine, 300)
    await until_async(lambda: engine._checkpointer._task is None, "the checkpoint to fail")
    await engine._checkpointer._run()
    # The ids of recent batches are left.
    assert len(engine._store.pages._unwritten) == len(engine._broker.state.dedup.closed())


@pytest.mark.parametrize("forbidden", ["names", "unlink"])
async def test_a_start_needs_no_right_to_the_cache(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forbidden: str
) -> None:
    engine = await start(checkpoint=100)
    sent = await fill(engine, 300)
    await engine.stop()
    index = tmp_path / "journal" / "index"
    flip(index / "checkpoint", -1)
    files = MoodyFiles()
    allowed = getattr(files, forbidden)

    def refuse(path: Path) -> object:
        if index in (path, path.parent):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return allowed(path)

    monkeypatch.setattr(files, forbidden, refuse)
    await expect(await start(files=files), sent)


# --- what needs a batch that is in a page ---------------------------------------------------------


async def churn(engine: EmbeddedEngine, condition: Callable[[], bool]) -> None:
    """Publish to another queue and empty it, until the journal is compacted far enough."""
    await engine.declare_queue(QueueSpec("other"))
    async with asyncio.timeout(TIMEOUT):
        while not condition():
            await publish(engine, *[batch("other", size=4000) for _ in range(10)])
            await take(engine, 10, "other")


@pytest.mark.parametrize("checkpoint", [100, 10**9])
async def test_compaction_copies_what_is_in_pages(start: Start, checkpoint: int) -> None:
    engine = await start(checkpoint=checkpoint)
    sent = await fill(engine, 300)
    oldest = engine._store.journal._usage.oldest() or 0
    usage = engine._store.journal._usage
    await churn(engine, lambda: (usage.oldest() or 0) > oldest + 8)
    assert in_memory(engine) <= IN_MEMORY + 20
    await take(engine, 30)
    sent = sent[30:]
    engine = await start(checkpoint=checkpoint)
    usage = engine._store.journal._usage
    await churn(engine, lambda: int(engine.stats()["compaction_dropped_segments"]) > 8)
    await expect(engine, sent)
    assert (await engine.publish(sent[0])).duplicate
    await take(engine, len(sent))
    assert engine.stats()["journal_live"] == 0
    assert not engine._broker.state.batches


async def test_purge_and_delete_free_what_is_in_pages(start: Start) -> None:
    engine = await start(checkpoint=100)
    for _ in range(2):
        await engine.declare_queue(QueueSpec("p"))
        await fill(engine, 200)
        await fill(engine, 200, "p")
        owner = object()
        await engine.fetch("q", client="r", owner=owner, messages=5)
        assert await engine.purge("q") == 195
        engine.release(owner)
        assert engine.queue("q").messages_ready == 5
        assert await engine.delete_queue("p") == 200
        await take(engine, 5)
        assert engine.stats()["batches"] == 0
        assert engine.stats()["journal_live"] == 0
        engine = await start(checkpoint=100)
        assert engine.stats()["batches"] == 0
        assert engine.stats()["journal_live"] == 0


async def test_what_expires_in_pages_becomes_dead_letters_and_comes_back(start: Start) -> None:
    engine = await start(checkpoint=100)
    await engine.declare_queue(QueueSpec("brief", ttl_ms=1000))
    sent = await fill(engine, 200, "brief")
    if engine.queue("brief").batches == 200:  # otherwise the machine is too slow to see it
        assert in_memory(engine) <= IN_MEMORY
    await until_async(
        lambda: (info := engine.queue("dead.brief")) is not None and info.batches == 200,
        "all to expire",
    )
    dead = await fetch(engine, "dead.brief", messages=200)
    async with asyncio.timeout(TIMEOUT):
        while len(dead) < 200:  # the last ones may still be on their way to the disk
            await asyncio.sleep(0.01)
            dead += await fetch(engine, "dead.brief", messages=200)
    assert {each.batch_id for each in dead} == {each.header.batch_id for each in sent}
    assert {each.dead.reason for each in dead if each.dead} == {"expired"}
