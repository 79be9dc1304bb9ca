"""Kombu over a real broker: queues, exchanges, settling, waiting, and a connection that breaks."""

from __future__ import annotations

import itertools
import socket
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from kombu.exceptions import ChannelError, OperationalError
from kombu_connections import Connect, drained, wait_until

import ciphermq.kombu  # noqa: F401 - a test may import too little of Kombu
from ciphermq import sync
from ciphermq.errors import ConnectFailed, IdentityNotFound, Unavailable, Unroutable, UsageError
from ciphermq.kombu.connection import ConnectionSettings, read_settings
from ciphermq.protocol.cmq2.frames import Sealed
from ciphermq.protocol.envelope import Header
from ciphermq.server.sessions.publishing import PublishHandler
from ciphermq.testing.processes import free_port
from kombu import Connection, Consumer, Exchange, Producer, Queue
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment
from support.queues.engines import client_only
from support.waiting import TIMEOUT

pytestmark = pytest.mark.both_engines

# --- exchanges and queues -------------------------------------------------------------------------


@pytest.mark.extended
def test_exchanges_route_as_in_amqp(connect: Connect) -> None:
    connection = connect(path="routing")
    topic, fanout = Exchange("t", "topic"), Exchange("f", "fanout")
    queues = [
        Queue("eu", topic, routing_key="eu.#"),
        Queue("all", fanout),
        Queue("also", fanout, auto_delete=True),
        Queue("plain", Exchange("d", "direct"), routing_key="k"),
    ]
    for queue in queues:
        queue(connection).declare()
    producer = Producer(connection)
    producer.publish({"n": 1}, exchange=topic, routing_key="eu.de.x")
    producer.publish({"n": 2}, exchange=fanout)
    producer.publish(b"\x00\n\xff", exchange="d", routing_key="k")
    producer.publish({"n": 4}, exchange="", routing_key="plain")
    producer.publish({"n": 5}, exchange="", routing_key="also", delivery_mode=1)
    assert drained(connection, queues[0], count=1) == [{"n": 1}]
    assert drained(connection, queues[1], count=1) == [{"n": 2}]
    assert drained(connection, queues[2], count=2) == [{"n": 2}, {"n": 5}]
    assert drained(connection, queues[3], count=2) == [b"\x00\n\xff", {"n": 4}]
    with pytest.raises(UsageError, match="'headers'"):
        Exchange("h", "headers")(connection).declare()


def test_an_unroutable_message_is_an_error_only_if_it_is_persistent(connect: Connect) -> None:
    connection = connect(path="nowhere")
    producer = Producer(connection)
    with pytest.raises(Unroutable):
        producer.publish({}, routing_key="missing")
    producer.publish({}, routing_key="missing", delivery_mode=1)
    listeners = Exchange("listeners", "fanout")(connection)
    listeners.declare()
    producer.publish({}, exchange=listeners)
    with pytest.raises(ChannelError, match=r"NOT_FOUND.*'missing'"):
        Queue("missing")(connection).queue_declare(passive=True)


