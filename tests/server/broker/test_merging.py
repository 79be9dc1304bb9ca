"""Messages that leave a batch one by one don't multiply its bytes."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest

from ciphermq.protocol import bitmap
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.engine.delivery_queue import delivery_of
from support.queues.broker_rig import Connection, Rig

COUNT = 50


def rejected(
    detail: Callable[[int], str] = lambda _: "a bug", *, count: int = COUNT, **queue: object
) -> Rig:
    rig = Rig(paging=PagingOptions())
    rig.queue("graves", max_bytes=150)
    rig.queue(max_bytes=150, **queue)
    rig.publish(count=count)
    (held,) = rig.fetch(Connection())
    for index in range(count):
        rig.broker.nack(
            held.owner,
            held.tag,
            1 << index,
            requeue=False,
            reason="rejected",
            detail=detail(index),
            now=rig.now,
        )
    rig.sync()
    return rig


def details(rig: Rig) -> dict[int, str]:
    """Receive all dead letters; return the detail that each was delivered with."""
    found = {}
    for held in rig.fetch(Connection(), "dead.q", messages=2000):
        dead = delivery_of(held, b"").dead
        assert dead is not None
        assert not dead.parts
        found |= dict.fromkeys(bitmap.indices(held.bits), dead.detail)
    return found


@pytest.mark.parametrize("restart", [False, True])
def test_a_batch_counts_once_and_comes_back_as_one(restart: bool) -> None:
    rig = rejected(str)
    if restart:
        rig.restart()
    dead = rig.info("dead.q")
    assert (dead.messages_ready, dead.batches, dead.bytes) == (COUNT, 1, 100)
    work = rig.broker.dead_letters.redrive("dead.q", None)
    while work.step(7, rig.now):
        pass
    rig.sync()
    assert (work.moved, rig.info().bytes, rig.info("dead.q").bytes) == (COUNT, 100, 0)
    (held,) = rig.fetch(Connection(), messages=COUNT)
    assert held.bits == bitmap.full(COUNT)
    rig.ack(held, 0, COUNT - 1)
    if restart:
        rig.restart()
        (held,) = rig.fetch(Connection(), messages=COUNT)
    assert held.bits.bit_count() == COUNT - 2
    rig.ack(held)
    assert (rig.info().batches, rig.info().bytes, rig.broker.state.batches) == (0, 0, {})


def test_a_limited_dead_letter_queue_takes_all_messages_of_a_batch() -> None:
    rig = rejected(dead_letter_exchange="", dead_letter_key="graves")
    assert rig.info("graves").messages_ready == COUNT


def test_dead_letters_with_one_reason_are_one_delivery() -> None:
    assert len(rejected().fetch(Connection(), "dead.q", messages=COUNT)) == 1


@pytest.mark.parametrize("then", ["replay", "checkpoint", "compaction"])
def test_each_dead_letter_keeps_its_reason(then: str) -> None:
    rig = rejected(lambda index: str(index % 7))
    expected = {index: str(index % 7) for index in range(COUNT)}
    assert details(rig) == expected
    assert len(rig.broker.state.queues["dead.q"].entries()) == 1
    if then == "checkpoint":
        rig.checkpoint()
    elif then == "compaction":
        (batch,) = rig.broker.state.batches.values()
        rig.broker.copy(batch, bytes(batch.size))
    rig.restart()
    assert details(rig) == expected


def test_the_longest_reasons_fit_a_header_of_rabbitmq() -> None:
    rig = rejected(lambda index: f"{index:\0>512}", count=1024)
    entries = rig.broker.take_out("dead.q", 1024, 2**30)
    assert sum(entry.live.bit_count() for entry in entries) == 1024
    assert max(len(msgspec.json.encode(entry.dead)) for entry in entries) < 48 * 1024


def test_no_message_expires_early_or_inherits_delivery_attempts() -> None:
    rig = rejected(count=3, ttl_ms=60_000)

    def redrive_one() -> None:
        rig.broker.dead_letters.redrive("dead.q", 1).step(10, rig.now)
        rig.sync()

    redrive_one()
    rig.nack(*rig.fetch(Connection()), delay=0)
    redrive_one()
    rig.advance(30)
    redrive_one()
    got = rig.fetch(Connection(), messages=3)
    assert [(held.bits, held.redeliveries) for held in got] == [(1, 1), (2, 0), (4, 0)]
