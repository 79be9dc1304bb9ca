"""Journals whose checksums are right: records that a repair has lost, and impossible contents."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from zlib import crc32

import msgspec
import pytest

from ciphermq.errors import JournalDamaged
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.broker.records import BatchRecord, RecordKind, UpdateRecord, encode
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from support.queues.broker_rig import Rig, batch_id
from support.queues.engine_kit import batch, publish


def restart_without(rig: Rig, kind: RecordKind) -> None:
    rig.log.records = [record for record in rig.log.records if record[1] != kind]
    rig.restart()


def test_a_queue_that_was_declared_again_survives_the_loss_of_its_deletion() -> None:
    rig = Rig()
    rig.queue("q")
    rig.publish("q")
    rig.broker.topology.delete_queue("q", if_empty=False, if_unused=False)
    rig.queue("q")
    rig.publish("q", count=3)
    rig.log.append(*rig.broker.topology.snapshot())
    restart_without(rig, RecordKind.DELETE_QUEUE)
    assert rig.info("q").messages_ready == 3
    assert len(rig.broker.state.batches) == 1


def test_bindings_of_an_exchange_whose_deletion_is_lost_are_not_counted() -> None:
    rig = Rig()
    rig.queue("q")
    topology = rig.broker.topology
    topology.declare_exchange(ExchangeSpec("e"))
    topology.bind(Binding("e", "q"))
    topology.delete_exchange("e", if_unused=False)
    topology.declare_exchange(ExchangeSpec("e"))
    restart_without(rig, RecordKind.DELETE_EXCHANGE)
    assert rig.broker.state.bindings == 0


def test_a_new_queue_does_not_inherit_the_bindings_of_a_lost_one() -> None:
    rig = Rig()
    rig.queue("q", owner="ann")
    rig.broker.topology.declare_exchange(ExchangeSpec("e"))
    rig.broker.topology.bind(Binding("e", "q"))
    restart_without(rig, RecordKind.DECLARE_QUEUE)
    rig.queue("q", owner="eve")
    assert rig.broker.topology.bindings() == []


def a_batch(**members: Any) -> bytes:
    record = BatchRecord("ann", batch_id(1), bytes(16), 1, 0, 1, "q", [2])
    return encode(msgspec.structs.replace(record, **members))


IMPOSSIBLE = {
    "not UTF-8": (RecordKind.DELETE_EXCHANGE, b"\xa1\xff"),
    "nested deeply": (RecordKind.DECLARE_QUEUE, b"\x81\xa1x" + b"\x91" * 100_000),
    "a short key": (RecordKind.SNAPSHOT, encode([b"key", [], [], []])),
    "too many messages": (RecordKind.BATCH, a_batch(count=1 << 40)),
    "no messages": (RecordKind.BATCH, a_batch(count=0)),
    "before 1970": (RecordKind.BATCH, a_batch(published_ms=-1)),
    "a long id": (RecordKind.BATCH, a_batch(batch_id=bytes(17))),
}


@pytest.mark.parametrize("what", IMPOSSIBLE)
def test_an_impossible_record_is_damage(what: str) -> None:
    rig = Rig()
    rig.queue("q")
    rig.log.append(*IMPOSSIBLE[what])
    with pytest.raises(JournalDamaged):
        rig.restart()


def test_a_record_cannot_rename_a_queue() -> None:
    rig = Rig()
    rig.queue("q")
    update = UpdateRecord(rig.broker.state.queue("q").id, QueueSpec("other"))
    rig.log.append(RecordKind.UPDATE_QUEUE, encode(update))
    with pytest.raises(JournalDamaged):
        rig.restart()


async def with_checkpoint(directory: Path, change: Callable[[Any], None]) -> EmbeddedEngine:
    """An engine, not started, with one message and a checkpoint that `change` has changed."""
    options = EmbeddedOptions(store=StoreOptions(reserve=0), checkpoint=8)
    engine = EmbeddedEngine(directory, options=options)
    await engine.start()
    await engine.declare_queue(QueueSpec("q"))
    await publish(engine, batch("q"))
    await engine.stop()
    path = directory / "index" / "checkpoint"
    content = msgspec.msgpack.decode(path.read_bytes()[12:])
    change(content)
    body = encode(content)
    path.write_bytes(b"CMQCHKP1" + crc32(body).to_bytes(4) + body)
    return EmbeddedEngine(directory, options=options)


def page_of_a_terabyte(checkpoint: Any) -> None:
    ((_, (page,)),) = checkpoint[1][2]
    page[-1][2] = 1 << 40


def group_before_the_file(checkpoint: Any) -> None:
    checkpoint[0][2][1] = -1


@pytest.mark.parametrize("change", [page_of_a_terabyte, group_before_the_file])
async def test_a_checkpoint_that_points_outside_its_files_is_ignored(
    tmp_path: Path, change: Callable[[Any], None]
) -> None:
    engine = await with_checkpoint(tmp_path, change)
    await engine.start()
    info = engine.queue("q")
    await engine.stop()
    assert info is not None
    assert info.messages_ready == 1


async def test_a_checkpoint_with_pages_of_no_queue_is_damage(tmp_path: Path) -> None:
    def change(checkpoint: Any) -> None:
        checkpoint[1][2][0][0] = 99

    engine = await with_checkpoint(tmp_path, change)
    with pytest.raises(JournalDamaged, match="index"):
        await engine.start()
