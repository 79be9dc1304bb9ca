"""The worker in Node of docs/extensions/sealed-amqp.md opens what a Python program has sent."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from proxy.helpers.direct_and_proxied import Endpoints
from proxy.interop.test_pika import connected
from support.user.pages import blocks

pytestmark = pytest.mark.extended

(WORKER,) = blocks("extensions/sealed-amqp", "js", "Set it up")


@pytest.mark.parametrize("endpoints", ["sealed"], indirect=True)
def test_a_worker_in_node(modules: Path, endpoints: Endpoints) -> None:
    with connected(endpoints.proxied) as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True)
        channel.basic_publish("", "orders", "2 Stühle".encode())
    (modules / "worker.mjs").write_text(WORKER)
    environment = {**os.environ, "BILLING_PROXY": endpoints.proxied.url}
    with subprocess.Popen(
        ["node", "worker.mjs"], cwd=modules, env=environment, stdout=subprocess.PIPE, text=True
    ) as worker:
        try:
            assert worker.stdout.readline() == "app sends 2 Stühle\n"
        finally:
            worker.kill()