@client_only
def test_routing_goes_on_after_an_attempt_without_an_answer(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = connect(path="doubt")
    queue = Queue("q")(connection)
    queue.declare()
    listeners = Exchange("listeners", "fanout")(connection)
    listeners.declare()
    check, attempts = PublishHandler._check, itertools.count()

    def leave_every_other_in_doubt(handler: PublishHandler, sealed: Sealed) -> Header:
        if next(attempts) % 2:
            return check(handler, sealed)
        error = Unavailable("RabbitMQ has not confirmed it")
        error.maybe_stored = True
        raise error

    monkeypatch.setattr(PublishHandler, "_check", leave_every_other_in_doubt)
    producer = Producer(connection)
    # A transient message is offered to a short-lived queue of that name first.
    producer.publish("found", routing_key="q", delivery_mode=1)
    producer.publish("for nobody", exchange=listeners)
    assert drained(connection, queue, count=1) == ["found"]


@client_only
def test_events_that_cannot_be_sent_are_logged_once(
    connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    connection = connect(path="early", options="&to=shop,later")
    events = Exchange("events", "topic")(connection)
    events.declare()
    for _ in range(3):
        Producer(connection).publish({}, exchange=events, delivery_mode=1)
    connection.release()  # which waits for what is being sent
    assert caplog.text.count("no client 'later'") == 1


@pytest.mark.extended
def test_short_lived_queues_go_with_their_program(connect: Connect, broker: Broker) -> None:
    connection = connect(path="short")
    queue = Queue("mine", exclusive=True)(connection)
    queue.declare()
    Producer(connection).publish({"stale": True}, routing_key="mine")
    names = [name for name in broker.engine.queue_names() if name.startswith("shop/replies-")]
    wait_until(lambda: broker.engine.queue(names[-1]).consumers == 1)  # so the broker keeps it
    # A killed program can't delete its queue, so the next declaration must.
    connection.transport.topology._own_queues.clear()
    connection.release()
    again = connect(path="short")
    queue = Queue("mine", exclusive=True)(again)
    queue.declare()
    assert queue.queue_declare(passive=True).message_count == 0
    again.release()
    with pytest.raises(ChannelError):
        queue(connect(path="short")).queue_declare(passive=True)


@pytest.mark.extended
def test_a_control_queue_goes_with_the_last_worker_of_its_name(connect: Connect) -> None:
    # The timeouts differ, so that the connections have separate clients, as two processes would.
    workers = [connect(path="named", options=f"&timeout={seconds}") for seconds in (60, 61)]
    queue, observer = Queue("w.celery.pidbox", auto_delete=True), connect(path="named")
    for worker in workers:
        Consumer(worker, [queue], on_message=print).consume()
    wait_until(lambda: queue(observer).queue_declare(passive=True).consumer_count == 3)
    workers[0].release()
    queue(observer).queue_declare(passive=True)
    workers[1].release()
    with pytest.raises(ChannelError):
        queue(observer).queue_declare(passive=True)


def test_a_queue_can_be_counted_fetched_from_and_purged(connect: Connect, broker: Broker) -> None:
    connection = connect(path="counting")
    queue = Queue("q")(connection)
    queue.declare()
    producer = Producer(connection)
    for number in range(3):
        producer.publish(number, routing_key="q")
    if broker.differs("a queue's counts"):
        wait_until(lambda: queue.queue_declare(passive=True).message_count == 3)
    else:
        assert queue.queue_declare(passive=True).message_count == 3
    first = queue.get()
    assert first is not None
    assert first.payload == 0
    first.ack()
    assert queue.purge() == 2
    assert queue.get() is None
    queue.delete()
    assert queue.get() is None


@pytest.mark.extended
def test_requeueing_a_fetched_message_is_no_delivery_attempt(connect: Connect) -> None:
    connection = connect(path="looking")
    queue = Queue("q")(connection)
    queue.declare()
    producer = Producer(connection)
    for number in range(2):
        producer.publish(number, routing_key="q")
    for _ in range(25):  # more than a message's delivery attempts
        message = queue.get()
        assert message is not None
        assert message.payload == 0
        message.requeue()


# --- receiving ------------------------------------------------------------------------------------


@pytest.mark.extended
def test_prefetch_limits_deliveries_and_reject_requeues_or_dead_letters(
    connect: Connect, broker: Broker
) -> None:
    connection = connect(path="settling")
    queue = Queue("q")(connection)
    queue.declare()
    producer = Producer(connection)
    for number in range(4):
        producer.publish(number, routing_key="q")
    held: list[Any] = []
    with Consumer(connection, [queue], on_message=held.append, prefetch_count=2) as consumer:
        while len(held) < 2:
            connection.drain_events(timeout=TIMEOUT)
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.1)
        held[0].reject()
        held[1].requeue()
        while len(held) < 5:  # the requeued one comes again, after a back-off
            connection.drain_events(timeout=TIMEOUT)
            if held[-1].payload != 1:
                held[-1].ack()
        consumer.qos(prefetch_count=50)
        (again,) = (message for message in held[2:] if message.payload == 1)
        assert again.delivery_info["redelivered"]
    again.ack()  # also after its consumer was cancelled
    connection.release()
    broker.run(broker.reaches("settling.q", 0, 0))
    broker.run(broker.holds("dead.settling.q", 1, 0))


@pytest.mark.extended
def test_a_cancelled_consumer_keeps_only_what_it_delivered(
    connect: Connect, broker: Broker
) -> None:
    connection = connect(path="cancelled")
    queue = Queue("q")(connection)
    queue.declare()
    producer = Producer(connection)
    for number in range(100):
        producer.publish(number, routing_key="q")
    listeners = connection.transport.link.client._context.connection._listeners
    without_consumers = listeners.copy()
    held: list[Any] = []
    for _ in range(3):
        with Consumer(connection, [queue], on_message=held.append):
            connection.drain_events(timeout=TIMEOUT)
    others = drained(connect(path="cancelled"), queue, count=97)
    assert {*others, *(message.payload for message in held)} == {*range(100)}
    broker.run(broker.holds("cancelled.q", 0, 3))
    for message in held:
        message.ack()
    broker.run(broker.reaches("cancelled.q", 0, 0))
    wait_until(lambda: listeners == without_consumers)


@pytest.mark.extended
@client_only
@pytest.mark.parametrize("cancelled", [False, True])
def test_an_unacked_task_is_renewed(
    connect: Connect, broker: Broker, deployment: Deployment, cancelled: bool
) -> None:
    connection = connect(path="slow")
    queue = Queue("q")(connection)
    queue.declare()
    with sync.connect(broker.url, identity=deployment.identity("admin")) as admin:
        admin.update_queue("slow.q", ack_timeout_ms=600)
    Producer(connection).publish("a", routing_key="q")
    held: list[Any] = []
    with Consumer(connection, [queue], on_message=held.append) as consumer:
        connection.drain_events(timeout=TIMEOUT)
        if cancelled:
            consumer.cancel()
        broker.run(broker.until(lambda broker: broker.counter("acks") >= 4))
        held[0].ack()
    broker.run(broker.reaches("slow.q", 0, 0))


@pytest.mark.extended
def test_a_task_for_later_waits_at_the_broker(connect: Connect, broker: Broker) -> None:
    connection = connect(path="later")
    queue = Queue("q")(connection)
    queue.declare()
    at = datetime.now(UTC) + timedelta(seconds=1)
    producer = Producer(connection)
    producer.publish("later", routing_key="q", headers={"eta": at.isoformat()})
    tomorrow = (at + timedelta(days=1)).isoformat()
    producer.publish("expires", routing_key="q", headers={"eta": tomorrow}, expiration=3600)
    producer.publish("now", routing_key="q", headers={"eta": "2020-01-01T00:00:00"})
    found = drained(connection, queue, count=3)
    assert sorted(found) == ["expires", "later", "now"]
    assert found == ["expires", "now", "later"] or broker.differs("delayed messages")
    assert datetime.now(UTC) >= at


@pytest.mark.extended
@pytest.mark.parametrize("prefetch", [None, 4])
def test_a_lost_connection_delivers_nothing_twice(
    connect: Connect, broker: Broker, prefetch: int | None
) -> None:
    connection = connect(path="lost")
    queue = Queue("q")(connection)
    queue.declare()
    producer = Producer(connection)
    for number in range(3):
        producer.publish(number, routing_key="q")
    held: list[Any] = []
    with Consumer(connection, [queue], on_message=held.append, prefetch_count=prefetch):
        while len(held) < 3:
            connection.drain_events(timeout=TIMEOUT)

        async def cut() -> None:
            broker.cut()

        broker.run(cut())
        producer.publish(3, routing_key="q")
        while len(held) < 4:
            connection.drain_events(timeout=TIMEOUT)
        for message in held:
            message.ack()
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.3)
    connection.release()
    assert [message.payload for message in held] == [0, 1, 2, 3]
    broker.run(broker.holds("lost.q", 0, 0))


