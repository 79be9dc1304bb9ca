"""A broker refuses a journal with messages of 1.x when the extension has been removed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from ciphermq._common import extensions
from ciphermq._common.limits import KIB
from ciphermq.errors import NotInstalled
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from ciphermq.server.engine.interface import PublishRequest
from ciphermq.server.journal.marks import CACHE, CHECKPOINT
from support.queues.broker_rig import Rig
from support.queues.engine_kit import batch, fetch, publish, v1_message

NEVER = 10**9


def engine_of(directory: Path, *, checkpoint: int) -> EmbeddedEngine:
    """Return an engine that puts a queue of more than a dozen batches into pages."""
    store = StoreOptions(segment_size=16 * KIB, reserve=0, page_file=KIB)
    paging = PagingOptions(resident=4, page=4)
    options = EmbeddedOptions(store=store, paging=paging, checkpoint=checkpoint)
    return EmbeddedEngine(directory, options=options)


async def store(directory: Path, requests: list[PublishRequest], *, checkpoint: int) -> None:
    engine = engine_of(directory, checkpoint=checkpoint)
    await engine.start()
    await engine.declare_queue(QueueSpec("q"))
    for at in range(0, len(requests), 10):
        await publish(engine, *requests[at : at + 10])
    await engine.stop()


async def waiting(directory: Path) -> list[bytes]:
    engine = engine_of(directory, checkpoint=NEVER)
    await engine.start()
    try:
        return [each.batch_id for each in await fetch(engine, messages=1000)]
    finally:
        await engine.stop()


def sealed(batches: int) -> list[PublishRequest]:
    return [batch() for _ in range(batches)]


def remove_extension(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(extensions, "registrations", dict)


def files_in(directory: Path) -> dict[Path, tuple[bytes, int]]:
    paths = (path for path in directory.rglob("*") if path.is_file())
    return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in paths}


@pytest.mark.parametrize(
    "where", ["journal", "checkpoint", "after-the-checkpoint", "bad-checkpoint", "no-cache"]
)
async def test_the_start_is_refused_and_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    # The message waits far behind the head of its queue, among batches that are in pages.
    sent = [*sealed(60), v1_message("m"), *sealed(60)]
    if where == "after-the-checkpoint":
        await store(tmp_path, sent[:60], checkpoint=1)
        await store(tmp_path, sent[60:], checkpoint=NEVER)
    else:
        await store(tmp_path, sent, checkpoint=NEVER if where == "journal" else 1)
    assert list(tmp_path.glob(f"{CACHE}/pages-*"))
    assert (tmp_path / CACHE / CHECKPOINT).exists() == (where != "journal")
    if where == "bad-checkpoint":
        (tmp_path / CACHE / CHECKPOINT).write_bytes(b"damaged")
    elif where == "no-cache":
        shutil.rmtree(tmp_path / CACHE)
    before = files_in(tmp_path)

    with monkeypatch.context() as patch:
        remove_extension(patch)
        with pytest.raises(NotInstalled) as refused:
            await engine_of(tmp_path, checkpoint=1).start()

    assert refused.value.name == "ciphermq.v1"
    assert "ciphermq.v1" in str(refused.value)
    assert str(tmp_path) in str(refused.value)
    assert files_in(tmp_path) == before
    assert await waiting(tmp_path) == [each.header.batch_id for each in sent]


@pytest.mark.parametrize("checkpoint", [1, NEVER])
async def test_sealed_batches_need_no_extension(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, checkpoint: int
) -> None:
    remove_extension(monkeypatch)
    await store(tmp_path, sent := sealed(60), checkpoint=checkpoint)
    assert await waiting(tmp_path) == [each.header.batch_id for each in sent]


@pytest.mark.parametrize("checkpoint", [False, True])
def test_a_replay_itself_refuses_the_message(
    monkeypatch: pytest.MonkeyPatch, checkpoint: bool
) -> None:
    rig = Rig(paging=PagingOptions(resident=2, page=2))
    rig.queue()
    for number in range(20):
        rig.publish(v1=number == 10)
    if checkpoint:
        rig.checkpoint()
    remove_extension(monkeypatch)
    with pytest.raises(NotInstalled):
        rig.restart()
