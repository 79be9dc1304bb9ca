"""The worker in Node of docs/guides/sealed-amqp.md opens what a Python program has sent."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from proxy.interop.test_pika import connected
from support.direct_and_proxied import Endpoints

pytestmark = pytest.mark.extended

PAGE = (Path(__file__).resolve().parents[3] / "docs/guides/sealed-amqp.md").read_text()
(WORKER,) = re.findall(r"^```js\n(.*?)^```$", PAGE, re.M | re.S)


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
