"""The commands and the programs of the guides to sealed AMQP do what the pages say."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

import ciphermq.sync
from ciphermq.testing.processes import free_port
from support.queues.background import background_broker
from support.rabbit.rabbitmq import Node, Vhost
from support.user import pages
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

PAGE = "extensions/sealed-amqp"
SET_UP = pages.section(PAGE, "Set it up")
(PROGRAM,) = pages.blocks(PAGE, "python", "Encrypt RabbitMQ messages in Python")
(RETURN,) = pages.blocks(PAGE, "python", "Return refused messages")
CARRIER, RECEIVER = pages.blocks(PAGE, "python", "Between RabbitMQ and a CipherMQ broker")


def test_the_pages_commands_hide_a_message_from_rabbitmq(tmp_path: Path, blue: Node) -> None:
    commands = pages.commands(PAGE, "Set it up")
    tools = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": tools, "CIPHERMQ_HOME": str(tmp_path / "ciphermq")}
    ports = {"5672": blue.port, "5673": free_port(), "5674": free_port()}
    with blue.vhost("/shop") as vhost, ExitStack() as stack:
        for text, name in re.findall(r"^```toml\n(# (\S+)\n.*?)^```$", SET_UP, re.M | re.S):
            text = re.sub("567[234]", lambda port: str(ports[port[0]]), text)
            (tmp_path / name).write_text(text.replace('"/"', f'"{vhost.name}"'))
        for command in commands:
            if command.startswith("ciphermq-proxy "):
                proxy = subprocess.Popen(
                    [*shlex.split(command), "--workers", "1"],
                    cwd=tmp_path,
                    env=environment,
                    stdout=subprocess.PIPE,
                )
                stack.enter_context(proxy)
                stack.callback(proxy.terminate)
                assert b" ready on " in proxy.stdout.readline()
            else:
                subprocess.run(command, shell=True, cwd=tmp_path, env=environment, check=True)
        shop, billing, direct = (
            stack.enter_context(
                pika.BlockingConnection(pika.URLParameters(blue.url(vhost.name, port=ports[port])))
            ).channel()
            for port in ("5673", "5674", "5672")
        )
        shop.confirm_delivery()
        shop.queue_declare("orders", durable=True)
        for _ in range(2):
            shop.basic_publish("", "orders", b"2 chairs")
        assert b"chairs" not in direct.basic_get("orders", auto_ack=True)[2]
        assert billing.basic_get("orders", auto_ack=True)[2] == b"2 chairs"
        with pytest.raises(pika.exceptions.AMQPConnectionError, match="403"):
            pika.BlockingConnection(pika.URLParameters(blue.url("/", port=ports["5673"])))

    with blue.vhost("/program") as vhost:
        program = PROGRAM.replace("amqp://guest:guest@127.0.0.1/", blue.url(vhost.name))
        assert _run(program, tmp_path, environment) == "shop sends 2 chairs\n"


def test_a_sealed_order_arrives_through_both_brokers(shop, vhost: Vhost, tmp_path: Path) -> None:
    """From an application behind the proxy to a client of a CipherMQ broker, by a carrier that
    can't read it."""
    shop.rules(vhost.name)
    with shop.channel("shop", vhost.name) as channel:
        channel.confirm_delivery()
        channel.queue_declare("orders")
        channel.basic_publish("", "orders", b"2 chairs")
    deployment = shop.deployment
    deployment.add("carrier")
    with background_broker(deployment) as broker:
        environment = {
            **os.environ,
            "CIPHERMQ_HOME": str(deployment.home),
            "CIPHERMQ_URL": broker.url,
        }
        with ciphermq.sync.connect(broker.url, identity=deployment.identity("billing")) as client:
            client.register_key()
        carry = CARRIER.replace("amqp://guest:guest@127.0.0.1/", shop.node.url(vhost.name))
        _run(carry.replace("inactivity_timeout=5", "inactivity_timeout=1"), tmp_path, environment)
        receive = RECEIVER.replace('keys="keys"', f"keys={str(shop.keys)!r}")
        # The page's virtual host is "/", and its rule is called "orders".
        receive = receive.replace('rules="orders"', f'rules="orders {vhost.name}"')
        receive = receive.replace('senders="shop"', f'senders="shop", vhost={vhost.name!r}')
        assert _run(receive, tmp_path, environment) == "shop sends 2 chairs\n"


def test_the_pages_program_returns_refused_messages(shop, vhost: Vhost, tmp_path: Path) -> None:
    orders = [b"order %d" % number for number in range(6)]
    rule, billing = f"orders {vhost.name}", shop.proxies["billing"]
    shop.proxies["shop"]("SEAL", "PUBLISH", rule, vhost.name, "*", "#", "TO", "billing")
    billing("SEAL", "CONSUME", vhost.name, "orders", rule, "eve", "REQUIRED")  # the wrong sender
    with shop.channel("shop", vhost.name) as channel:
        channel.confirm_delivery()
        channel.queue_declare("orders", durable=True)
        channel.queue_bind("orders", "amq.direct")
        for number, order in enumerate(orders):
            given = pika.BasicProperties(delivery_mode=2, headers={"number": number})
            channel.basic_publish(("", "amq.direct")[number % 2], "orders", order, given)

    def waiting(channel: BlockingChannel, queue: str) -> int:
        return channel.queue_declare(queue, passive=True).method.message_count

    with shop.channel(None, vhost.name) as direct:
        direct.queue_declare("orders.refused", durable=True, arguments={"x-queue-type": "quorum"})
        with shop.channel("billing", vhost.name) as channel:
            assert channel.basic_get("orders")[0] is None
            until(lambda: waiting(direct, "orders.refused") == len(orders))
            # The proxy copies one message at a time. So once this last message has been copied, all
            # orders are acknowledged.
            direct.basic_publish("", "orders", b"plain")
            until(
                lambda: (
                    channel.basic_get("orders") and waiting(direct, "orders.refused") > len(orders)
                )
            )
        billing("SEAL", "CONSUME", vhost.name, "orders", rule, "shop", "REQUIRED")
        program = RETURN.replace("amqp://guest:guest@127.0.0.1/", shop.node.url(vhost.name))
        _run(program, tmp_path, dict(os.environ))
        until(lambda: waiting(direct, "orders.refused") == 0)
    with shop.channel("billing", vhost.name) as channel:
        for number, order in enumerate(orders):
            method, properties, body = channel.basic_get("orders", auto_ack=True)
            assert (body, method.exchange) == (order, ("", "amq.direct")[number % 2])
            assert properties.headers["number"] == number
            assert "x-ciphermq-reason" not in properties.headers


def _run(program: str, directory: Path, environment: dict[str, str]) -> str:
    ended = subprocess.run(
        [sys.executable, "-c", program],
        env=environment,
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout
