"""The machine goes off at any call that changes the disk; nothing that was promised is lost."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest

from ciphermq._common.limits import KIB
from ciphermq.errors import CipherMQError, JournalFailed, Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions
from ciphermq.server.engine.embedded.journal_store import StoreOptions
from ciphermq.server.engine.interface import PublishRequest
from support.queues.engine_kit import batch
from support.queues.journal_faults import SimDisk
from support.suite.soak import sized

pytestmark = pytest.mark.extended

COUNT = 3
FULL = 0b111


@pytest.fixture(autouse=True)
def short_ack_linger(monkeypatch: pytest.MonkeyPatch) -> None:
    """`work` awaits one ack at a time, and would wait for the linger each time."""
    monkeypatch.setattr("ciphermq.server.engine.embedded.journal_store.ACK_WAIT", 0.0)


def engine_on(disk: SimDisk, *, paged: bool = False) -> EmbeddedEngine:
    """`paged`: with so small pages, and so many checkpoints, that a crash often meets one."""
    store = StoreOptions(
        segment_size=24 * KIB, reserve=0, max_group=16 * KIB, page_file=KIB, files=disk
    )
    options = EmbeddedOptions(store=store, fresh_payloads=10 * KIB)
    if paged:
        paging = PagingOptions(resident=3, page=3)
        options = msgspec.structs.replace(options, paging=paging, checkpoint=30)
    return EmbeddedEngine(Path("/log"), options=options)


@dataclass
class Promises:
    """What the engine has confirmed, and the requests that it has not answered."""

    confirmed: set[bytes] = field(default_factory=set)
    sent: dict[bytes, PublishRequest] = field(default_factory=dict)
    acked: dict[bytes, int] = field(default_factory=dict)
    buried: dict[bytes, int] = field(default_factory=dict)
    maybe: dict[bytes, int] = field(default_factory=dict)
    """Bits of acks and refusals that may or may not have come through."""


async def work(
    engine: EmbeddedEngine, promises: Promises, rng: random.Random, *, backlog: bool = False
) -> None:
    """Publish, ack, refuse, until the machine goes off; with a `backlog`, some messages wait."""
    owner = object()
    await engine.declare_queue(QueueSpec("q"))
    for turn in range(40):
        new = [batch(count=COUNT, size=rng.choice([100, 1000, 3000])) for _ in range(3)]
        waiting = []
        for each in new:
            promises.sent[each.header.batch_id] = each
            waiting.append(engine.publish(each))
        for each, future in zip(new, waiting, strict=True):
            await future
            promises.confirmed.add(each.header.batch_id)
        if backlog and turn % 8 < 5:
            continue
        most = (7 if backlog else 3) * COUNT
        for got in await engine.fetch("q", client="r", owner=owner, messages=most):
            bits = got.live & rng.choice([FULL, FULL, FULL, 0b101, 0b010])
            if not bits:
                continue
            promises.maybe[got.batch_id] = promises.maybe.get(got.batch_id, 0) | bits
            if rng.random() < 0.8:
                await engine.ack(owner, got.tag, bits)
                promises.acked[got.batch_id] = promises.acked.get(got.batch_id, 0) | bits
            else:
                await engine.nack(owner, got.tag, bits, requeue=False)
                promises.buried[got.batch_id] = promises.buried.get(got.batch_id, 0) | bits
        engine.release(owner)


async def check(engine: EmbeddedEngine, disk: SimDisk, promises: Promises) -> None:
    """Check that the queues hold what the engine has promised."""
    found: dict[str, dict[bytes, int]] = {"q": {}, "dead.q": {}}
    for queue, there in found.items():
        if engine.queue(queue) is None:
            continue
        owner = object()
        for got in await engine.fetch(queue, client="r", owner=owner, messages=10**6):
            # Entries of one batch may lie apart, but never overlap.
            assert not there.get(got.batch_id, 0) & got.live
            there[got.batch_id] = there.get(got.batch_id, 0) | got.live
            assert bytes(got.sealed) == bytes(promises.sent[got.batch_id].sealed)
        engine.release(owner)
    if disk.dead:
        # Compaction has met the crash meanwhile, and a machine that is off reads nothing. The check
        # after the next start holds the engine to the same promises.
        raise Unavailable("the machine is off")
    for batch_id in promises.sent:
        waits, dead = found["q"].get(batch_id, 0), found["dead.q"].get(batch_id, 0)
        acked, buried = promises.acked.get(batch_id, 0), promises.buried.get(batch_id, 0)
        maybe = promises.maybe.get(batch_id, 0)
        assert not waits & dead
        assert not (waits | dead) & acked
        assert dead & buried == buried
        assert dead & ~maybe == 0
        if batch_id in promises.confirmed:
            assert (waits | dead | maybe) == FULL
        # From here on what was found is what counts.
        promises.acked[batch_id] = FULL & ~(waits | dead) if maybe else acked
        promises.buried[batch_id] = dead
        promises.maybe[batch_id] = promises.acked[batch_id] | dead


@pytest.mark.parametrize("paged", [False, True])
@pytest.mark.parametrize("seed", range(sized(6, soak=12)))
async def test_crashes_break_no_promise(
    seed: int, paged: bool, caplog: pytest.LogCaptureFixture
) -> None:
    rng = random.Random(seed)
    disk = SimDisk()
    promises = Promises()
    crashes = 0
    while crashes < 4:
        disk.crash_at = rng.randrange(5, 400 if paged else 260)
        engine = engine_on(disk, paged=paged)
        try:
            await engine.start()
            await check(engine, disk, promises)
            await work(engine, promises, rng, backlog=paged)
        except Unavailable, JournalFailed:
            crashes += 1
            assert disk.dead
        await engine.stop()
        disk = disk.after_crash(rng)
    disk.crash_at = None
    engine = engine_on(disk, paged=paged)
    await engine.start()
    await check(engine, disk, promises)
    # A sender whose confirm was lost in a crash publishes its batch again.
    again = [await engine.publish(promises.sent[each]) for each in promises.confirmed]
    await engine.stop()
    assert promises.confirmed
    assert all(each.duplicate for each in again)
    assert "internal error" not in caplog.text


@pytest.mark.parametrize("paged", [False, True])
async def test_the_run_that_is_crashed_does_compact(paged: bool) -> None:
    """Otherwise the crashes above would show less than they seem to."""
    disk = SimDisk()
    engine = engine_on(disk, paged=paged)
    await engine.start()
    try:
        await work(engine, Promises(), random.Random(1), backlog=paged)
        assert (int(engine.stats()["checkpoints"]) > 3) == paged
        assert any("pages-" in path.name for path in disk.contents()) == paged
        assert int(engine.stats()["compaction_dropped_segments"]) > (1 if paged else 3)
        assert int(engine.stats()["compaction_copied_batches"]) > 3
        assert len(disk.calls) > 200
    except CipherMQError as error:
        pytest.fail(str(error))
    finally:
        await engine.stop()
