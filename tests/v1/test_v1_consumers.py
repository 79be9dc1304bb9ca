"""Queues with both 1.x messages and sealed batches, and consumers that take only 1.x messages."""

from __future__ import annotations

import msgspec
import pytest

from ciphermq.errors import AccessRefused, NotFound
from ciphermq.protocol.v1_format import internal_id
from ciphermq.server.broker.queues import Unacked
from ciphermq.v1.server.message_kind import V1_MESSAGES
from support.queues.broker_rig import Connection, Rig, header


def publish_v1(rig: Rig, message_id: str, key: str = "q", client: str = "sender") -> None:
    made = msgspec.structs.replace(
        header(0, key=key, sender=client, receivers=()), batch_id=internal_id(message_id)
    )
    rig.broker.publish(client, made, internal_id(message_id), bytes(100), rig.now)
    rig.sync()


def consume_v1(rig: Rig, credit: int = 100) -> tuple[int, Connection]:
    connection = Connection()
    consumer, _ = rig.broker.consume(
        "q",
        client="r",
        consumer_name="",
        credit=credit,
        sink=connection,
        now=rig.now,
        kind=V1_MESSAGES,
    )
    return consumer.number, connection


def kinds(deliveries: list[Unacked]) -> str:
    return "".join("x" if held.entry.batch.foreign else "s" for held in deliveries)


@pytest.fixture
def rig() -> Rig:
    made = Rig()
    made.queue()
    return made


def mix(rig: Rig, kinds: str) -> None:
    for number, kind in enumerate(kinds):
        if kind == "x":
            publish_v1(rig, f"m-{number}")
        else:
            rig.publish()


def test_a_1x_consumer_gets_nothing_sealed(rig: Rig) -> None:
    mix(rig, "sxsxs")
    consume_v1(rig)
    assert kinds(rig.deliveries()) == "xx"
    assert rig.broker.counts()["messages_nobody_takes"] == 3
    assert (rig.info().messages_onex, rig.info().messages_ready) == (2, 3)
    mix(rig, "ss")
    assert rig.deliveries() == []
    publish_v1(rig, "later")
    assert kinds(rig.deliveries()) == "x"


def test_a_cmq2_consumer_gets_both_kinds_in_order(rig: Rig) -> None:
    mix(rig, "sxxsx")
    rig.consume()
    assert kinds(rig.deliveries()) == "sxxsx"
    assert rig.broker.counts()["messages_nobody_takes"] == 0


def test_both_kinds_of_consumer_share_1x_messages(rig: Rig) -> None:
    consume_v1(rig)
    both, _ = rig.consume()
    mix(rig, "xxxxss")
    given = rig.deliveries()
    assert len(given) == 6
    takers = [held.consumer.number for held in given if held.consumer and held.entry.batch.foreign]
    assert takers.count(both) == 2
    assert all(held.consumer and held.consumer.number == both for held in given[4:])


def test_a_consumer_without_credit_does_not_block_a_1x_consumer(rig: Rig) -> None:
    rig.consume(credit=0)
    consume_v1(rig)
    mix(rig, "sx")
    assert kinds(rig.deliveries()) == "x"


def test_a_sealed_batch_waits_until_somebody_takes_it(rig: Rig) -> None:
    consume_v1(rig, credit=1)
    mix(rig, "sxx")
    assert kinds(rig.deliveries()) == "x"
    rig.consume()
    assert kinds(rig.deliveries()) == "sx"


def test_a_delivery_to_a_1x_consumer_never_times_out(rig: Rig) -> None:
    publish_v1(rig, "m")
    consume_v1(rig)
    (held,) = rig.deliveries()
    rig.advance(100_000)
    assert held.bits
    assert rig.info().messages_unacked == 1
    rig.ack(held)
    assert rig.info().messages_unacked == 0


def test_a_1x_fetch_gets_only_1x_messages_and_never_times_out(rig: Rig) -> None:
    mix(rig, "sx")
    connection = Connection()
    found = rig.broker.assignment.fetch(
        "q", owner=connection, messages=5, now=rig.now, kind=V1_MESSAGES
    )
    assert kinds(found) == "x"
    rig.advance(100_000)
    assert found[0].bits


def test_what_comes_again_costs_no_credit(rig: Rig) -> None:
    mix(rig, "xxx")
    _, first = consume_v1(rig)
    assert len(rig.deliveries()) == 3
    rig.broker.release(first, rig.now)
    number, _ = consume_v1(rig, credit=1)
    publish_v1(rig, "new")
    publish_v1(rig, "newer")
    given = rig.deliveries()
    assert [held.redelivered for held in given] == [True, True, True, False]
    rig.broker.add_credit(number, 1)
    assert len(rig.deliveries()) == 1


def test_order_survives_returns_and_restarts(rig: Rig) -> None:
    mix(rig, "sxsx")
    _, connection = rig.consume()
    assert kinds(rig.deliveries()) == "sxsx"
    rig.broker.release(connection, rig.now)
    assert [live for _, live in rig.waiting()] == [1, 1, 1, 1]
    rig.consume()
    assert kinds(rig.deliveries()) == "sxsx"
    rig.restart()
    assert rig.info().messages_onex == 2
    rig.consume()
    assert kinds(rig.deliveries()) == "sxsx"


def test_only_its_sender_can_have_a_message_redelivered(rig: Rig) -> None:
    publish_v1(rig, "m")
    consume_v1(rig)
    (held,) = rig.deliveries()
    with pytest.raises(AccessRefused):
        rig.broker.requeue("somebody", internal_id("m"), rig.now)
    rig.broker.requeue("sender", internal_id("m"), rig.now)
    (again,) = rig.deliveries()
    assert not held.bits
    assert again.redelivered
    rig.ack(held)
    rig.ack(again)
    with pytest.raises(NotFound):
        rig.broker.requeue("sender", internal_id("m"), rig.now)


def test_two_senders_messages_with_one_id_are_requeued_separately(rig: Rig) -> None:
    publish_v1(rig, "m", client="ann")
    publish_v1(rig, "m", client="ben")
    consume_v1(rig)
    first, second = rig.deliveries()
    rig.broker.requeue("ben", internal_id("m"), rig.now)
    assert (bool(first.bits), bool(second.bits)) == (True, False)
    rig.ack(first)
    with pytest.raises(AccessRefused):
        rig.broker.requeue("ann", internal_id("m"), rig.now)
    rig.restart()
    rig.broker.requeue("ben", internal_id("m"), rig.now)


def test_dead_and_purged_messages_are_counted(rig: Rig) -> None:
    mix(rig, "xs")
    _, connection = rig.consume()
    (held, _) = rig.deliveries()
    rig.broker.nack(
        connection, held.tag, None, requeue=False, reason="rejected", detail="", now=rig.now
    )
    assert (rig.info().messages_onex, rig.info("dead.q").messages_onex) == (0, 1)
    rig.sync()
    rig.broker.purge("dead.q")
    assert rig.broker.counts()["messages_onex"] == 0
