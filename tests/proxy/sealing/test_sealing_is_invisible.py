"""Clients that use more of AMQP than most, behind sealing proxies and a real RabbitMQ."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

import pika
import pytest

import amqp
from support.rabbit.rabbitmq import Vhost, wait_until
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@contextmanager
def connected(shop, name: str, vhost: Vhost, query: str = "") -> Iterator[pika.BlockingConnection]:
    url = shop.node.url(vhost.name, port=shop.ports[name])
    with pika.BlockingConnection(pika.URLParameters(f"{url}?{query}")) as connection:
        yield connection


def fill(shop, vhost: Vhost, *bodies: bytes) -> None:
    """Fill the quorum queue `q`: with plain messages where the body says so, else sealed ones."""
    shop.rules(vhost.name, "REQUIRED")
    with shop.channel(None, vhost.name) as direct, shop.channel("shop", vhost.name) as sealing:
        direct.queue_declare("q", durable=True, arguments={"x-queue-type": "quorum"})
        for channel in (direct, sealing):
            channel.confirm_delivery()
        for body in bodies:
            (direct if body.startswith(b"plain") else sealing).basic_publish("", "q", body)


def messages(channel, count: int) -> Iterator[tuple[int, bytes]]:
    deliveries = channel.consume("q", inactivity_timeout=TIMEOUT)
    for _ in range(count):
        method, _, body = next(deliveries)
        assert method is not None
        yield method.delivery_tag, body


@pytest.mark.parametrize("prefetch", [1, 10])
def test_a_transacted_consumer_gets_the_messages_behind_refused_ones(
    shop, vhost: Vhost, prefetch: int
) -> None:
    fill(shop, vhost, b"plain", b"1", b"plain", b"plain", b"2", b"plain", b"3")
    with connected(shop, "billing", vhost) as connection:
        channel = connection.channel()
        channel.tx_select()
        channel.basic_qos(prefetch_count=prefetch)
        got = []
        for tag, body in messages(channel, 3):
            channel.basic_ack(tag, multiple=True)
            channel.tx_rollback()
            channel.basic_ack(tag, multiple=True)
            channel.tx_commit()
            got.append(body)
    assert got == [b"1", b"2", b"3"]
    wait_until(lambda: vhost.counts() == {"q": 0, "q.refused": 4})


def test_sealed_messages_pass_with_a_small_frame_max(shop, vhost: Vhost) -> None:
    fill(shop, vhost, b"plain" * 4000)
    bodies = [bytes(7000), bytes(40_000)]
    with connected(shop, "shop", vhost, "frame_max=8192") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for body in bodies:
            channel.basic_publish("", "q", body)
    with connected(shop, "billing", vhost, "frame_max=8192") as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=1)
        for tag, body in messages(channel, 2):
            assert body == bodies.pop(0)
            channel.basic_ack(tag)


@pytest.mark.parametrize("channel_max", [1, 2047])
def test_a_client_has_all_of_its_channels(shop, vhost: Vhost, channel_max: int) -> None:
    fill(shop, vhost, b"plain", b"1", b"plain", b"2")
    with connected(shop, "billing", vhost, f"channel_max={channel_max}") as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=1)
        for tag, body in messages(channel, 2):
            if body == b"1" and channel_max > 1:
                assert connection.channel(channel_max).queue_declare("q", passive=True)
            channel.basic_ack(tag)
    wait_until(lambda: vhost.counts() == {"q": 0, "q.refused": 2})


def test_a_client_consumes_with_its_former_tag_after_a_reconnect(shop, vhost: Vhost) -> None:
    fill(shop, vhost)
    url, tags = urlsplit(shop.node.url(vhost.name, port=shop.ports["billing"])), []
    for _ in range(2):
        with amqp.Connection(
            f"127.0.0.1:{url.port}", url.username, url.password, virtual_host=vhost.name
        ) as connection:
            channel = connection.channel()
            for tag in (*tags, ""):
                tags.append(channel.basic_consume("q", consumer_tag=tag, callback=print))
    assert tags[0] == tags[1] != tags[2]
