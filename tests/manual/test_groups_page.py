"""The commands and programs of the page on groups do what it says."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from manual.test_messaging_page import SOON, Site
from support.background import background_broker
from support.deployment import make_deployment

PAGE = (Path(__file__).resolve().parents[2] / "docs/guides/groups.md").read_text()
WORKER, SENDER = re.findall(r"^```python\n(.*?)^```$", PAGE, re.M | re.S)
COMMANDS = re.findall(r"^\$ ciphermq (.*)$", PAGE, re.M)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    names = ["alice", "bob", "carol", "dave", "shop"]
    deployment = make_deployment(tmp_path_factory.mktemp("page"), names)
    with background_broker(deployment) as broker:
        yield Site(broker, deployment.home)


@pytest.mark.long
def test_members_share_the_work(site: Site) -> None:
    for member in ("bob", "carol", "dave"):
        site.run("-m", "ciphermq", "keys", "renew", "--identity", member)
    said = [site.run("-m", "ciphermq", *command.split()) for command in COMMANDS]
    assert "Members: bob, carol, shop." in said[0]
    assert re.search(r"^members +bob, carol, shop$", said[-1], re.M)
    workers = []
    for count, member in enumerate(("bob", "carol"), 1):
        site._environment["CIPHERMQ_IDENTITY"] = member
        workers.append(site.start("-c", WORKER))
        site.until(lambda count=count: site.broker.consumers == count)
    try:
        assert re.fullmatch(r"a cup of tea, by (bob|carol) True\n", site.run("-c", SENDER))
        site.until(lambda: site.broker.queue("shop/orders") == (0, 0))
    finally:
        for worker in workers:
            worker.terminate()
    shares = [worker.communicate(timeout=SOON)[0].splitlines() for worker in workers]
    expected = [f"alice order {number}" for number in range(100)]
    assert sorted(shares[0] + shares[1]) == sorted(expected)
    assert all(shares)
