"""A due retry joins the end of its queue, so failing messages don't starve newer ones."""

from __future__ import annotations

from collections import Counter

import pytest

from ciphermq.protocol import bitmap
from ciphermq.server.broker import ages, queues
from support.queues.broker_rig import Connection, Rig, numbers


def with_due_retry(**spec: object) -> Rig:
    """Return a broker in which batch 1 is due for a retry, while batches 2 and 3 are ready."""
    rig = Rig()
    rig.queue(**spec)
    for _ in range(3):
        rig.publish()
    rig.nack(*rig.fetch(Connection()), delay=1, tried=False)
    rig.advance(2)
    return rig


@pytest.mark.parametrize("tried", [True, False])
@pytest.mark.parametrize("count", [1, 8])
@pytest.mark.parametrize("sent_after", [0, 25, 130])
def test_a_new_message_waits_for_at_most_one_attempt_of_each_failing_message(
    sent_after: int, count: int, tried: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "_ADMITTED_RETRIES", 7)
    rig = Rig()
    rig.queue(max_tries=1000)
    for _ in range(40):
        rig.publish(count=count)
    consumer, _ = rig.consume(credit=1, shares=True)
    attempts: Counter[tuple[int, int]] = Counter()
    for step in range(1000):
        if step == sent_after:
            rig.publish()
            attempts.clear()
        (held,) = rig.deliveries()
        (batch,) = numbers([held])
        if batch == 41:
            break
        attempts.update((batch, index) for index in bitmap.indices(held.bits))
        rig.broker.add_credit(consumer, held.bits.bit_count())
        rig.nack(held, delay=1, tried=tried)
        rig.advance(0.4)
    assert batch == 41
    assert set(attempts.values()) == {1}


def test_a_due_retry_goes_before_messages_that_are_sent_later() -> None:
    rig = with_due_retry()
    rig.publish()
    rig.consume()
    assert numbers(rig.deliveries()) == [2, 3, 1, 4]


def test_a_message_that_is_requeued_without_a_delay_keeps_its_place() -> None:
    rig = with_due_retry()
    rig.nack(*rig.fetch(Connection()), tried=False)
    rig.consume()
    assert numbers(rig.deliveries()) == [2, 3, 1]


def test_an_exclusive_consumer_gets_a_due_retry_in_its_old_place() -> None:
    rig = with_due_retry()
    rig.consume(exclusive=True)
    assert numbers(rig.deliveries()) == [1, 2, 3]


def test_a_due_retry_is_counted_and_purged() -> None:
    rig = with_due_retry()
    assert rig.info().messages_ready == rig.broker.purge("q") == 3
    assert not rig.broker.state.queue("q").due_retries


def test_a_due_retry_expires() -> None:
    rig = with_due_retry(ttl_ms=5000)
    rig.advance(4)
    assert sorted(rig.dead()) == [(batch, 1, "expired") for batch in (1, 2, 3)]
    assert not rig.broker.state.queue("q").due_retries


def test_a_due_retry_moves_to_another_engine() -> None:
    assert len(with_due_retry().broker.take_out("q", 10, 1 << 20)) == 3


@pytest.mark.parametrize(("delay", "is_planned"), [(60, False), (61, True), (3600, True)])
def test_a_long_pause_does_not_count_towards_the_age(delay: int, is_planned: bool) -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    queue, published_ms = rig.broker.state.queue("q"), rig.now
    rig.nack(*rig.fetch(Connection()), delay=delay, tried=False)
    assert ages.oldest_message_ms(queue) == (0 if is_planned else published_ms)
    rig.advance(delay + 5)
    since_ms = published_ms + delay * 1000 if is_planned else published_ms
    assert ages.oldest_message_ms(queue) == rig.info().oldest_ms == since_ms
