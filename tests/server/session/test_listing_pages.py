"""The pages of a listing add up to what the access policy lets a client see."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

import ciphermq
from ciphermq._common import limits
from ciphermq.client.rotation import waiting
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.ids import topic_queue
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.access.policy import Action
from ciphermq.server.broker import sorted_keys
from ciphermq.server.settings.access_rules import AccessRule
from support.queues.server_rig import Client, Rig
from support.work import LineCounts

pytestmark = pytest.mark.extended

PAGE = 4


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LISTING", PAGE)
    monkeypatch.setattr(sorted_keys, "_BLOCK", 6)
    monkeypatch.setattr(waiting, "_OVERLAP", 1)


async def by_offset(client: Client, what: str, prefix: str) -> list[dict[str, Any]]:
    """List by offset."""
    rows: list[dict[str, Any]] = []
    while page := await client.ask(frames.List, what=what, prefix=prefix, offset=len(rows)):
        rows += page
    return rows


@pytest.mark.parametrize("keep_ownership", [False, True])
async def test_each_client_gets_all_that_it_may_see_once(
    start: Callable[..., Any], keep_ownership: bool
) -> None:
    objects = ["queue:a*", "queue:ab*", "queue:*ba", "queue:bb", "queue:carol", "exchange:b*a"]
    rules = [
        AccessRule(
            clients=[client], actions=["administer"], objects=some, keep_ownership=keep_ownership
        )
        for client, some in (("bob", objects), ("carol", [objects[1], *objects[3:]]))
    ]
    rig = await start(access={"rules": rules})
    engine, context, choices = rig.broker.engine, rig.broker.server.context, random.Random(1)
    names = sorted({"".join(choices.choices("ab", k=choices.randint(1, 5))) for _ in range(60)})
    owners = {name: choices.choice(["alice", "bob", "carol", ""]) for name in names}
    await asyncio.gather(
        engine.declare_queue(QueueSpec(topic_queue("carol", "news"), owner="carol")),
        *(engine.declare_queue(QueueSpec(name, owner=owners[name])) for name in names),
        *(engine.declare_exchange(ExchangeSpec(name, owner=owners[name])) for name in names),
    )
    await asyncio.gather(
        *(
            engine.bind(Binding(choices.choice(names), name, str(key)))
            for name in names
            for key in range(choices.choice([0, 1, 2, 3 * PAGE]))
        )
    )
    await engine.delete_queue(names[3])
    await engine.delete_exchange(names[4])
    bindings = sorted((it.queue, it.exchange, it.routing_key) for it in engine.bindings())
    listings = {
        "queues": (["name"], context.queue, [(it.spec.name,) for it in engine.queues()]),
        "exchanges": (["name"], context.exchange, [(it.name,) for it in engine.exchanges()]),
        "bindings": (["queue", "exchange", "routing_key"], context.queue, bindings),
    }
    for name in ("admin", "alice", "bob", "carol"):
        older = await rig.client(name)
        async with ciphermq.connect(rig.broker.url, identity=rig.deployment.load(name)) as client:
            for what, (members, resource, everything) in listings.items():
                for prefix in ("", "ab", "c"):
                    expected = [
                        key
                        for key in everything
                        if key[0].startswith(prefix)
                        and context.access.decide(name, Action.SEE, resource(key[0]))
                    ]
                    for rows in (
                        [row async for row in client.rows(what, prefix)],
                        await by_offset(older, what, prefix),
                    ):
                        found = [tuple(row[member] for member in members) for row in rows]
                        # A client's inbox may have been created by now.
                        found = [key for key in found if key[0] not in ("alice", "bob", "carol")]
                        assert found == expected, (name, what, prefix)


async def test_a_deletion_between_two_pages_hides_no_other_queue(rig: Rig) -> None:
    names = [f"q{number:02}" for number in range(3 * PAGE)]
    await asyncio.gather(*(rig.broker.engine.declare_queue(QueueSpec(name)) for name in names))
    listed = []
    async with ciphermq.connect(rig.broker.url, identity=rig.deployment.load("admin")) as admin:
        async for row in admin.rows("queues", "q"):
            listed.append(row["name"])
            await admin.delete_queue(row["name"])
    assert listed == names


async def test_a_search_for_waiting_messages_costs_the_same_for_each_page(rig: Rig) -> None:
    engine, lines = rig.broker.engine, LineCounts()
    async with ciphermq.connect(rig.broker.url, identity=rig.deployment.load("alice")) as alice:
        for size in (20, 200):
            names = {f"q{number:03}" for number in range(size)}
            await asyncio.gather(
                *(engine.declare_queue(QueueSpec(name, owner="alice")) for name in names)
            )
            with lines.counting(str(size)):
                listed = {queue.name async for queue in waiting.listed_queues(alice._context)}
            assert listed - {"alice"} == names
    assert lines["200"] < 12 * lines["20"]


def test_sorted_keys_agree_with_a_sorted_list() -> None:
    keys, model, choices = sorted_keys.SortedKeys(), set[tuple[int]](), random.Random(2)
    for step in range(3000):
        key = (choices.randrange(200),)
        # Grow and shrink by turns, so that blocks are split and emptied.
        if key in model and step // 750 % 2:
            keys.remove(key)
            model.remove(key)
        elif key not in model and not step // 750 % 2:
            keys.add(key)
            model.add(key)
        ordered, high = sorted(model), (choices.randrange(220),)
        assert list(keys.between(key, high)) == [each for each in ordered if key <= each < high]
        assert keys.position(key) == sum(each < key for each in ordered)
        assert keys.at(high[0]) == (ordered[high[0]] if high[0] < len(keys) else None)
