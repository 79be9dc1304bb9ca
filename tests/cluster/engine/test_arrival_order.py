"""What a reader does with batches that RabbitMQ delivers too early."""

from __future__ import annotations

import pytest

from ciphermq.cluster.engine.publishing.order import ArrivalOrder

pytestmark = pytest.mark.extended


def add(order: ArrivalOrder[int], number: int, sender: str = "ann", *, now: float = 0) -> list[int]:
    after = f"{sender} {number - 1}" * (number > 1)
    return order.add(number, f"{sender} {number}", sender=sender, after=after, now=now)


def test_a_batch_that_has_overtaken_others_waits_for_them() -> None:
    order: ArrivalOrder[int] = ArrivalOrder()
    assert add(order, 7) == [7]  # the first batch has no known predecessor
    assert add(order, 10) == add(order, 11) == add(order, 9) == []
    assert add(order, 3, "bob") == [3]
    assert len(order) == 3
    assert add(order, 8) == [8, 9, 10, 11]
    assert add(order, 12) == [12]
    assert not order


def test_the_order_continues_from_the_batches_of_an_earlier_channel() -> None:
    order: ArrivalOrder[int] = ArrivalOrder({"ann 4": "ann", "ann 6": "ann"})
    assert add(order, 9) == add(order, 8) == []
    assert add(order, 6) == [6]  # a client has 6 in flight, and has finished 5
    assert add(order, 7) == [7, 8, 9]


def test_a_redelivered_batch_does_not_wait() -> None:
    order: ArrivalOrder[int] = ArrivalOrder()
    assert [add(order, number) for number in (5, 6, 5, 6, 7)] == [[5], [6], [5], [6], [7]]


def test_flush_releases_waiting_batches_in_order_of_arrival() -> None:
    order: ArrivalOrder[int] = ArrivalOrder()
    add(order, 1)
    assert add(order, 5) == add(order, 3) == []
    assert order.flush() == [5, 3]
    assert not order


def test_flush_keeps_a_batch_behind_its_predecessor() -> None:
    order: ArrivalOrder[int] = ArrivalOrder()
    add(order, 1)
    assert add(order, 9) == add(order, 5) == add(order, 6) == add(order, 4) == []
    assert order.flush() == [9, 4, 5, 6]
    assert not order


def test_batches_that_wait_for_each_other_are_released_too() -> None:
    order: ArrivalOrder[int] = ArrivalOrder()
    add(order, 1)
    for number, after in ((5, "7"), (6, "5"), (7, "6")):
        assert order.add(number, str(number), sender="ann", after=after, now=0) == []
    assert order.flush() == [5, 6, 7]
    assert not order


def test_each_batch_waits_for_its_own_time() -> None:
    order: ArrivalOrder[int] = ArrivalOrder()
    add(order, 1)
    add(order, 1, "bob")
    assert add(order, 3, now=10) == add(order, 5, "bob", now=11) == add(order, 4, now=12) == []
    assert order.since == 10
    assert add(order, 2, now=13) == [2, 3, 4]
    assert order.since == 11


def test_a_batch_waits_for_as_long_as_older_ones_of_its_sender_come() -> None:
    order: ArrivalOrder[int] = ArrivalOrder()

    def comes(number: int, sender: str, now: float) -> list[int]:
        name, after = f"{sender} {number}", f"{sender} {number - 1}"
        return order.add(number, name, sender=sender, after=after, now=now, published_ms=number)

    comes(1, "ann", 0)
    assert comes(200, "ann", 10) == []
    assert comes(2, "ann", 11) == [2]
    assert comes(3, "ann", 14) == [3]
    assert order.since == 14
    assert comes(201, "ann", 15) == []
    assert comes(1, "bob", 16) == [1]
    assert order.since == 14
