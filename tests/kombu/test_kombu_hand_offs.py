"""What a steady Kombu connection doesn't repeat for each message, and still does when it must."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest import mock
from uuid import NAMESPACE_OID, uuid3

import pytest
from kombu_connections import Connect, wait_until

from ciphermq._common import limits
from ciphermq.client.sync.loop import called
from kombu import Consumer, Message, Producer, Queue
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


def results_of(thread: str) -> Queue:
    return Queue(str(uuid3(NAMESPACE_OID, thread)), auto_delete=True)


def test_a_result_queue_is_declared_again_only_when_it_has_gone(connect: Connect) -> None:
    connection = connect(path="declared")
    link, queue = connection.connect().link, results_of("a")(connection)
    queue.declare()
    with mock.patch.object(link, "run", wraps=link.run) as hand_off:
        queue.declare()
    hand_off.assert_not_called()
    link.run(link.client.delete_queue(link.run(link.topology.find(queue.name))))
    wait_until(lambda: not link.topology.renew_results(queue.name))
    queue.declare()
    assert link.run(link.topology.counts(queue.name)) is not None


def test_a_result_queue_that_is_declared_again_counts_as_the_newest(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.kombu.keepalive._MAX_QUEUES", 2)
    connection = connect(path="newest")
    for thread in "abac":
        results_of(thread)(connection).declare()
    is_kept = connection.transport.topology.renew_results
    assert [is_kept(results_of(thread).name) for thread in "abc"] == [True, False, True]


def test_results_go_on_beyond_the_first_credit(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DEFAULT_PREFETCH", 6)
    connection, queue = connect(path="credit"), results_of("a")
    got: list[Message] = []
    with Consumer(connection, [queue], no_ack=True, on_message=got.append):
        for number in range(20):
            Producer(connection).publish(number, routing_key=queue.name, delivery_mode=1)
        while len(got) < 20:
            connection.drain_events(timeout=TIMEOUT)
    assert [message.payload for message in got] == list(range(20))


def test_a_sender_is_reused_and_concurrent_tasks_share_no_batch(connect: Connect) -> None:
    connection = connect(path="senders")
    link, queue, producer = connection.connect().link, Queue("q")(connection), Producer(connection)
    queue.declare()
    with (
        mock.patch.object(link.client, "sender", wraps=link.client.sender) as new_sender,
        ThreadPoolExecutor(4) as threads,
    ):
        list(threads.map(lambda number: producer.publish(number, routing_key="q"), range(12)))
        new_sender.reset_mock()
        producer.publish(12, routing_key="q")
    new_sender.assert_not_called()
    for _ in range(13):
        assert link.run(link.fetch("q")).message.index == 0


def test_an_ack_wakes_nobody_while_no_message_waits(connect: Connect) -> None:
    connection = connect(path="acks")
    link = connection.connect().link
    got: list[Message] = []
    with Consumer(connection, [Queue("q")], on_message=got.append, prefetch_count=1):
        Producer(connection).publish(1, routing_key="q")
        connection.drain_events(timeout=TIMEOUT)
        link.run(called(link.wakeup.wait, 0))  # after the delivery's own wake-up
        got[0].ack()
        assert not link.run(called(link.wakeup.wait, 0))


@pytest.mark.parametrize("freed_by", ["ack", "ack of a fetched message", "higher limit"])
def test_a_message_that_waits_for_the_prefetch_limit_wakes_the_application(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, freed_by: str
) -> None:
    monkeypatch.setattr("ciphermq.kombu.prefetch._EXCESS_LINGER", 1e5)
    connection, queue = connect(path="freed"), Queue("q")
    link, producer = connection.connect().link, Producer(connection)
    got: list[Message] = []
    producer.publish(1, routing_key="q", declare=[queue])
    if freed_by == "ack of a fetched message":
        got.append(queue(connection).get())
    with Consumer(connection, [queue], on_message=got.append, prefetch_count=2) as consumer:
        if not got:
            connection.drain_events(timeout=TIMEOUT)
        consumer.qos(prefetch_count=1)
        producer.publish(2, routing_key="q")
        wait_until(lambda: connection.transport.consumers[0].source.ready)
        link.run(called(link.wakeup.wait, 0))  # after the delivery's own wake-up
        if freed_by == "higher limit":
            consumer.qos(prefetch_count=2)
        else:
            got[0].ack()
        assert link.run(called(link.wakeup.wait, 0))
        connection.drain_events(timeout=TIMEOUT)
    assert [message.payload for message in got] == [1, 2]
