"""Where a program written for RabbitMQ relies on it: counts, arguments, broadcasts, prefetch."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from celery import Celery
from kombu.common import Broadcast
from kombu_connections import Connect, drained, wait_until

from ciphermq.errors import AccessRefused, Unroutable, UsageError
from kombu import Connection, Consumer, Exchange, Producer, Queue
from support.queues.broker import Broker
from support.queues.engines import client_only
from support.waiting import TIMEOUT

pytestmark = [pytest.mark.both_engines, pytest.mark.extended]


@pytest.mark.parametrize("auto_delete", [False, True])
def test_a_declaration_counts_messages_and_consumers(
    connect: Connect, broker: Broker, auto_delete: bool
) -> None:
    connection, monitor = (connect(path=f"counts-{auto_delete}") for _ in range(2))
    queue = Queue("q", auto_delete=auto_delete)
    for number in range(5):
        Producer(connection).publish(number, routing_key="q", declare=[queue])

    def counts() -> set[tuple[int, int]]:
        return {queue(monitor).queue_declare(passive=passive)[1:] for passive in (True, False)}

    if broker.differs("a queue's counts"):
        wait_until(lambda: counts() == {(5, 0)})
    else:
        assert counts() == {(5, 0)}
    with Consumer(connection, [queue], on_message=print, prefetch_count=2):
        wait_until(lambda: counts() == {(3, 1)})


# --- arguments ------------------------------------------------------------------------------------


def test_arguments_become_the_queues_properties(
    connect: Connect, broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    arguments = {"x-overflow": "reject-publish", "x-delivery-limit": 2, "x-queue-type": "quorum"}
    queue = Queue(
        "q", message_ttl=60, max_length=5, max_length_bytes=9999, queue_arguments=arguments
    )
    for _ in range(2):
        queue(connect(path="properties")).declare()
    spec = broker.engine.queue("properties.q").spec
    assert (spec.ttl_ms, spec.max_messages, spec.max_bytes, spec.max_tries) == (60_000, 5, 9999, 3)
    assert not [each for each in caplog.records if each.name == "ciphermq.client.kombu"]


@pytest.mark.parametrize("limit", [0, 10**18])
@client_only
def test_a_limit_that_no_queue_can_have_is_logged(
    connect: Connect, caplog: pytest.LogCaptureFixture, limit: int
) -> None:
    arguments = {"x-overflow": "reject-publish", "x-max-length": limit}
    Queue(f"q{limit}", queue_arguments=arguments)(connect(path="bounds")).declare()
    assert "x-max-length" in caplog.text


@pytest.mark.parametrize("exchange", ["dlx", ""])
@pytest.mark.parametrize("order", ["failed-retry", "retry-failed", "elsewhere-failed-retry"])
def test_an_expired_message_follows_the_dead_letter_exchange(
    connect: Connect, exchange: str, order: str
) -> None:
    connection, elsewhere = (connect(path=f"{order}{exchange}") for _ in range(2))
    arguments = {"x-dead-letter-exchange": exchange, "x-dead-letter-routing-key": "failed"}
    retry = Queue("retry", message_ttl=0.01, queue_arguments=arguments)
    failed = Queue("failed", Exchange("dlx"), "failed")(connection)
    queues = {"failed": failed, "retry": retry(connection), "elsewhere": retry(elsewhere)}
    for name in order.split("-"):
        queues[name].declare()
    Producer(connection).publish("job", routing_key="retry")
    assert drained(connection, failed, count=1) == ["job"]


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"max_priority": 9}, "x-max-priority"),
        ({"expires": 60}, "x-expires"),
        ({"max_length": 5}, "x-max-length"),
        ({"message_ttl": 0}, "x-message-ttl"),
        ({"queue_arguments": {"x-queue-type": "stream"}}, "x-queue-type"),
        ({"queue_arguments": {"x-dead-letter-exchange": ""}}, "x-dead-letter-exchange"),
        ({"binding_arguments": {"x-match": "all"}, "exchange": Exchange("e")}, "x-match"),
        ({"consumer_arguments": {"x-priority": 1}}, "x-priority"),
        ({"exchange": Exchange("a", arguments={"alternate-exchange": "b"})}, "alternate-exchange"),
    ],
)
@client_only
def test_an_argument_without_effect_is_logged_once(
    connect: Connect, caplog: pytest.LogCaptureFixture, options: dict[str, Any], named: str
) -> None:
    for _ in range(2):
        with Consumer(connect(path="ignored"), [Queue(named, **options)], on_message=print):
            pass
    assert sum(f"argument {named}" in line for line in caplog.messages) == 1


def test_an_existing_queue_keeps_its_properties(
    connect: Connect, broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    for ttl in (60, 30):
        Queue("q", message_ttl=ttl)(connect(path="existing")).declare()
    assert broker.engine.queue("existing.q").spec.ttl_ms == 60_000
    assert caplog.text.count("ttl_ms=30000") == 1
    with pytest.raises(UsageError, match="x-message-ttl"):
        Queue("q", queue_arguments={"x-message-ttl": "soon"})(connect(path="existing")).declare()


@client_only
def test_events_for_a_killed_monitor_do_not_expire_into_dead_letters(
    connect: Connect, broker: Broker
) -> None:
    connection = connect(path="events")
    with Celery(set_as_current=False) as app:
        queue = app.events.Receiver(connection).queue(connection)
    assert queue.message_ttl
    before = set(broker.engine.queue_names())
    queue.declare()
    (name,) = set(broker.engine.queue_names()) - before
    assert broker.engine.queue(name).spec.ttl_ms == 0


# --- broadcasts -----------------------------------------------------------------------------------


@pytest.mark.parametrize("workers_have_run", [False, True])
def test_a_broadcast_needs_no_worker(connect: Connect, workers_have_run: bool) -> None:
    name = f"all-{workers_have_run}"
    connection = connect(path="broadcast")
    if workers_have_run:
        Exchange(name, "fanout")(connection).declare()
    Exchange("direct")(connection).declare()
    with Celery(broker=connection.hostname, set_as_current=False) as app:
        app.conf.task_queues = [Broadcast(name), Queue("celery")]
        with app.connection_for_write() as own:
            app.send_task("reload", queue=name, connection=own)
            with pytest.raises(AccessRefused):
                app.send_task(
                    "job", exchange="misspelt", routing_key="k", retry=False, connection=own
                )
            with pytest.raises(Unroutable):
                app.send_task("job", exchange="direct", routing_key="k", connection=own)


# --- prefetch -------------------------------------------------------------------------------------


def filled(connection: Connection, **messages: int) -> list[Queue]:
    queues = [Queue(name) for name in messages]
    for queue in queues:
        queue(connection).declare()
        for _ in range(messages[queue.name]):
            Producer(connection).publish(queue.name, routing_key=queue.name)
    return queues


@pytest.mark.parametrize("prefetch", [1, 3])
def test_a_busy_consumer_leaves_the_other_queues_to_others(
    connect: Connect, broker: Broker, prefetch: int
) -> None:
    prefix = f"busy{prefetch}"
    busy, held = connect(path=prefix), []
    queues = filled(busy, video=prefetch, mail=0, bills=0)
    with Consumer(busy, queues, on_message=held.append, prefetch_count=prefetch):
        while len(held) < prefetch:
            busy.drain_events(timeout=TIMEOUT)
        filled(busy, video=2, mail=2, bills=2)
        assert Counter(drained(connect(path=prefix), *queues, count=6)) == dict.fromkeys(
            ("video", "mail", "bills"), 2
        )
        # One ack is enough for the next message, whichever queue has it.
        for name in ("bills", "mail", "video"):
            filled(busy, **{name: 1})
            held.pop().ack()
            busy.drain_events(timeout=TIMEOUT)
            assert held[-1].payload == name
    assert not [name for name in broker.engine.queue_names() if name.startswith(f"dead.{prefix}")]


def test_a_full_channel_asks_for_no_more(connect: Connect, broker: Broker) -> None:
    connection = connect(path="paused")
    queues = filled(connection, first=1, second=0)
    with Consumer(connection, queues, on_message=lambda _: None, prefetch_count=1):
        connection.drain_events(timeout=TIMEOUT)
        filled(connection, second=3)
        broker.run(broker.reaches("paused.second", 3, 0))
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.6)
        assert broker.engine.queue("paused.second").given <= 1


@client_only
def test_no_queue_is_starved(connect: Connect) -> None:
    connection = connect(path="fair")
    queues = filled(connection, a=12, b=12, c=12)
    found = drained(connection, *queues, count=18, prefetch_count=1)
    assert min(Counter(found)[name] for name in "abc") >= 4
