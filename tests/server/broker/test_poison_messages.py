"""Poison messages, which crash their consumers, and the harmless messages beside them."""

from __future__ import annotations

import random
from typing import NamedTuple

import pytest

from ciphermq.protocol import bitmap
from ciphermq.server.broker.queues import Unacked
from ciphermq.server.broker.records import RecordKind
from support.queues.broker_rig import Connection, Rig, number, numbers


class Lost(NamedTuple):
    """A delivery that was unacked when its consumer crashed."""

    number: int
    bits: int
    candidates: bool


def live(rig: Rig, poison: int, *, credit: int = 1000, seconds: float = 2) -> tuple[int, bool]:
    """One life of a consumer that dies of message `poison` of any batch: how many it did before,
    and whether it died."""
    consumer, connection = rig.consume(credit=credit)
    done = 0
    for _ in range(20):
        while found := rig.deliveries():
            for held in found:
                bits = held.bits
                if bits >> poison & 1:
                    before = bits & ((1 << poison) - 1)
                    done += before.bit_count()
                    if before:
                        rig.broker.ack(held.owner, held.tag, before, rig.now)
                    rig.broker.release(connection, rig.now, lost=True)
                    rig.sync()
                    return done, True
                done += bits.bit_count()
                rig.ack(held)
                rig.broker.add_credit(consumer, bits.bit_count())
        rig.advance(seconds / 20)
    rig.broker.release(connection, rig.now)
    return done, False


def die(rig: Rig, times: int = 1) -> list[Lost]:
    """Crash consumers before they ack anything; return the last one's deliveries."""
    found: list[Lost] = []
    for _ in range(times):
        _, connection = rig.consume()
        found = [
            Lost(number(held.entry.batch.batch_id), held.bits, held.candidates)
            for held in rig.deliveries()
        ]
        assert found
        rig.broker.release(connection, rig.now, lost=True)
        rig.sync()
    return found


def test_a_poison_message_is_dead_lettered_and_the_others_are_acked() -> None:
    rig = Rig()
    rig.queue(max_tries=5)
    rig.publish(count=1024)
    lives = done = 0
    while rig.info().messages_ready:
        did, _ = live(rig, 700)
        done, lives = done + did, lives + 1
        assert lives < 12
    assert rig.dead() == [(1, 1 << 700, "consumer-lost")]
    (entry,) = rig.broker.peek("dead.q", 1)
    assert entry.dead is not None
    assert "8" in entry.dead.detail.split()
    assert done == 1023


def test_harmless_messages_get_through_although_nothing_is_acked_before_a_crash() -> None:
    """A consumer that acks a batch at its end only: message by message it gets through."""
    rig = Rig()
    rig.queue(max_tries=5)
    rig.publish(count=1024)
    deliveries = 0
    for _ in range(30):
        _, connection = rig.consume()
        dead = False
        for _ in range(100):
            for held in rig.deliveries():
                deliveries += 1
                if held.bits >> 700 & 1:
                    dead = True
                    break
                rig.ack(held)
            if dead:
                break
            rig.advance(0.1)
        rig.broker.release(connection, rig.now, lost=dead)
        rig.sync()
        if not dead:
            break
    assert rig.info().messages_ready == 0
    assert rig.dead() == [(1, 1 << 700, "consumer-lost")]
    assert deliveries < 100  # each carries the whole batch


def test_later_messages_are_delivered_while_a_candidate_is_isolated() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    die(rig, 3)
    for _ in range(3):
        rig.publish()
    rig.consume()
    rig.consume()
    first, *others = rig.deliveries()
    assert (numbers([first]), first.candidates) == ([1], True)
    assert numbers(others) == [2, 3, 4]


@pytest.mark.needs("v1")
def test_only_consumers_of_v1_get_messages_behind_a_candidate_that_must_wait() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    rig.publish()
    die(rig, 3)
    rig.publish(v1=True)
    connection = Connection()
    rig.consume(connection=connection)
    rig.consume(connection=connection)
    assert numbers(rig.deliveries()) == [1]
    rig.consume(v1=True)
    assert numbers(rig.deliveries()) == [3]


def test_a_connection_has_one_candidate_at_a_time() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    rig.publish()
    die(rig, 3)
    connection = Connection()
    rig.consume(connection=connection)
    rig.consume(connection=connection)
    (first,) = rig.deliveries()
    assert numbers([first]) == [1]
    rig.ack(first)
    (second,) = rig.deliveries()
    assert numbers([second]) == [2]
    rig.nack(second)
    rig.advance(1.1)
    assert numbers(rig.deliveries()) == [2]


