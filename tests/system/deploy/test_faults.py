"""Four faults at once, with real parts: page, metrics and alerts each say what
docs/runbooks/alerts.md promises. With ``SCREENSHOTS=docs/images`` the run
makes that page's screenshots."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from ciphermq import sync
from ciphermq._common import limits
from ciphermq.errors import NoSpace, WaitTimeout
from ciphermq.server.settings import load_server_settings
from ciphermq.server.settings.values import Address
from ciphermq.testing.processes import free_port
from support.machine.small_disk import small_disk
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.rabbit.rabbitmq import RabbitMQ
from support.user.browser import Browser, browser
from support.user.pages import DOCS, section
from support.user.prometheus import prometheus

pytestmark = pytest.mark.extended

RULES = DOCS.parent / "deploy" / "prometheus-alerts.yaml"
EVIL = "<img src=x onerror=alert(1)>"
"""A virtual host: any client may name one."""
DISK = 24 * limits.MIB
ROW = re.compile(r"^\| .+ \| .+ \| `(ciphermq.+)` \| `(CipherMQ\w+)` \|$", re.MULTILINE)


def rules_without_waits(directory: Path) -> Path:
    """The alert rules, except that each fires as soon as its expression holds."""
    path = directory / "alerts.yaml"
    path.write_text(re.sub(r"for: \w+", "for: 0s", RULES.read_text()))
    return path


def ends_soon(directory: Path) -> Deployment:
    """A deployment whose server's certificate ends in ten days; its clients' are new."""
    made = make_deployment(
        directory, at_ms=now_ms() - (limits.CERTIFICATE_LIFETIME - 10 * limits.DAY) * 1000
    )
    for name in ("alice", "bob"):
        made.add(name)
    return made


@contextmanager
def journal_on_small_disk(deployment: Deployment, directory: Path) -> Iterator[None]:
    """Give the broker's journal a file system of its own."""
    directory.mkdir()
    with small_disk(directory, DISK) as disk:
        load_server_settings(deployment.config).storage.journal_directory.symlink_to(disk)
        yield


def stop_receiver_and_fill_disk(broker: Broker, deployment: Deployment) -> None:
    """Bob stops receiving, and alice sends until the disk is full."""
    with sync.connect(broker.url, identity=deployment.load("bob")) as bob:
        bob.register_key()
        with sync.connect(broker.url, identity=deployment.load("alice")) as alice:
            alice.sender("bob").send("an order")
            with bob.receiver(limit=1) as messages:
                next(iter(messages)).ack()
            sender = alice.sender("bob", timeout=1)
            with pytest.raises(NoSpace):
                while True:
                    with suppress(WaitTimeout):  # a busy machine, not yet a full disk
                        sender.send(bytes(limits.MIB // 2))


async def connect(url: str) -> None:
    import aiormq

    connection = await aiormq.connect(url)
    await connection.close()


def look(window: Browser, url: str, *texts: str, picture: str = "") -> None:
    """Read these texts on a page, and make its screenshot where that is asked for."""
    window.open(url)
    for text in texts:
        window.until(f"document.body.innerText.includes({text!r})")
    if picture and (directory := os.environ.get("SCREENSHOTS")):
        window.picture(Path(directory) / picture)


@pytest.mark.needs("proxy")
def test_page_metrics_and_alerts_say_each_fault(tmp_path: Path, rabbitmq_shared: RabbitMQ) -> None:
    import aiormq

    from support.rabbit.proxy import Proxy

    deployment = ends_soon(tmp_path / "deployment")
    page, metrics = free_port(), free_port()
    node = rabbitmq_shared.start("rabbit1")
    with (
        journal_on_small_disk(deployment, tmp_path / "disk"),
        background_broker(deployment, http={"address": Address("127.0.0.1", page)}) as broker,
        Proxy("--metrics", str(metrics)) as proxy,
        prometheus(
            tmp_path,
            {"ciphermq": f"127.0.0.1:{page}", "ciphermq-proxy": f"127.0.0.1:{metrics}"},
            rules_without_waits(tmp_path),
        ) as server,
        browser() as window,
    ):
        proxy.farm("main", node)
        proxy("MAP", "DEFAULT", "main")
        port = proxy.listen()
        url = node.url(port=port)
        asyncio.run(connect(url))
        with pytest.raises(aiormq.AMQPError):
            asyncio.run(connect(node.url(EVIL, port=port)))
        server.until("ciphermq_proxy_backend_up == 1")

        stop_receiver_and_fill_disk(broker, deployment)
        broker.clock_ahead_ms = 16 * 60 * 1000
        rabbitmq_shared.kill("rabbit1")
        with pytest.raises(aiormq.AMQPError):
            asyncio.run(connect(url))

        promised = ROW.findall(
            section(DOCS / "runbooks/alerts.md", "What to look at when something fails")
        )
        assert len(promised) == 4
        for query, alert in promised:
            server.until(query)
            server.until(f'ALERTS{{alertname="{alert}", alertstate="firing"}}')
        window.look_like(1000, 435)
        look(
            window,
            f"http://127.0.0.1:{page}/",
            "the disk is full",
            "certificate expires in",
            "Messages in bob have waited",
            picture="page-faults.png",
        )
        window.look_like(1100, 625)
        look(
            window,
            f"http://127.0.0.1:{metrics}/",
            "Backend main-rabbit1 is down (can't be reached",
            picture="page-proxy.png",
        )
        window.look_like(360, 740, dark=True)
        look(window, f"http://127.0.0.1:{metrics}/#vhosts", EVIL)
        assert window.run("document.documentElement.scrollWidth") <= 360
        assert window.run("document.querySelectorAll('img').length") == 0
        assert window.complaints() == []
