"""A consumer crashes, and its successor supersedes it before the broker misses its connection."""

from __future__ import annotations

from collections import deque

import pytest

from support.queues.broker_rig import Rig, number

POISON = 2


@pytest.mark.parametrize("max_tries", [1, 20])
@pytest.mark.parametrize("half_open", [1, 2, 40])
def test_only_the_poison_message_becomes_a_dead_letter(half_open, max_tries):
    """`half_open`: how many successors start before the broker misses a consumer."""
    rig = Rig()
    rig.queue(max_tries=max_tries)
    for _ in range(3):
        rig.publish(count=5)
    unnoticed, done = deque(), set()
    for life in range(200):
        consumer, connection = rig.consume(name="worker", instance=f"life {life}")
        unnoticed.append(connection)
        if len(unnoticed) > half_open:
            rig.broker.release(unnoticed.popleft(), rig.now, lost=True)
        rig.sync()
        while found := rig.deliveries():
            batches = [(number(held.entry.batch.batch_id), held.bits) for held in found]
            if any(batch == 1 and bits >> POISON & 1 for batch, bits in batches):
                break
            for held, (batch, bits) in zip(found, batches, strict=True):
                rig.ack(held)
                rig.broker.add_credit(consumer, bits.bit_count())
                done |= {(batch, index) for index in range(5) if bits >> index & 1}
    assert rig.dead() == [(1, 1 << POISON, "consumer-lost")]
    assert len(done) == 14


@pytest.mark.parametrize("other", [("other", "worker"), ("q", "second")], ids=["queue", "name"])
def test_a_crash_counts_for_each_consumer_of_a_connection(other):
    rig, former, (queue, name) = Rig(), None, other
    rig.queue("q", max_tries=1)
    rig.queue("other", max_tries=1)
    rig.publish("q")
    for life in range(50):
        _, connection = rig.consume("q", name="worker", instance=f"{life}", credit=1)
        rig.sync()
        rig.deliveries()
        rig.consume(queue, name=name, instance=f"{life}", connection=connection)
        if former:
            rig.broker.release(former, rig.now, lost=True)
        former = connection
        rig.sync()
        for held in rig.deliveries():
            if number(held.entry.batch.batch_id) != 1:
                rig.ack(held)
        rig.publish(queue)
        rig.deliveries()  # in work at the crash
    assert rig.dead() == [(1, 1, "consumer-lost")]


@pytest.mark.parametrize(("is_same_receiver", "lost"), [(True, True), (False, False)])
def test_neither_a_broken_network_nor_a_deploy_counts_as_a_crash(is_same_receiver, lost):
    rig = Rig()
    rig.queue(max_tries=1)
    rig.publish()
    before, former = rig.log.last_lsn, None
    for life in range(20):
        instance = "the same" if is_same_receiver else f"life {life}"
        _, connection = rig.consume(name="worker", instance=instance)
        assert rig.deliveries()
        if former:
            rig.broker.release(former, rig.now, lost=lost)
        former = connection
    assert rig.log.last_lsn == before