@pytest.mark.extended
@client_only
def test_a_message_that_the_broker_has_taken_back_is_not_passed_to_the_application(
    connect: Connect, broker: Broker
) -> None:
    first, second, queue = connect(path="rivals"), connect(path="rivals"), Queue("q")
    for number in range(20):
        Producer(first).publish(number, routing_key="q", declare=[queue])
    got: list[Any] = []
    with Consumer(first, [queue], on_message=got.append, prefetch_count=20):
        waiting = first.transport.consumers[0].source.ready
        wait_until(lambda: len(waiting) == 20)
        broker.run(broker.stop())
        wait_until(lambda: not waiting)
        with pytest.raises(TimeoutError):
            first.drain_events(timeout=0)
        broker.run(broker.start())
        while len(got) < 5:
            first.drain_events(timeout=TIMEOUT)
    others = drained(second, queue, count=15)
    assert sorted(others + [message.payload for message in got]) == list(range(20))


@pytest.mark.extended
@client_only
def test_other_clients_cannot_send_tasks(
    connect: Connect, broker: Broker, deployment: Deployment
) -> None:
    connection = connect(path="strangers")
    queue = Queue("q")(connection)
    queue.declare()
    with sync.connect(broker.url, identity=deployment.load("bob")) as bob:
        bob.sender("shop", queue="strangers.q").send(b'{"properties": {}}\nrun this')
    connect("bob", path="strangers", options="&to=shop").connect()
    Producer(connection).publish("ours", routing_key="q")
    assert drained(connection, queue, count=1) == ["ours"]
    broker.run(broker.holds("dead.strangers.q", 1, 0))