@pytest.mark.parametrize("how", ["cancelled", "deleted", "damaged"])
def test_the_next_candidate_is_delivered_however_the_last_delivery_ended(how: str) -> None:
    rig = Rig()
    rig.queue("other")
    rig.queue()
    rig.publish("other")
    rig.publish()
    for _ in range(3):
        _, lost = rig.consume("other")
        assert rig.deliveries()
        rig.broker.release(lost, rig.now, lost=True)
    die(rig, 3)
    consumer, connection = rig.consume()
    rig.consume("other", connection=connection)
    (first,) = rig.deliveries()
    assert numbers([first]) == [2]
    if how == "cancelled":
        rig.broker.cancel(consumer, release=True, now=rig.now)
    elif how == "deleted":
        rig.broker.topology.delete_queue("q", if_empty=False, if_unused=False)
    else:
        rig.broker.damaged(first, "its checksum is wrong", rig.now)
    assert numbers(rig.deliveries()) == [1]


def test_what_is_behind_a_damaged_candidate_goes_out() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    die(rig, 3)
    rig.publish()
    rig.consume()
    (first,) = rig.deliveries()
    rig.broker.damaged(first, "its checksum is wrong", rig.now)
    assert numbers(rig.deliveries()) == [2]


def test_a_candidate_that_crashed_its_consumer_is_overtaken_for_a_while() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    die(rig, 5)
    rig.publish()
    assert [each.number for each in die(rig)] == [1]  # in order
    assert [each.number for each in die(rig)] == [2]
    rig.advance(1.1)
    assert [each.number for each in die(rig)] == [1]


def test_a_restart_between_crashes_forgets_none_of_them() -> None:
    rig = Rig()
    rig.queue(max_tries=3)
    rig.publish(count=3)
    rig.publish()
    for _ in range(3):
        die(rig)
        rig.restart()
    assert die(rig) == [Lost(1, 0b111, True)]
    rig.restart()
    for _ in range(2):
        assert rig.dead() == []
        assert die(rig) == [Lost(1, 0b001, True)]
        rig.restart()
    assert rig.dead() == [(1, 0b001, "consumer-lost")]


def test_compaction_keeps_what_is_known() -> None:
    rig = Rig()
    rig.queue()
    rig.publish(count=3)
    die(rig, 3)
    (batch,) = rig.broker.state.batches.values()
    begin = rig.log.append(*rig.broker.topology.snapshot())
    rig.broker.copy(batch, bytes(100))
    rig.log.records = [each for each in rig.log.records if each[0] >= begin]
    rig.restart()
    rig.consume()
    (held,) = rig.deliveries()
    assert held.candidates


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("credit", [1, 1000])
@pytest.mark.parametrize("late", [False, True], ids=["acks each", "acks a part at its end"])
def test_however_many_work_only_poison_messages_are_dead_lettered(
    workers: int, credit: int, late: bool
) -> None:
    """Workers run in a random order, and two of the 300 messages crash them."""
    chance = random.Random(5)
    rig = Rig()
    rig.queue(max_tries=5)
    for _ in range(5):
        rig.publish(count=60, size=20_000)
    poison = {(2, 7), (4, 40)}
    alive: dict[int, tuple[int, Connection]] = {}
    parts: dict[int, list[list[tuple[Unacked, int]]]] = {}
    for _ in range(20_000):
        worker = chance.randrange(workers)
        if worker not in alive:
            alive[worker] = rig.consume(credit=credit)
            parts[alive[worker][0]] = []
        for held in rig.deliveries():
            assert held.consumer is not None
            messages = [(held, index) for index in bitmap.indices(held.bits)]
            parts[held.consumer.number].append(messages)
        consumer, connection = alive[worker]
        if not parts[consumer]:
            if not rig.info().batches:
                break
            rig.advance(0.2)
            continue
        held, index = parts[consumer][0].pop(0)
        if (number(held.entry.batch.batch_id), index) in poison:
            rig.broker.release(connection, rig.now, lost=True)
            rig.sync()
            del alive[worker]
            continue
        if not late:
            rig.ack(held, index)
            rig.broker.add_credit(consumer, 1)
        if not parts[consumer][0]:
            parts[consumer].pop(0)
            if late:
                rig.broker.add_credit(consumer, held.bits.bit_count())
                rig.ack(held)
    assert rig.info().batches == 0
    assert {
        (batch, index) for batch, bits, _ in rig.dead() for index in bitmap.indices(bits)
    } == poison


def test_a_receiver_that_comes_back_was_not_killed() -> None:
    """A network that breaks all the time makes no candidates, and keeps the order."""
    rig = Rig()
    rig.queue(max_tries=1)
    for _ in range(3):
        rig.publish(count=3)
    for _ in range(50):
        _, connection = rig.consume(instance="one", credit=5)
        assert [(held.bits, held.candidates) for held in rig.deliveries()] == [(0b111, False)] * 2
        rig.broker.release(connection, rig.now, lost=True)
    rig.restart()  # the journal has recorded that too
    die(rig)
    rig.consume()
    assert not rig.deliveries()[0].candidates


