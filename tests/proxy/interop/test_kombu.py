"""kombu (what Celery speaks with), unchanged, through the proxy and without it."""

from __future__ import annotations

from typing import Any

import amqp.exceptions
import pytest

import kombu
from proxy.helpers.direct_and_proxied import Endpoint, Endpoints
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

LARGE = "x" * 20_000_000


def connection_to(endpoint: Endpoint, **options: Any) -> kombu.Connection:
    tls = {"ca_certs": endpoint.ca_file} if endpoint.ca_file else False
    return kombu.Connection(
        hostname="localhost",
        port=endpoint.port,
        userid=endpoint.user,
        password=endpoint.password,
        virtual_host=endpoint.vhost,
        transport="pyamqp",
        ssl=tls,
        **options,
    )


def converse(endpoint: Endpoint) -> dict[str, Any]:
    seen: dict[str, Any] = {}
    exchange = kombu.Exchange("tasks", type="direct", durable=True)
    queue = kombu.Queue(endpoint.name, exchange, routing_key=endpoint.name, max_priority=3)
    with connection_to(endpoint, transport_options={"confirm_publish": True}) as connection:
        connection.connect()
        inner = connection.connection
        seen["tuned"] = (inner.channel_max, inner.frame_max)
        producer = connection.Producer(serializer="json")
        bodies = [{"n": 1, "text": "ä"}, "", LARGE]
        for body in bodies:
            producer.publish(
                body,
                exchange=exchange,
                routing_key=endpoint.name,
                declare=[queue],
                retry=True,
                priority=1,
            )
        found = []

        def take(body: Any, message: kombu.Message) -> None:
            found.append(body)
            seen["properties"] = {
                name: message.properties.get(name) for name in ("delivery_mode", "priority")
            }
            message.ack()

        with connection.Consumer(queue, callbacks=[take], accept=["json"], prefetch_count=1):
            while len(found) < len(bodies):
                connection.drain_events(timeout=TIMEOUT)
        seen["bodies"] = found == bodies
        simple = connection.SimpleQueue(f"{endpoint.name}-simple")
        simple.put({"hello": "world"})
        message = simple.get(timeout=TIMEOUT)
        seen["simple"] = message.payload
        message.reject()
        with pytest.raises(simple.Empty):
            simple.get(block=False)
        simple.close()
    return seen


@pytest.mark.parametrize("endpoints", ["plain", "tls", "sealed"], indirect=True)
def test_a_conversation_is_the_same(endpoints: Endpoints) -> None:
    assert converse(endpoints.proxied) == converse(endpoints.direct)


def refusal(endpoint: Endpoint) -> tuple[str, str]:
    connection = connection_to(endpoint)
    with pytest.raises((amqp.exceptions.AMQPError, OSError)) as error:
        connection.connect()
    connection.release()
    return type(error.value).__name__, str(error.value)


@pytest.mark.parametrize(
    "wrong",
    [{"password": "wrong"}, {"vhost": "no such vhost"}],
    ids=["password", "vhost"],
)
def test_a_refusal_is_the_same(endpoints: Endpoints, wrong: dict[str, str]) -> None:
    elsewhere = endpoints.otherwise(**wrong)
    assert refusal(elsewhere.proxied) == refusal(elsewhere.direct)


@pytest.mark.parametrize("endpoints", ["plain"], indirect=True)
def test_heartbeats_keep_an_idle_connection(endpoints: Endpoints) -> None:
    with connection_to(endpoints.proxied, heartbeat=2) as connection:
        connection.connect()
        assert connection.get_heartbeat_interval() == 2
        for _ in range(9):  # as a worker's timer does it
            connection.heartbeat_check()
            try:
                connection.drain_events(timeout=0.5)
            except TimeoutError:
                continue
        assert connection.channel().is_open
