"""An exclusive consumer has its queue to itself, and its successor gets the rest in order."""

from __future__ import annotations

import pytest

from ciphermq.errors import Unavailable
from ciphermq.server.broker.retries import CRASHES_BEFORE_PAUSE
from support.queues.broker_rig import Connection, Rig, numbers


@pytest.fixture
def rig() -> Rig:
    rig = Rig()
    rig.queue(ack_timeout_ms=10_000, max_tries=20)
    for _ in range(3):
        rig.publish(count=2)
    return rig


def assert_locked(rig: Rig) -> None:
    for exclusive in (True, False):
        with pytest.raises(Unavailable, match="'q'"):
            rig.consume(exclusive=exclusive, instance="holder")
    with pytest.raises(Unavailable, match="'q'"):
        rig.fetch(Connection())


def test_the_lock_lasts_until_the_last_delivery_is_settled(rig: Rig) -> None:
    holder, _ = rig.consume(exclusive=True, credit=4, instance="holder")
    assert_locked(rig)
    first, second = rig.deliveries()
    rig.broker.cancel(holder, release=False, now=rig.now)
    rig.nack(second, tried=False)
    rig.ack(first, 0)
    assert_locked(rig)
    rig.nack(first, tried=False)
    rig.consume(exclusive=True)
    found = rig.deliveries()
    assert numbers(found) == [1, 2, 3]
    assert found[0].bits == 0b10


def test_an_exclusive_consumer_waits_for_ordinary_ones_and_for_fetches(rig: Rig) -> None:
    ordinary, _ = rig.consume(credit=0)
    with pytest.raises(Unavailable):
        rig.consume(exclusive=True)
    (fetched,) = rig.fetch(Connection())
    rig.broker.cancel(ordinary, release=True, now=rig.now)
    with pytest.raises(Unavailable):
        rig.consume(exclusive=True)
    rig.ack(fetched)
    rig.consume(exclusive=True)
    assert numbers(rig.deliveries()) == [2, 3]


def test_consumers_share_the_queue_again_after_an_exclusive_one(rig: Rig) -> None:
    _, connection = rig.consume(exclusive=True)
    rig.broker.release(connection, rig.now)
    rig.consume()
    rig.consume()
    assert len({held.owner for held in rig.deliveries()}) == 2


def test_only_the_same_client_and_name_replace_the_holder(rig: Rig) -> None:
    rig.consume(exclusive=True, name="only", credit=2)
    rig.deliveries()
    with pytest.raises(Unavailable):
        rig.consume(exclusive=True, name="only", client="another")
    rig.consume(exclusive=True, name="only")
    assert numbers(rig.deliveries()) == [1, 2, 3]
    assert_locked(rig)


def test_a_refused_consumer_replaces_nobody(rig: Rig) -> None:
    rig.consume(name="one")
    rig.consume(name="two")
    with pytest.raises(Unavailable):
        rig.consume(exclusive=True, name="one")
    assert rig.info().consumers == 2


def test_an_ack_timeout_ends_the_holder_and_requeues_all_its_messages(rig: Rig) -> None:
    holder, _ = rig.consume(exclusive=True)
    _, second, _ = rig.deliveries()
    rig.advance(9)
    rig.ack(second, 0)  # so only the first delivery is overdue
    rig.now += 2000
    assert [each.number for each in rig.broker.sweep(rig.now)] == [holder]
    rig.consume(exclusive=True)
    assert numbers(rig.deliveries()) == [1, 2, 3]


def test_nothing_overtakes_a_message_after_many_crashes(rig: Rig) -> None:
    for _ in range(CRASHES_BEFORE_PAUSE + 3):
        _, connection = rig.consume(exclusive=True)
        found = rig.deliveries()
        assert numbers(found)[0] == 1
        assert found[0].bits & 1
        rig.broker.release(connection, rig.now, lost=True)
        rig.sync()