def test_random_consumer_crashes_keep_the_order() -> None:
    chance = random.Random(7)
    rig = Rig()
    rig.queue()
    for _ in range(50):
        rig.publish(count=20)
    done: list[tuple[int, int]] = []
    while rig.info().batches:
        consumer, connection = rig.consume(credit=100)
        left = chance.randrange(100)
        while left > 0 and (found := rig.deliveries()):
            for held in found:
                for index in bitmap.indices(held.bits):
                    if left > 0:
                        rig.ack(held, index)
                        rig.broker.add_credit(consumer, 1)
                        done.append((number(held.entry.batch.batch_id), index))
                        left -= 1
        rig.broker.release(connection, rig.now, lost=True)
    assert done == [(batch, index) for batch in range(1, 51) for index in range(20)]


def test_long_work_on_a_candidate_keeps_its_consumer_from_the_rest_for_ten_seconds() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    die(rig, 3)
    rig.publish()
    rig.consume()
    assert numbers(rig.deliveries()) == [1]
    rig.advance(9.9)
    assert rig.deliveries() == []
    rig.advance(0.2)
    assert numbers(rig.deliveries()) == [2]


@pytest.mark.parametrize("how", ["closed", "cancelled", "superseded"])
def test_restarts_in_order_make_no_candidates(how: str) -> None:
    rig = Rig()
    rig.queue(max_tries=1)
    rig.publish(count=3)
    before = rig.log.last_lsn
    for _ in range(50):
        consumer, connection = rig.consume(name="worker")
        (held,) = rig.deliveries()
        assert held.bits == 0b111
        if how == "closed":
            rig.broker.release(connection, rig.now)
        elif how == "cancelled":
            rig.broker.cancel(consumer, release=True, now=rig.now)
    assert rig.dead() == []
    assert rig.log.last_lsn == before


def test_a_crash_counts_only_for_the_oldest_unacked_deliveries() -> None:
    rig = Rig()
    rig.queue()
    for _ in range(100):
        rig.publish()
    before = rig.log.last_lsn
    assert len(die(rig)) == 100
    assert rig.kinds(since=before) == [RecordKind.ATTEMPT] * 32


def test_a_poison_message_does_not_block_a_dead_letter_queue() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    rig.publish()
    for held in rig.fetch(Connection(), messages=2):
        rig.nack(held, requeue=False)
    for _ in range(6):
        _, connection = rig.consume("dead.q", credit=1)
        assert numbers(rig.deliveries()) == [1]
        rig.broker.release(connection, rig.now, lost=True)
    rig.consume("dead.q", credit=1)
    assert numbers(rig.deliveries()) == [2]


def test_candidates_expire_are_purged_and_are_seen() -> None:
    rig = Rig()
    rig.queue(ttl_ms=10_000)
    rig.publish()
    rig.publish()
    die(rig, 3)
    assert rig.info().messages_ready == 2
    assert rig.waiting() == [(1, 1), (2, 1)]
    rig.advance(10.3)
    assert [reason for _, _, reason in rig.dead()] == ["expired"] * 2
    rig.publish()
    die(rig, 3)
    assert rig.broker.purge("q") == 1
    rig.consume()
    assert rig.deliveries() == []


def test_a_fetch_finds_candidates_too() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    rig.publish()
    die(rig, 3)
    connection = Connection()
    (first,) = rig.fetch(connection, messages=9)
    assert rig.fetch(connection, messages=9) == []
    rig.ack(first)
    (second,) = rig.fetch(connection, messages=9)
    assert numbers([first, second]) == [1, 2]


# --- timeouts ----------------------------------------------------------------------------------


def test_what_waits_behind_other_work_does_not_time_out() -> None:
    """Each of 30 messages takes six seconds, with a timeout of ten: none is redelivered."""
    rig = Rig()
    rig.queue(ack_timeout_ms=10_000)
    for _ in range(30):
        rig.publish()
    rig.consume()
    for held in rig.deliveries():
        rig.advance(6)
        assert held.bits
        rig.ack(held)
    assert rig.info().batches == 0
    assert rig.deliveries() == []


def test_a_late_ack_counts_if_the_message_has_not_been_redelivered() -> None:
    rig = Rig()
    rig.queue(ack_timeout_ms=1000)
    rig.publish(count=3)
    rig.publish()
    _, connection = rig.consume(credit=1)
    (held,) = rig.deliveries()
    rig.advance(1.1)
    assert rig.info().messages_unacked == 0
    rig.broker.ack(Connection(), held.tag, None, rig.now)  # another connection's ack is ignored
    rig.ack(held, 0)
    assert rig.waiting() == [(1, 0b110), (2, 1)]
    (taken,) = rig.fetch(Connection())
    assert taken.bits == 0b110
    rig.ack(held)
    assert rig.info().messages_unacked == 2
    rig.ack(taken)
    rig.restart()
    assert rig.waiting() == [(2, 1)]
    rig.broker.release(connection, rig.now)


