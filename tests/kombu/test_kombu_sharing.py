"""A process's Kombu connections share a client, and one that is dropped leaves nothing behind."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from kombu.exceptions import OperationalError
from kombu_connections import Connect, drained, wait_until

from ciphermq._common import limits
from ciphermq.testing import TemporaryBroker
from kombu import Connection, Consumer, Producer, Queue
from support.garbage import collect_garbage
from support.queues.broker import Broker
from support.waiting import TIMEOUT


def client_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "ciphermq client"}


def test_connections_that_open_at_once_share_one_client(connect: Connect) -> None:
    before = client_threads()
    connections = [connect(path=f"together{number}") for number in range(8)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(Connection.connect, connections))
    (thread,) = client_threads() - before
    for connection in connections[1:]:
        connection.release()
    Queue("q")(connections[0]).declare()
    connections[0].release()
    assert not thread.is_alive()


def test_identities_share_nothing(connect: Connect) -> None:
    links = [connect(name).connect().link for name in ("shop", "bob")]
    assert [link.client.name for link in links] == ["shop", "bob"]


@pytest.mark.extended
@pytest.mark.parametrize("end", ["release", "collect", "drop"])
def test_a_connection_ends_without_the_others(connect: Connect, broker: Broker, end: str) -> None:
    staying = connect(path=end)
    consumed, fetched = Queue("consumed"), Queue("fetched")
    for queue in (consumed, fetched):
        Producer(staying).publish(queue.name, routing_key=queue.name, declare=[queue])
    consumers = broker.consumers

    def use() -> None:
        connection = staying.clone()
        Queue("own", exclusive=True)(connection).declare()
        Consumer(connection, [consumed], on_message=lambda _: None).consume()
        connection.drain_events(timeout=TIMEOUT)
        assert fetched(connection).get() is not None
        if end != "drop":
            getattr(connection, end)()

    use()
    if end == "drop":
        collect_garbage()
    assert {*drained(staying, consumed, fetched, count=2)} == {"consumed", "fetched"}
    wait_until(lambda: broker.consumers == consumers)


def test_the_last_dropped_connection_closes_the_client(connect: Connect, broker: Broker) -> None:
    before = client_threads()
    connection = connect(path="last").clone()
    Consumer(connection, [Queue("q")], on_message=print, prefetch_count=1).consume()
    (thread,) = client_threads() - before
    del connection
    collect_garbage()
    wait_until(lambda: not thread.is_alive() and not broker.server.context.sessions)


@pytest.mark.extended
def test_a_new_connection_fails_while_the_broker_is_unavailable() -> None:
    with TemporaryBroker() as broker:
        connection = Connection(f"{broker.url}?identity={broker.identity('shop')}")
        client = connection.connect().link.client
        broker.stop()
        with connection:
            wait_until(lambda: not client.connected)
            with pytest.raises(OperationalError):
                connection.clone().ensure_connection(max_retries=0)


@pytest.mark.extended
def test_consumers_can_outnumber_the_brokers_limit_for_one_connection(connect: Connect) -> None:
    queue = Queue("q", no_declare=True)
    Queue("q")(connect(path="many")).declare()
    connections = [connect(path="many") for _ in range(limits.MAX_CONSUMERS_PER_CONNECTION + 1)]
    for connection in connections:
        Consumer(connection, [queue], on_message=print).consume()
    channel = connections[0].default_channel
    wait_until(lambda: channel.queue_declare("q", passive=True).consumer_count == len(connections))


def test_only_the_newest_result_queues_are_kept_alive(
    connect: Connect, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.kombu.keepalive._MAX_QUEUES", 2)
    connection = connect(path="kept")
    connection.connect()  # which makes the client's inbox
    before = set(broker.engine.queue_names())
    names: list[str] = []
    for queue in (Queue("x", exclusive=True), *(Queue(name, auto_delete=True) for name in "abac")):
        queue(connection).declare()
        names += set(broker.engine.queue_names()) - before - set(names)
    wait_until(lambda: [broker.engine.queue(name).consumers for name in names] == [1, 1, 0, 1])


@pytest.mark.extended
def test_a_thread_for_each_request_gets_its_result(
    connect: Connect, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Threads that follow each other mostly get the same id; here they always do.
    monkeypatch.setattr("kombu.common.threading", SimpleNamespace(get_ident=lambda: 1))
    worker = connect(path="requests")
    app = Celery(broker=worker.hostname, backend="rpc://", set_as_current=False)
    tasks = Queue("celery")(worker)
    uncollected: list[Any] = []

    def call() -> Any:
        uncollected.append(app.send_task("task", connection=worker))
        uncollected[-1].then(lambda _: None)  # starts the consumer of this thread's results
        return uncollected[-1], tasks.get(no_ack=True).properties["reply_to"]

    def finish(result: Any, reply_to: str) -> bool:
        answer = {"task_id": result.id, "status": "SUCCESS", "result": result.id}
        Producer(worker).publish(answer, routing_key=reply_to)
        return bool(result.get(timeout=TIMEOUT) == result.id)

    def in_new_thread(work: Callable[[], Any]) -> Any:
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(work).result()

    first = in_new_thread(call)
    assert all(in_new_thread(lambda: finish(*call())) for _ in range(8))
    assert len(broker.server.context.sessions) == 1
    # The first thread's result can still be had, once the last thread's consumer has gone.
    connections = [result.backend.result_consumer._connection for result in uncollected]
    for connection in connections[1:]:
        connection.release()
    assert finish(*first)
    connections[0].release()
