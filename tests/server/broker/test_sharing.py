"""A batch among several consumers: who gets how much of it, and what that costs."""

from __future__ import annotations

from collections import Counter

import pytest

from ciphermq.server.broker.queues import Unacked
from support.queues.broker_rig import Connection, Rig


def of(held: Unacked) -> int:
    assert held.consumer is not None
    return held.consumer.number


def work(rig: Rig, rounds: int = 10_000) -> tuple[Counter[int], int]:
    """Consumers that take one message at a time and settle it, all equally quick. Messages done by
    each, and deliveries."""
    done: Counter[int] = Counter()
    unacked: dict[int, list[Unacked]] = {}
    deliveries = 0
    for _ in range(rounds):
        for held in rig.deliveries():
            unacked.setdefault(of(held), []).append(held)
            deliveries += 1
        if not any(unacked.values()):
            break
        for consumer, mine in unacked.items():
            if mine:
                held = mine[0]
                bit = held.bits & -held.bits
                rig.broker.ack(held.owner, held.tag, bit, rig.now)
                done[consumer] += 1
                rig.broker.add_credit(consumer, 1)
                if not held.bits:
                    mine.pop(0)
    return done, deliveries


def test_a_single_consumer_gets_whole_batches() -> None:
    rig = Rig()
    rig.queue()
    rig.publish(count=1024)
    rig.consume(credit=1)
    (held,) = rig.deliveries()
    assert held.bits == (1 << 1024) - 1


def test_forty_jobs_sent_together_are_ten_for_each_of_four() -> None:
    rig = Rig()
    rig.queue()
    for _ in range(4):
        rig.consume()
    rig.publish(count=40)
    assert [held.bits.bit_count() for held in rig.deliveries()] == [10] * 4
    assert rig.info().messages_unacked == 40


def test_consumers_with_a_credit_of_one_get_equal_shares() -> None:
    rig = Rig()
    rig.queue()
    for _ in range(4):
        rig.consume(credit=1)
    rig.publish(count=40)
    done, _ = work(rig)
    assert sorted(done.values()) == [10] * 4


@pytest.mark.parametrize("consumers", [2, 4, 32])
@pytest.mark.parametrize("credit", [1, 64, 4096])
def test_a_batch_is_not_sent_too_often(consumers: int, credit: int) -> None:
    rig = Rig()
    rig.queue()
    for _ in range(consumers):
        rig.consume(credit=credit)
    rig.publish(count=1024, size=1_000_000)
    done, deliveries = work(rig)
    assert done.total() == 1024
    assert deliveries <= consumers * (14 if credit == 1 else 8)


def test_a_consumer_that_joins_later_gets_a_share_of_the_batch() -> None:
    rig = Rig()
    rig.queue()
    rig.publish(count=40)
    rig.consume(credit=1, shares=True)
    (first,) = rig.deliveries()
    assert first.bits.bit_count() == 10
    rig.consume(credit=1, shares=True)
    (second,) = rig.deliveries()
    assert second.bits == 1 << 10


@pytest.mark.parametrize("size", [1000, 10_000, 100_000])
def test_sharing_a_small_batch_sends_a_bounded_number_of_bytes(size: int) -> None:
    rig = Rig()
    rig.queue()
    for _ in range(4):
        rig.consume(credit=1)
    rig.publish(count=1024, size=size)
    done, deliveries = work(rig)
    assert done.total() == 1024
    assert deliveries * size < 8_000_000


def test_long_work_keeps_nothing_of_a_small_batch_waiting() -> None:
    rig = Rig()
    rig.queue()
    for _ in range(2):
        rig.consume(credit=1)
    rig.publish(count=40, size=5000)
    assert [held.bits for held in rig.deliveries()] == [0b01, 0b10]


def test_whole_batches_go_out_while_much_waits() -> None:
    rig = Rig()
    rig.queue()
    for _ in range(20):
        rig.publish(count=100)
    for _ in range(4):
        rig.consume(credit=10_000)
    parts = [held.bits.bit_count() for held in rig.deliveries()]
    assert parts == [100] * 20


def test_a_slow_consumer_does_not_hold_the_rest_of_a_batch() -> None:
    rig = Rig()
    rig.queue()
    slow, quick = rig.consume(credit=1), rig.consume(credit=1)
    rig.publish(count=40, size=1_000_000)
    first, second = rig.deliveries()
    assert (of(first), of(second)) == (slow[0], quick[0])
    done = first.bits.bit_count()
    while True:
        done += second.bits.bit_count()
        rig.ack(second)
        rig.broker.add_credit(quick[0], 100)
        found = rig.deliveries()
        if not found:
            break
        assert {of(held) for held in found} == {quick[0]}
        for held in found[1:]:
            done += held.bits.bit_count()
            rig.ack(held)
        second = found[0]
    assert done == 40
    assert first.bits.bit_count() == 10


def test_the_parts_of_a_lost_consumer_go_to_others() -> None:
    rig = Rig()
    rig.queue()
    _, connection = rig.consume()
    rig.consume()
    rig.publish(count=10)
    lost, kept = rig.deliveries()
    rig.broker.release(connection, rig.now)
    (again,) = rig.deliveries()
    assert again.bits == 0b11111
    assert (again.redeliveries, kept.redeliveries) == (1, 0)
    assert not lost.bits
    rig.ack(again)
    rig.ack(kept)
    assert rig.info().batches == 0


def test_a_fetch_takes_what_is_left_of_a_shared_batch() -> None:
    rig = Rig()
    rig.queue()
    rig.consume(credit=1)
    rig.consume(credit=0)
    rig.publish(count=8, size=1_000_000)
    (part,) = rig.deliveries()
    assert part.bits == 0b11
    (rest,) = rig.fetch(Connection())
    assert rest.bits == 0b11111100
