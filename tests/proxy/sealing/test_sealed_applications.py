"""Applications that use pika as ever, with RabbitMQ between two sealing proxies."""

from __future__ import annotations

import socket

import httpx
import pamqp.base
import pamqp.frame
import pika
import pytest
from pamqp.body import ContentBody
from pamqp.commands import Basic, Channel, Connection
from pamqp.header import ContentHeader
from pika.exceptions import ChannelClosedByBroker, ProbableAccessDeniedError

from ciphermq.amqp import property_list
from ciphermq.testing.processes import free_port
from support.rabbit.rabbitmq import Vhost, wait_until
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


def test_an_order_is_unreadable_in_rabbitmq(shop, vhost: Vhost) -> None:
    shop.rules(vhost.name, "REQUIRED")
    given = pika.BasicProperties(
        content_type="text/plain", headers={"task": "pay"}, correlation_id="c1", delivery_mode=2
    )
    with shop.channel("shop", vhost.name) as channel:
        channel.confirm_delivery()
        channel.queue_declare("billing")
        for number in range(20):
            body = b"" if number == 3 else b"secret %d" % number * (1 + 40_000 * (number == 5))
            channel.basic_publish("", "billing", body, given, mandatory=True)
    with shop.channel(None, vhost.name) as channel:
        method, properties, body = channel.basic_get("billing")
        assert properties.content_type == property_list.CONTENT_TYPE
        assert properties.headers is None
        assert properties.delivery_mode == 2
        assert b"secret" not in body
        assert b"pay" not in body
        channel.basic_nack(method.delivery_tag)
    with shop.channel("billing", vhost.name) as channel:
        got = []
        for method, properties, body in channel.consume("billing", inactivity_timeout=TIMEOUT):
            got.append(body)
            assert properties.headers.pop("x-ciphermq-sender") == "shop"
            properties.headers.pop("x-ciphermq-id")
            assert vars(properties) == vars(given)
            assert (method.exchange, method.routing_key) == ("", "billing")
            channel.basic_ack(method.delivery_tag)
            if len(got) == 20:
                break
        channel.cancel()
    assert got[0] == b"secret 0"
    assert got[3] == b""
    assert len(got[5]) == 40_001 * 8
    assert vhost.counts()["billing"] == 0


def test_what_has_no_rule_is_not_sent(shop, vhost: Vhost) -> None:
    proxy = shop.proxies["shop"]
    proxy("SEAL", "PUBLISH", f"n {vhost.name}", vhost.name, "", "billing.*", "TO", "nobody")
    proxy("SEAL", "PUBLISH", f"p {vhost.name}", vhost.name, "", "plain", "PLAIN")
    with shop.channel("shop", vhost.name) as channel:
        channel.queue_declare("plain")
        channel.basic_publish("", "plain", b"in the clear")
        with pytest.raises(ChannelClosedByBroker, match="SEAL PUBLISH") as refused:
            channel.confirm_delivery()
            channel.basic_publish("", "other", b"secret")
        assert refused.value.reply_code == 403
        channel = channel.connection.channel()
        with pytest.raises(ChannelClosedByBroker, match="'nobody'") as refused:
            channel.confirm_delivery()
            channel.basic_publish("", "billing.1", b"secret")
        assert refused.value.reply_code == 406
    with shop.channel(None, vhost.name) as channel:
        assert channel.basic_get("plain")[2] == b"in the clear"


