"""The broker reads the ids of published batches from its disk to deduplicate."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq.errors import Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.page_format import PageRef
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from support.queues.engine_kit import batch, publish
from support.waiting import until_async

pytestmark = pytest.mark.extended


async def started(directory: Path) -> EmbeddedEngine:
    """An engine with frequent checkpoints."""
    options = EmbeddedOptions(store=StoreOptions(reserve=0), checkpoint=1000)
    engine = EmbeddedEngine(directory, options=options)
    await engine.start()
    if engine.queue("q") is None:
        await engine.declare_queue(QueueSpec("q"))
    return engine


def flip(directory: Path, ref: PageRef) -> None:
    """Flip a byte in the middle of a page."""
    number, at, length, _ = ref
    with (directory / "index" / f"pages-{number:012x}").open("r+b") as file:
        file.seek(at + length // 2)
        (byte,) = file.read(1)
        file.seek(at + length // 2)
        file.write(bytes([byte ^ 1]))


async def test_a_duplicate_is_detected_from_the_disk_even_if_that_was_damaged(
    tmp_path: Path,
) -> None:
    engine = await started(tmp_path / "journal")
    sent = [batch("q", size=100) for _ in range(1500)]
    for at in range(0, len(sent), 100):
        await publish(engine, *sent[at : at + 100])
    dedup = engine._broker.state.dedup
    await until_async(lambda: engine.stats()["checkpoints"] == 1, "a checkpoint")
    assert sum(len(slice_.rows) for slice_ in dedup._slices) < 1000 * 34
    assert (await engine.publish(sent[0])).duplicate
    dedup._last_read = (None, {}, b"")
    stored = [slice_.ref for slice_ in dedup._slices if slice_.ref is not None]
    assert stored
    for ref in stored:
        flip(tmp_path / "journal", ref)
    # The broker can't tell any more, so it stops instead of taking the batch twice.
    with pytest.raises(Unavailable, match=r"pages-[0-9a-f]+"):
        await engine.publish(sent[0])
    await engine.stop()
    engine = await started(tmp_path / "journal")
    for each in (sent[0], sent[700], sent[-1]):
        assert (await engine.publish(each)).duplicate
    info = engine.queue("q")
    assert info is not None
    assert info.batches == 1500
    await engine.stop()