def test_a_late_ack_counts_for_what_was_fetched_too() -> None:
    rig = Rig()
    rig.queue(ack_timeout_ms=1000)
    rig.publish()
    (held,) = rig.fetch(Connection())
    rig.advance(1.1)
    rig.ack(held)
    assert rig.waiting() == []


@pytest.mark.parametrize("requeue", [True, False])
def test_a_late_ack_of_the_rest_leaves_what_was_nacked_late(requeue: bool) -> None:
    rig = Rig()
    rig.queue(ack_timeout_ms=1000)
    rig.publish(count=3)
    (held,) = rig.fetch(Connection())
    rig.advance(1.1)
    rig.nack(held, 0, requeue=requeue)
    rig.ack(held)
    assert rig.waiting() == [(1, 0b001)]


def test_only_what_was_worked_on_counts_an_attempt_when_a_consumer_hangs() -> None:
    rig = Rig()
    rig.queue(max_tries=2)
    for _ in range(3):
        rig.publish()
    rig.consume()
    for records in ([RecordKind.ATTEMPT], [RecordKind.DECLARE_QUEUE, RecordKind.DEAD]):
        assert len(rig.deliveries()) == 3
        before = rig.log.last_lsn
        rig.advance(300.1)
        assert rig.kinds(since=before) == records
    assert rig.dead() == [(1, 1, "timeout")]
    assert numbers(rig.deliveries()) == [2, 3]


def test_the_rest_of_a_batch_does_not_die_with_the_one_that_hangs() -> None:
    rig = Rig()
    rig.queue(max_tries=3)
    rig.publish(count=40)
    rig.consume()
    for _ in range(100):
        for held in rig.deliveries():
            if held.bits >> 20 & 1:
                rig.advance(300.1)
            else:
                rig.ack(held)
        if not rig.info().batches:
            break
    assert rig.dead() == [(1, 1 << 20, "timeout")]


@pytest.mark.parametrize("is_superseded", [False, True])
def test_crashes_count_only_against_messages_that_do_not_wait(is_superseded: bool) -> None:
    rig = Rig()
    rig.queue()
    for _ in range(40):  # more than the oldest deliveries that a crash is blamed on
        rig.publish(count=2)
    _, connection = rig.consume(name="worker")
    *waiting, last = rig.deliveries()
    for held in waiting:
        rig.broker.note_waiting(connection, held.tag, None, "retry")
    rig.broker.note_waiting(connection, last.tag, 0b01, "retry")
    if is_superseded:
        rig.consume(name="worker", credit=0)
    rig.broker.release(connection, rig.now, lost=True)
    assert not any(held.entry.crashes for held in waiting)
    assert last.entry.crashes == {1: 0b10}
    assert rig.info().messages_ready == 80


def test_a_candidate_that_only_waits_is_cleared_and_holds_up_nothing() -> None:
    rig = Rig()
    rig.queue()
    rig.publish(count=2)
    die(rig, 3)
    rig.publish()
    _, connection = rig.consume()
    (held,) = rig.deliveries()
    rig.broker.note_waiting(connection, held.tag, 0b01, "retry")
    assert not rig.deliveries()  # the delivery's other message is still a candidate
    rig.ack(held, 1)
    assert numbers(rig.deliveries()) == [2]
    rig.restart()
    assert die(rig) == [Lost(1, 0b01, False), Lost(2, 1, False)]


def test_a_candidate_that_waits_for_a_worker_stays_isolated_and_is_blamed_only_once_read() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    die(rig, 3)
    rig.publish()
    for reports, crashes in [(["worker"], 3), (["worker", "nothing"], 4)]:
        _, connection = rig.consume()
        (held,) = rig.deliveries()
        for waits_for in reports:
            rig.broker.note_waiting(connection, held.tag, None, waits_for)
        assert not rig.deliveries()
        rig.broker.release(connection, rig.now, lost=True)
        assert held.entry.crashes == {crashes: 1}


def test_a_candidate_that_waits_for_a_worker_stays_isolated_after_its_neighbours_ack() -> None:
    rig = Rig()
    rig.queue()
    rig.publish(count=2)
    die(rig, 3)
    rig.publish()
    _, connection = rig.consume()
    (held,) = rig.deliveries()
    rig.broker.note_waiting(connection, held.tag, None, "worker")
    rig.ack(held, 0)
    assert held.bits == 0b10
    assert not rig.deliveries()
    rig.ack(held, 1)
    assert numbers(rig.deliveries()) == [2]
