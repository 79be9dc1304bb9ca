"""The node that real clients are tried against, straight and through the proxy."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from proxy.helpers.direct_and_proxied import Endpoints, ProxiedNode
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import (
    Node,
    RabbitMQ,
    blue,
    green,
    rabbitmq,
    rabbitmq_alone,
    rabbitmq_shared,
)
from support.waiting import TIMEOUT

HERE = Path(__file__).parent / "node"

__all__ = ["blue", "green", "rabbitmq", "rabbitmq_alone", "rabbitmq_shared"]


@pytest.fixture(scope="session")
def proxied_node(
    rabbitmq: RabbitMQ, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ProxiedNode]:
    """One proxy for all clients: they come one after another, and together."""
    with Proxy(workers=2) as proxy:
        yield ProxiedNode(proxy, rabbitmq.start("blue"), tmp_path_factory.mktemp("app"))


@pytest.fixture(params=["plain", "tls"])
def endpoints(
    request: pytest.FixtureRequest, proxied_node: ProxiedNode, blue: Node
) -> Iterator[Endpoints]:
    """Both endpoints to a vhost of the test's own, by TCP and by TLS."""
    with blue.vhost() as vhost:
        yield proxied_node.endpoints(request.param, vhost.name)


@pytest.fixture(scope="session")
def modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with amqplib in it, as package-lock.json says, every package checked by its hash."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        missing("Node.js 26 is not installed")
    folder = tmp_path_factory.mktemp("node")
    for name in ("package.json", "package-lock.json"):
        shutil.copy(HERE / name, folder)
    command = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier"]
    made = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    if made.returncode != 0:
        missing(f"amqplib can't be installed: {made.stderr[-500:]}")
    return folder


def missing(why: str) -> NoReturn:
    """Skipped on a laptop, an error where nothing may be left out."""
    if os.environ.get("CI") == "true":
        pytest.fail(why)
    pytest.skip(why)