def test_a_client_that_connects_while_the_first_rule_is_set(shop, vhost: Vhost) -> None:
    with shop.channel(None, vhost.name) as channel:
        channel.queue_declare("billing")
    with socket.create_connection(("127.0.0.1", shop.ports["shop"]), timeout=TIMEOUT) as client:

        def send(*sent: pamqp.base.Frame | ContentHeader | ContentBody) -> None:
            client.sendall(b"".join(pamqp.frame.marshal(each, 1) for each in sent))

        def begin(*sent: pamqp.base.Frame) -> None:
            client.sendall(b"".join(pamqp.frame.marshal(each, 0) for each in sent))

        client.sendall(b"AMQP\0\0\x09\x01")
        login = f"\0{shop.node.user}\0{shop.node.password}"
        begin(Connection.StartOk({}, "PLAIN", login), Connection.TuneOk(2047, 131072, 0))
        assert client.recv(1)
        shop.rules(vhost.name)
        begin(Connection.Open(vhost.name))
        send(Channel.Open(), Basic.Publish(routing_key="billing"))
        send(ContentHeader(body_size=6), ContentBody(b"SECRET"))
        wait_until(lambda: vhost.counts() == {"billing": 1})
    with shop.channel("billing", vhost.name) as channel:
        _, properties, body = channel.basic_get("billing", auto_ack=True)
    assert (body, properties.headers["x-ciphermq-sender"]) == (b"SECRET", "shop")


def test_no_rule_hides_another_and_none_is_no_permission(shop, vhost: Vhost) -> None:
    proxy, name = shop.proxies["shop"], vhost.name
    proxy("SEAL", "PUBLISH", f"all {name}", name, "*", "#", "TO", "billing")
    with pytest.raises(AssertionError, match="comes first"):
        proxy("SEAL", "PUBLISH", f"one {name}", name, "", "one", "TO", "eve")
    proxy("SEAL", "PUBLISH", f"one {name}", name, "", "one", "TO", "eve", "BEFORE", f"all {name}")
    rules = proxy.json("SEAL", "PRINT")["settings"]["publish"]
    assert [rule["name"] for rule in rules if rule["vhost"] == name] == [
        f"one {name}",
        f"all {name}",
    ]
    for rule in ("one", "all"):
        proxy("SEAL", "DELETE", "PUBLISH", f"{rule} {name}")
    with shop.channel("shop", name) as channel:
        channel.confirm_delivery()
        with pytest.raises(ChannelClosedByBroker, match="SEAL PUBLISH"):
            channel.basic_publish("", "one", b"secret")
    proxy("SEAL", "STOP", name)
    with pytest.raises(ProbableAccessDeniedError), shop.channel("shop", name):
        pass


def test_refused_messages_are_put_aside(shop, vhost: Vhost) -> None:
    shop.rules(vhost.name, "REQUIRED")
    with shop.channel(None, vhost.name) as channel:
        channel.queue_declare("billing")
        channel.basic_publish("", "billing", b"not sealed")
    with shop.channel("shop", vhost.name) as channel:
        channel.basic_publish("", "billing", b"1")
        channel.basic_publish("", "billing", b"2")
    with shop.channel("billing", vhost.name) as channel:
        method, _, body = channel.basic_get("billing")
        assert body == b"1"
        method, _, body = channel.basic_get("billing")
        assert body == b"2"
        channel.basic_ack(method.delivery_tag, multiple=True)
    wait_until(lambda: vhost.counts() == {"billing": 0, "billing.refused": 1})
    with shop.channel(None, vhost.name) as channel:
        _, properties, body = channel.basic_get("billing.refused")
        assert body == b"not sealed"
        assert properties.headers["x-ciphermq-reason"] == "not-sealed"
        assert properties.headers["x-ciphermq-queue"] == "billing"
    proxy = shop.proxies["billing"]
    counts = proxy.json("SEAL", "PRINT")["messages"][vhost.name]["billing"]
    assert counts == {"opened": 2, "plain": 0, "not-sealed": 1}
    port = free_port()
    proxy("METRICS", "START", str(port))
    metrics = httpx.get(f"http://127.0.0.1:{port}/metrics").text
    (line,) = [line for line in metrics.splitlines() if vhost.name in line and "not-sealed" in line]
    assert line.startswith("ciphermq_proxy_opened_messages_total{")
    assert line.endswith("} 1.0")
    page = httpx.get(f"http://127.0.0.1:{port}/view/overview").text
    proxy("METRICS", "STOP")
    assert "could not be opened" in page
