"""The programs and commands of the page on subscriptions, requests and delays do what it says."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciphermq.server.settings import AccessRule
from support.background import background_broker
from support.broker import Broker
from support.deployment import make_deployment

PAGE = (Path(__file__).resolve().parents[2] / "docs/guides/messaging.md").read_text()
SUBSCRIBER, PUBLISHER, SERVICE, CLIENT, DELAYS = re.findall(
    r"^```python\n(.*?)^```$", PAGE, re.M | re.S
)
SOON = 60.0


class Site:
    """A broker with a rule for Bob, and processes that use it."""

    def __init__(self, broker: Broker, home: Path) -> None:
        self.broker = broker
        self._environment = {
            **os.environ,
            "CIPHERMQ_HOME": str(home),
            "CIPHERMQ_URL": broker.url,
        }

    def start(self, *words: str) -> subprocess.Popen[str]:
        """A process of Python's."""
        return subprocess.Popen(
            [sys.executable, *words], env=self._environment, stdout=subprocess.PIPE, text=True
        )

    def run(self, *words: str, said: str | None = None) -> str:
        """What it prints, told `said`."""
        return subprocess.run(
            [sys.executable, *words],
            env=self._environment,
            input=said,
            stdout=subprocess.PIPE,
            text=True,
            timeout=SOON,
            check=True,
        ).stdout

    @contextmanager
    def running(self, *words: str) -> Iterator[subprocess.Popen[str]]:
        """A process that receives as Bob, from when it does until the block ends."""
        process = self.start(*words)
        try:
            self.until(lambda: self.broker.consumers > 0)
            yield process
        finally:
            process.kill()
            process.communicate()
            self.until(lambda: self.broker.consumers == 0)

    def until(self, reached: Callable[[], bool]) -> None:
        """Wait for it."""
        deadline = time.monotonic() + SOON
        while not reached():
            assert time.monotonic() < deadline
            time.sleep(0.02)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    deployment = make_deployment(tmp_path_factory.mktemp("page"), ["bob", "shop"])
    rule = AccessRule(clients=("bob",), actions=("consume",), objects=("exchange:orders",))
    with background_broker(deployment, access={"rules": (rule,)}) as broker:
        site = Site(broker, deployment.home)
        site.run("-m", "ciphermq", "exchanges", "declare", "orders", "-t", "topic", "-i", "shop")
        yield site


def test_a_subscriber_gets_what_it_asked_for(site: Site) -> None:
    with site.running("-c", SUBSCRIBER) as subscriber:
        assert site.run("-c", PUBLISHER) == "nobody has subscribed to us\n"
        assert subscriber.communicate(timeout=SOON)[0] == (
            "shop eu.de 7 chairs\nshop eu.fr 2 lamps\n"
        )
    # The subscription has outlived it, until the page's second command.
    site.run("-c", PUBLISHER)
    found = re.findall(r"ciphermq (receive --exchange .*--wait 0)$", PAGE, re.M)
    (words,) = (each.replace("'", "").split() for each in found)
    assert site.run("-m", "ciphermq", *words[:-1], "0.5") == "7 chairs\n2 lamps\n"
    assert site.run("-c", PUBLISHER).count("nobody has subscribed") == 3


def test_a_service_and_its_client(site: Site) -> None:
    with site.running("-c", SERVICE):
        assert site.run("-c", CLIENT) == "bob HELLO\n300 replies\n"


def test_the_same_with_commands(site: Site) -> None:
    receive = ["receive", "--exec", "tr a-z A-Z", "--reply", "--identity", "bob"]
    assert (
        f"$ ciphermq {' '.join(receive).replace('tr a-z A-Z', chr(39) + 'tr a-z A-Z' + chr(39))}"
        in PAGE
    )
    with site.running("-m", "ciphermq", *receive):
        words = ("request", "bob", "--identity", "shop")
        assert site.run("-m", "ciphermq", *words, said="hello\n") == "HELLO\n"


def test_delayed_messages(site: Site) -> None:
    with site.running("-m", "ciphermq", "receive", "-n", "3", "--identity", "bob") as receiver:
        site.run("-c", DELAYS)
        assert receiver.communicate(timeout=SOON)[0] == "at once\nat a time\ntwo seconds later\n"
