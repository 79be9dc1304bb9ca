"""pika, unchanged: what it sees through the proxy is what it sees without it."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel, BlockingConnection

from proxy.helpers.direct_and_proxied import Endpoint, Endpoints, published
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

LARGE = bytes(range(256)) * 78_125  # 20 MB


@contextmanager
def connected(endpoint: Endpoint, **options: Any) -> Iterator[BlockingConnection]:
    parameters = pika.ConnectionParameters(
        host="localhost",
        port=endpoint.port,
        virtual_host=endpoint.vhost,
        credentials=pika.PlainCredentials(endpoint.user, endpoint.password),
        ssl_options=pika.SSLOptions(endpoint.tls, "localhost") if endpoint.tls else None,
        **options,
    )
    connection = BlockingConnection(parameters)
    try:
        yield connection
    finally:
        if connection.is_open:
            connection.close()


def converse(endpoint: Endpoint) -> dict[str, Any]:
    """Use many features of AMQP, and return what the client has seen."""
    seen: dict[str, Any] = {}
    with connected(endpoint) as connection:
        params = connection._impl.params
        seen["tuned"] = (params.channel_max, params.frame_max, params.heartbeat)
        seen["capabilities"] = sorted(connection._impl.server_capabilities.items())
        channel = connection.channel()
        seen["confirms"] = confirms(channel, endpoint.name)
        seen["consumed"] = consumed(channel, endpoint.name)
        seen["transactions"] = transactions(connection.channel(), endpoint.name)
        seen["cancelled"] = cancelled(connection.channel(), connection.channel(), endpoint.name)
        # This comes last, because pika 1.5 raises the error again when it next waits for events.
        seen["missing"] = missing(connection.channel())
    return seen


def confirms(channel: BlockingChannel, queue: str) -> list[Any]:
    channel.confirm_delivery()
    channel.queue_declare(queue, durable=True)
    properties = pika.BasicProperties(headers={"n": 1, "x": [2**40, {"y": None}]}, delivery_mode=2)
    for body in (b"", b"\xce", LARGE):
        channel.basic_publish("", queue, body, properties, mandatory=True)
    with pytest.raises(pika.exceptions.UnroutableError) as error:
        channel.basic_publish("", f"{queue}-missing", b"nobody", mandatory=True)
    (returned,) = error.value.messages
    return [returned.method.reply_code, returned.method.reply_text, returned.body]


def consumed(channel: BlockingChannel, queue: str) -> list[Any]:
    found = []
    channel.basic_qos(prefetch_count=1)
    for method, properties, body in channel.consume(queue, inactivity_timeout=TIMEOUT):
        assert method is not None
        found.append(
            (published(properties.headers), method.redelivered, hashlib.sha256(body).hexdigest())
        )
        channel.basic_ack(method.delivery_tag)
        if len(found) == 3:
            break
    channel.cancel()
    return found


def transactions(channel: BlockingChannel, queue: str) -> list[int]:
    channel.tx_select()
    counts = []
    for end in (channel.tx_rollback, channel.tx_commit):
        channel.basic_publish("", queue, b"one")
        channel.basic_publish("", queue, b"two")
        end()
        counts.append(channel.queue_declare(queue, passive=True).method.message_count)
    channel.queue_purge(queue)
    channel.tx_commit()
    return counts


def missing(channel: BlockingChannel) -> tuple[int, str]:
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as error:
        channel.queue_declare("missing", passive=True)
    return error.value.reply_code, error.value.reply_text


def cancelled(channel: BlockingChannel, other: BlockingChannel, queue: str) -> bool:
    """The broker says when a consumer's queue is deleted."""
    cancels = []
    channel.add_on_cancel_callback(lambda method: cancels.append(method.method.consumer_tag))
    tag = channel.basic_consume(queue, lambda *_: None)
    other.queue_delete(queue)
    deadline = time.monotonic() + TIMEOUT
    while not cancels and time.monotonic() < deadline:
        channel.connection.process_data_events(time_limit=0.1)
    return cancels == [tag]


@pytest.mark.parametrize("endpoints", ["plain", "tls", "sealed"], indirect=True)
def test_a_conversation_is_the_same(endpoints: Endpoints) -> None:
    direct, proxied = converse(endpoints.direct), converse(endpoints.proxied)
    for name, value in direct.items():
        assert str(proxied[name]).replace("proxied", "direct") == str(value), name


def refusal(endpoint: Endpoint) -> tuple[str, Any]:
    with pytest.raises(pika.exceptions.AMQPConnectionError) as error, connected(endpoint):
        pass
    # pika 1.5 adds the port to its message, and the proxy's port differs from the node's.
    texts = tuple(str(each).replace(f"port={endpoint.port}", "") for each in error.value.args)
    return type(error.value).__name__, texts


def test_a_refusal_of_a_vhost_is_the_same(endpoints: Endpoints) -> None:
    elsewhere = endpoints.otherwise(vhost="no such vhost")
    assert refusal(elsewhere.proxied) == refusal(elsewhere.direct)


@pytest.mark.parametrize(
    "wrong", [{"password": "wrong"}, {"user": "nobody"}], ids=["password", "user"]
)
def test_a_refused_login_has_the_same_code_and_text(
    endpoints: Endpoints, wrong: dict[str, str]
) -> None:
    """It comes one step later: which broker is asked depends on the vhost, so the proxy has tuned
    the connection before it can know. pika guesses the cause from the step."""
    elsewhere = endpoints.otherwise(**wrong)
    direct, proxied = refusal(elsewhere.direct), refusal(elsewhere.proxied)
    assert (direct[0], proxied[0]) == ("ProbableAuthenticationError", "ProbableAccessDeniedError")
    assert proxied[1] == direct[1]
    assert "(403) 'ACCESS_REFUSED - Login was refused" in str(proxied[1])


@pytest.mark.parametrize("endpoints", ["tls"], indirect=True)
def test_heartbeats_keep_an_idle_connection(endpoints: Endpoints) -> None:
    with connected(endpoints.proxied, heartbeat=1) as connection:
        assert connection._impl.params.heartbeat == 1
        connection.process_data_events(time_limit=4)
        assert connection.channel().is_open
