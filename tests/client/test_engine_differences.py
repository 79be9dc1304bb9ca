"""The table "What differs from one broker": tests name its rows, and its rows are true."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from ciphermq import Client
from support.queues.broker import Broker
from support.user.pages import DOCS
from support.waiting import TIMEOUT

pytestmark = [pytest.mark.both_engines, pytest.mark.extended]


def test_every_difference_that_a_test_names_is_in_the_table() -> None:
    page = (DOCS / "extensions/cluster.md").read_text()
    table = page.partition("\n## What differs from one broker\n")[2].partition("\n## ")[0]
    rows = set(re.findall(r"^\| (.+?) \|", table, re.MULTILINE))
    named = {
        (path.name, ast.literal_eval(node.args[0]))
        for path in Path(__file__).parents[1].rglob("test_*.py")
        if ".differs(" in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "differs"
    }
    assert named
    assert [(name, row) for name, row in sorted(named) if row not in rows] == []


async def test_max_messages_counts_batches_in_a_cluster(broker: Broker, bob: Client) -> None:
    await bob.declare_queue("small", max_messages=2)
    sender = bob.sender("bob", queue="small")
    batches = 3 if broker.differs("`max_messages`") else 1
    for _ in range(batches):
        await sender.send_many([b"a", b"b"])
    await broker.holds("small", 2 * batches, 0)


async def test_purge_counts_batches_in_a_cluster(broker: Broker, bob: Client) -> None:
    await bob.sender("bob").send_many([b"a", b"b"])
    assert await bob.purge("bob") == (1 if broker.differs("a queue's counts") else 2)
    await broker.holds("bob", 0, 0)


async def test_a_requeue_delay_ends_when_its_batch_returns_to_rabbitmq(
    broker: Broker, alice: Client, bob: Client
) -> None:
    await alice.groups.create("alice/jobs", ["bob"])
    await alice.sender("alice/jobs").send_many([b"later", b"now"])
    async with bob.receiver("alice/jobs", timeout=TIMEOUT) as messages:
        (await anext(messages)).release(3600)
    async with alice.receiver("alice/jobs", timeout=TIMEOUT) as messages:
        batch = await messages.next_batch()
        assert batch is not None
        assert batch.payloads == ([b"later", b"now"] if broker.differs("retries") else [b"now"])
