"""A drain lasts as long as it was told to, however it began, and names whom it cuts off."""

from __future__ import annotations

import contextlib
import re
from subprocess import TimeoutExpired

import pika
import pytest

from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import wait_until
from support.waiting import scaled

pytestmark = pytest.mark.extended

STOPS = {
    "SIGTERM": lambda proxy, seconds: (
        proxy("TIMEOUT", "SET", "drain", seconds),
        proxy.process.terminate(),
    ),
    "EXIT WITHIN": lambda proxy, seconds: proxy("EXIT", "WITHIN", seconds),
    "RESTART": lambda proxy, seconds: (proxy("TIMEOUT", "SET", "drain", seconds), proxy("RESTART")),
}
each_stop = pytest.mark.parametrize("stop", STOPS.values(), ids=list(STOPS))


@contextlib.contextmanager
def busy_worker(node):
    """A proxy, a function that acks a pika worker's job, and one that counts the jobs left."""
    with node.vhost() as vhost, Proxy("--handover-drain", "0") as proxy:
        proxy.farm("blue", node)
        proxy("MAP", "FARM", vhost.name, "blue")
        proxy("TIMEOUT", "SET", "close_ok", "0.05")
        parameters = pika.URLParameters(node.url(vhost.name, port=proxy.listen()))
        parameters.client_properties = {"connection_name": "the busy worker"}
        worker = pika.BlockingConnection(parameters)
        channel = worker.channel()
        channel.queue_declare("jobs", durable=True)
        channel.basic_publish("", "jobs", b"job")
        delivery, _, _ = next(channel.consume("jobs"))

        def finish():
            with contextlib.suppress(pika.exceptions.AMQPError):
                channel.basic_ack(delivery.delivery_tag)
                while worker.is_open:
                    worker.sleep(0.1)

        def left():
            with pika.BlockingConnection(pika.URLParameters(node.url(vhost.name))) as direct:
                look = direct.channel().queue_declare
                wait_until(lambda: not look("jobs", passive=True).method.consumer_count)
                return look("jobs", passive=True).method.message_count

        try:
            yield proxy, finish, left
        finally:
            with contextlib.suppress(OSError, AssertionError):
                proxy("EXIT")  # the successor, after RESTART
            wait_until(lambda: not proxy.socket.exists())


@each_stop
def test_a_job_is_acknowledged_during_the_drain(blue, stop):
    with busy_worker(blue) as (proxy, finish, left):
        stop(proxy, "60")
        wait_until(lambda: "sessions are drained" in proxy.output)
        with pytest.raises(TimeoutExpired):
            proxy.process.wait(0.5)  # ten times close_ok
        finish()
        assert proxy.process.wait(scaled(60)) == 0
        assert left() == 0
        assert "cut off" not in proxy.output


@each_stop
def test_a_client_that_outlasts_the_drain_is_logged(blue, stop):
    with busy_worker(blue) as (proxy, finish, left):
        stop(proxy, "0.3")
        assert proxy.process.wait(scaled(60)) == 0
        (line,) = (each for each in proxy.output.splitlines() if "client cut off" in each)
        assert "the busy worker" in line
        assert "timeout drain" in line
        finish()
        assert left() == 1


def test_a_client_that_is_cut_off_outside_a_drain_is_logged(blue):
    with busy_worker(blue) as (proxy, finish, _):
        (session,) = proxy.json("CONN")
        proxy("SESSION", str(session["id"]), "DISCONNECT_GRACEFUL")
        wait_until(lambda: "timeout close_ok" in proxy.output)
        finish()


def test_health_says_why_a_brokers_certificate_was_refused(blue, certificates):
    with blue.vhost() as vhost, Proxy() as proxy:
        proxy("TLS", "EGRESS", "CA_CERT_FILE", str(certificates.authority.path / "ca.crt"))
        proxy("TLS", "EGRESS", "VERIFY_MODE", "PEER")
        proxy.farm("blue", blue, tls=True)
        proxy("MAP", "FARM", vhost.name, "blue")
        with pytest.raises(pika.exceptions.AMQPError):
            pika.BlockingConnection(pika.URLParameters(blue.url(vhost.name, port=proxy.listen())))
        assert re.search("self-signed|local issuer", proxy("BACKEND", "HEALTH"))
