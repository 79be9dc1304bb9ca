"""Applications behind sealing proxies, with RabbitMQ between them, through each change of keys."""

from __future__ import annotations

import json
import logging
from contextlib import ExitStack, closing

import pika
import pytest
from pika.exceptions import ChannelClosedByBroker

from ciphermq import amqp
from ciphermq.testing.processes import free_port
from support.key_changes.conformance import KeyChangeConformance
from support.key_changes.holder import CLIENTS, COPY, NotSent
from support.key_changes.without_broker import WithKeyFolders
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import Vhost
from support.waiting import until

pytestmark = pytest.mark.extended

_log = logging.getLogger(__name__)

_CONFIG = """
default = {{ backend = "rabbitmq" }}
backends.rabbitmq = {{ datacenter = "dc1", host = "127.0.0.1", port = {rabbitmq} }}
listeners = [{{ address = "127.0.0.1", port = {port} }}]

[sealing]
strict = true
identity = "{identity}"
keys = "{keys}"

[[sealing.consume]]
vhost = "{vhost}"
queue = "{name}"
rules = ["{name}"]
senders = {senders}
required = true
"""
_PUBLISH_RULE = """
[[sealing.publish]]
name = "{to}"
vhost = "{vhost}"
exchange = ""
routing_key = "{to}"
receivers = ["{to}"]
"""


class ProxiedProgram:
    """A proxy's process, and an application that keeps one connection to it."""

    def __init__(self, holder: ProxyHolder, name: str, machine: str) -> None:
        self._holder = holder
        self._name = name
        self._machine = machine
        self._handled: list[str] = []
        home, vhost, port = holder.machines.root / machine, holder.vhost, free_port()
        text = _CONFIG.format(
            rabbitmq=vhost.node.port,
            port=port,
            identity=holder.identity_path(name, machine),
            keys=home / "keys",
            vhost=vhost.name,
            name=name,
            senders=json.dumps(CLIENTS),
        )
        rules = (_PUBLISH_RULE.format(to=to, vhost=vhost.name) for to in CLIENTS)
        (home / "proxy.toml").write_text(text + "".join(rules))
        with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
            for variable, value in holder.short_intervals().items():
                patch.setenv(variable, value)
            stack.enter_context(Proxy("--config", str(home / "proxy.toml")))
            self._connection = stack.enter_context(closing(holder.connect(port)))
            self._open_channel()
            self._stack = stack.pop_all()

    def _open_channel(self) -> None:
        self._channel = self._connection.channel()
        self._channel.confirm_delivery()

    def send(self, to: str, text: str) -> None:
        try:
            self._channel.basic_publish("", to, text.encode())
        except ChannelClosedByBroker as error:
            self._open_channel()
            raise NotSent(error.reply_text) from error

    def handled(self) -> list[str]:
        while self._name not in self._holder.paused:
            try:
                method, _, body = self._channel.basic_get(self._name)
            except ChannelClosedByBroker as error:
                # A proxy that lacks a key closes the channel, and the message stays in its queue.
                if self._machine != COPY:
                    raise
                _log.error("%s", error.reply_text)
                self._open_channel()
                break
            if method is None:
                break
            self._handled.append(body.decode())
            self._channel.basic_ack(method.delivery_tag)
        return self._handled

    def stop(self) -> None:
        self._stack.close()


class ProxyHolder(WithKeyFolders):
    vhost: Vhost

    def open(self) -> None:
        super().open()
        self.shorten("ciphermq.amqp.limits.AMQP_REFRESH")
        self.paused: set[str] = set()
        self._refused: dict[str, set[str]] = {name: set() for name in CLIENTS}
        self._rabbitmq = self.stack.enter_context(closing(self.connect())).channel()
        for name in CLIENTS:
            self._rabbitmq.queue_declare(name, durable=True)
            self._rabbitmq.queue_declare(f"{name}.refused", durable=True)

    def connect(self, port: int | None = None) -> pika.BlockingConnection:
        """Connect through the proxy at `port`, or to RabbitMQ itself."""
        url = self.vhost.node.url(self.vhost.name, port=port)
        return pika.BlockingConnection(pika.URLParameters(url))

    def launch(self, name: str, machine: str) -> ProxiedProgram:
        return ProxiedProgram(self, name, machine)

    def pause(self, name: str) -> None:
        self.paused.add(name)

    def resume(self, name: str) -> None:
        self.paused.remove(name)

    def refusals(self, name: str) -> set[str]:
        self.handled(name)
        self._refused[name] |= self._take_refused(name)
        return self._refused[name]

    def _take_refused(self, name: str) -> set[str]:
        codes = set()
        while properties := self._rabbitmq.basic_get(f"{name}.refused", auto_ack=True)[1]:
            codes.add(properties.headers["x-ciphermq-reason"])
        return codes

    def check_locked_out(self, name: str, machine: str) -> None:
        # The copy has no new CRL, so it still seals. `ciphermq.amqp` spares the test a proxy.
        identity, keys = self.load(name, machine), self.machines.root / machine / "keys"
        sealer = amqp.AmqpSealer("shop", identity, "shop", keys=keys, vhost=self.vhost.name)
        sealed = sealer.seal("locked out", routing_key="shop")
        self.refusals("shop")
        self._rabbitmq.basic_publish(
            "", "shop", sealed.body, pika.BasicProperties(**sealed.properties)
        )

        def is_refused() -> bool:
            assert "locked out" not in self.handled("shop")
            return self._take_refused("shop") == {"sender-revoked"}

        until(is_refused, "shop's proxy has refused the message")


class TestSealingProxyKeyChanges(KeyChangeConformance):
    kind = ProxyHolder

    def equip(self, holder: ProxyHolder, request: pytest.FixtureRequest) -> None:
        holder.vhost = request.getfixturevalue("vhost")