@pytest.mark.extended
def test_two_identities_share_the_queues(connect: Connect) -> None:
    web = connect("web", path="shared", options="&to=web,worker")
    worker = connect("worker", path="shared", options="&to=web,worker")
    worker.connect()  # this registers the key that messages are sealed for
    tasks = Queue("tasks", Exchange("tasks"), routing_key="tasks")
    results = Queue("results", auto_delete=True)
    results(web).declare()
    Producer(web).publish("task", exchange="tasks", routing_key="tasks", declare=[tasks])
    assert drained(worker, tasks, count=1) == ["task"]
    Producer(worker).publish("done", routing_key="results", delivery_mode=1)
    assert drained(web, results, count=1) == ["done"]


# --- settings -------------------------------------------------------------------------------------


def test_settings_are_read_from_the_url_and_mistakes_are_named() -> None:
    assert read_settings("cmq://") == ConnectionSettings()
    assert read_settings(
        "cmq://host:99/shop?identity=web&to=web,worker&senders=a, b"
    ) == ConnectionSettings("cmq://host:99", "shop.", "web", ("web", "worker"), ("a", "b"))
    assert read_settings("cmq://host?timeout=2.5").timeout == 2.5
    for wrong in ("soon", "0", "nan", "inf"):
        with pytest.raises(UsageError, match=f"timeout={wrong}"):
            read_settings(f"cmq://host?timeout={wrong}")
    with pytest.raises(UsageError, match="'identiy'"):
        read_settings("cmq://host?identiy=web")
    with pytest.raises(UsageError, match=r"'localhost'.*cmq://"):
        read_settings("localhost")


def test_transport_options_say_the_same_as_the_url() -> None:
    url = "cmq://?senders=a,web-*&max_age=1h&control_max_age=6m&max_size=1MB&strict_routes=true"
    options = {
        "senders": ["a", "web-*"],
        "max_age": timedelta(hours=1),
        "control_max_age": 360,
        "max_size": 1_000_000,
        "strict_routes": True,
        "max_retries": 3,  # Kombu's
        "visibility_timeout": 60,  # another transport's
    }
    expected = ConnectionSettings(
        senders=("a", "web-*"),
        max_age=3600,
        control_max_age=360,
        max_size=1_000_000,
        strict_routes=True,
    )
    assert read_settings(url) == read_settings("cmq://", options) == expected
    assert read_settings(url, options) == expected


@pytest.mark.parametrize(
    ("query", "options", "named"),
    [
        ("control_max_age=300", {}, "control_max_age.*300"),
        ("max_age=0", {}, "max_age"),
        ("max_age=", {}, "max_age"),
        ("strict_routes", {}, "strict_routes"),
        ("strict_routes=maybe", {}, "strict_routes"),
        ("max_size=lots", {}, "max_size"),
        ("", {"max_age": True}, "max_age"),
        ("", {"max_age": [60]}, "max_age"),
        ("", {"senders": 7}, "senders"),
        ("", {"strict_route": True}, "strict_routes"),
        ("", {"MAX-AGE": 60}, "max_age"),
        ("senders=*", {"senders": ["web"]}, "senders"),
    ],
)
def test_a_mistake_in_a_check_is_refused(query: str, options: dict[str, Any], named: str) -> None:
    with pytest.raises(UsageError, match=named):
        read_settings(f"cmq://?{query}", options)


@client_only
def test_failover_urls_are_refused_with_the_url_to_use(connect: Connect) -> None:
    one, two = (f"127.0.0.1:{free_port()}" for _ in range(2))
    with pytest.raises(UsageError, match=f"cmq://{one},{two}"):
        Connection(f"cmq://{one};cmq://{two}").transport.establish_connection()
    url = connect().hostname
    with Connection(f"{url};{url}") as connection:
        assert connection.connect()


def test_a_missing_identity_is_named() -> None:
    url = f"cmq://127.0.0.1:{free_port()}?identity=nobody"
    with pytest.raises(IdentityNotFound, match="'nobody'"):
        Connection(url).transport.establish_connection()


def test_a_closed_port_raises_connect_failed(deployment: Deployment) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        url = f"cmq://127.0.0.1:{bound.getsockname()[1]}?identity={deployment.load('shop').path}"
        with pytest.raises(ConnectFailed):
            Connection(url).transport.establish_connection()


@pytest.mark.extended
@client_only
def test_a_producer_goes_on_after_kombu_has_dropped_its_connection(connect: Connect) -> None:
    connection, queue = connect(), Queue("q")
    producer = Producer(connection)
    options = {"routing_key": "q", "retry": True, "retry_policy": {"max_retries": 3}}
    producer.publish(1, declare=[queue], **options)
    connection.collect()  # as Kombu does when its attempts to reconnect have run out
    producer.publish(2, declare=[queue], **options)
    assert drained(connection, queue, count=2) == [1, 2]


@pytest.mark.extended
def test_calls_time_out_without_the_broker(tmp_path: Path) -> None:
    deployment = make_deployment(tmp_path, ["shop"])
    identity = deployment.load("shop").path
    with background_broker(deployment) as broker:
        connection = Connection(f"{broker.url}?identity={identity}&timeout=0.3")
        queue = Queue("q")(connection)

        def declared() -> bool:
            with suppress(OperationalError):  # a loaded machine may miss the timeout
                return bool(queue.declare())
            return False

        wait_until(declared)
    with connection:
        with pytest.raises(OperationalError, match=r"0\.3 s"):
            Producer(connection).publish("task", routing_key="q", retry=True)
        with pytest.raises(OperationalError, match=r"0\.3 s"):
            queue.purge()
