"""A service as a process of `ciphermq run`, and inside a web server."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI

from ciphermq import Service
from ciphermq.errors import KeyMissing
from ciphermq.testing import TemporaryBroker
from support.queues.services import Order, dead_letters, place
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

MODULE = """
import os, threading
import ciphermq

service = ciphermq.Service("billing", database="billing.db")

@service.handler(senders="shop", timeout={timeout})
def handle(order: dict, db):
    if order["id"] == 13:
        threading.Event().wait()
    if order["id"] == 9:
        os.kill(os.getpid(), 9)
"""


@contextmanager
def running(
    broker: TemporaryBroker, directory: Path, *words: str, timeout: float = 60
) -> Iterator[subprocess.Popen[str]]:
    (directory / "app.py").write_text(MODULE.format(timeout=timeout))
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "ciphermq", "run", *words],
        cwd=directory,
        env=os.environ | broker.environment("shop"),  # the service's name comes first
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_service_waits_for_the_broker_serves_probes_and_ends_on_sigterm(
    tmp_path, broker, shop, free_port
):
    def get(path: str) -> httpx.Response:
        with suppress(httpx.ConnectError):
            return web.get(f"http://127.0.0.1:{free_port}{path}")
        return httpx.Response(502)

    broker.stop()
    with (
        httpx.Client(trust_env=False, timeout=TIMEOUT) as web,
        running(broker, tmp_path, "app:service", "--http", f"127.0.0.1:{free_port}") as process,
    ):
        until(lambda: "broker" in get("/health/ready").text)
        assert [get(f"/health/{each}").status_code for each in ("live", "ready")] == [200, 503]
        broker.start()
        (message_id,) = place(shop, 1)
        until(lambda: shop.state(message_id).status == "done")
        until(lambda: get("/health/ready").status_code == 200)
        # The receipt can leave as soon as the transaction commits, and the call is counted later.
        samples = {
            'ciphermq_service_handled_messages_total{queue="billing"} 1.0',
            "ciphermq_service_handler_seconds_count 1.0",
        }
        until(lambda: samples <= set(get("/metrics").text.splitlines()))
        assert "ciphermq_outbox_relay_ready 1.0" in get("/metrics").text
        process.terminate()
        assert "the service has stopped" in process.stderr.read()
        assert process.wait() == 0


@pytest.mark.long
def test_a_hung_handler_ends_the_process(tmp_path, broker, shop):
    place(shop, 13)
    with running(broker, tmp_path, "app.py", timeout=0.2) as process:
        assert "`handle` is hung" in process.stderr.read()
        assert process.wait() == 1


def test_a_message_that_kills_the_process_is_one_dead_letter(tmp_path, broker, shop):
    (client := broker.connect_sync("billing")).update_queue("billing", max_tries=1)
    (message_id,) = place(shop, 9)
    for _ in range(2):  # a first delivery is not recorded
        with running(broker, tmp_path, "app.py") as process:
            assert process.wait() == -signal.SIGKILL
    with running(broker, tmp_path, "app.py"):
        until(lambda: shop.state(message_id).status == "rejected")
        until(lambda: client.queue_info("billing")["messages_unacked"] == 0)
    assert dead_letters(broker) == [("timeout", "")]


@pytest.mark.parametrize("target", ["missing:service", "app:missing"])
def test_a_wrong_target_is_named(target, tmp_path, broker):
    with running(broker, tmp_path, target) as process:
        assert "'missing'" in process.stderr.read()
        assert process.wait() == 2


async def test_a_web_server_starts_without_the_broker_and_ends_with_its_service(file, broker):
    service = Service("billing", database=file, identity=broker.identity("billing"))
    app, signals = FastAPI(lifespan=service.lifespan), []

    @service.handler(senders="billing")
    def handle(order: Order, db):
        raise KeyMissing("this machine can't go on")

    async def serve() -> None:
        async with app.router.lifespan_context(app):
            place(service, 1)
            assert b"ciphermq_service_ready 0.0" in await service.metrics()
            broker.start()
            await asyncio.to_thread(until, lambda: signals)

    broker.stop()
    former = signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    try:
        with pytest.raises(KeyMissing):
            await serve()
    finally:
        signal.signal(signal.SIGTERM, former)
    assert signals == [signal.SIGTERM]
