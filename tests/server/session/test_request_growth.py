"""A request about one item, or for one page, costs the same however much else the broker holds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from ciphermq._common import limits
from ciphermq.errors import Refused
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.frames import FrameType
from ciphermq.protocol.cmq2.rules import RULES
from ciphermq.server.page.queue_history import QueueHistory
from ciphermq.server.requests.listings import LISTINGS
from ciphermq.server.settings.access_rules import AccessRule
from support.queues.server_rig import Client, Rig, batch, now_ms
from support.work import LineCounts, grown

pytestmark = pytest.mark.long

PAGE = 10
DAY_MS = 86_400_000
NOT_REQUESTS = {FrameType.OK, FrameType.PING, FrameType.CREDIT, FrameType.MARK_WAITING}
"""Frames without an answer. The tour sends the last two before a request that waits for them."""


class Tour:
    """Sends every kind of request, and counts the lines that each executes.

    The client `admin` sees everything, `alice` owns a little, `bob` has an access rule for a
    little, and `carol` owns all the rest.
    """

    def __init__(self, rig: Rig, clients: dict[str, Client]) -> None:
        self.rig = rig
        self.clients = clients
        self.tenants = 0
        self.sent = {FrameType.HELLO, FrameType.CLOSE, FrameType.PUBLISH, FrameType.ACK}
        self.lines = LineCounts()

    async def grow(self, tenants: int) -> None:
        """Add queues, exchanges, bindings, consumers, connections, timers and dead letters."""
        alice, carol = self.clients["alice"], self.clients["carol"]
        names = [f"tenant-{number:04}" for number in range(self.tenants, tenants)]
        self.tenants = tenants
        for kind, members in [
            (frames.Declare, lambda name: {"queue": {"name": name, "ttl_ms": DAY_MS}}),
            (frames.Declare, lambda name: {"exchange": {"name": name}}),
            (frames.Bind, lambda name: {"exchange": name, "queue": name}),
        ]:
            await asyncio.gather(*(carol.asking(kind, **members(name)) for name in names))
        for first in range(0, len(names), PAGE):
            consumer = await self.rig.client("carol")
            some = names[first : first + PAGE]
            await asyncio.gather(*(consumer.asking(frames.Consume, queue=name) for name in some))
        await alice.ask(frames.Declare, queue={"name": "failing"})
        for name in names:
            carol.publish(batch("carol", to=name))
            assert await alice.send(batch(to="failing")) == ""
        await self.reject(len(names))
        await asyncio.gather(
            *(alice.asking(frames.Consume, queue="failing", name=name) for name in names[::5])
        )

    async def reject(self, messages: int) -> None:
        alice = self.clients["alice"]
        assert await alice.ask(frames.Fetch, queue="failing", messages=messages) == messages
        tags = [each.tag for each in alice.deliveries[-messages:]]
        await asyncio.gather(*(alice.asking(frames.Nack, tag=tag, requeue=False) for tag in tags))

    async def ask(self, kind: Any, label: str = "", by: str = "alice", **members: Any) -> Any:
        self.sent.add(kind.TYPE)
        with self.lines.counting(f"{kind.TYPE.name} {label} by {by}"):
            return await self.clients[by].ask(kind, **members)

    async def run(self) -> LineCounts:
        self.lines = LineCounts()
        # A queue's first message takes each new consumer without credit out of the rotation, once.
        # So the first round costs more, and a periodic task can disturb one of the other two.
        for _ in range(3):
            await self.one_queue()
            await self.dead_letters()
            await self.listings()
            await self.others()
        return self.lines

    async def one_queue(self) -> None:
        ask, alice = self.ask, self.clients["alice"]
        await ask(frames.Declare, "queue", queue={"name": "own", "ttl_ms": 2 * DAY_MS})
        await ask(frames.Declare, "exchange", exchange={"name": "own"})
        await ask(frames.Bind, exchange="own", queue="own")
        with self.lines.counting("PUBLISH"):
            assert await alice.send(batch(exchange="own", count=2)) == ""
        await ask(frames.Update, queue="own", properties={"ttl_ms": 3 * DAY_MS})
        await ask(frames.Pause, queue="own", paused=True)
        await ask(frames.Pause, "end", queue="own", paused=False)
        await ask(frames.Peek, queue="own")
        await ask(frames.Fetch, queue="own")
        tag = alice.deliveries[-1].tag
        with self.lines.counting("ACK"):
            await alice.acked(alice.ack(tag, 0))
        alice.link.send(frames.MarkWaiting(tag=tag))
        await ask(frames.Nack, tag=tag, tried=False)
        await ask(frames.Purge, queue="own")
        consumer = await ask(frames.Consume, queue="own", name="worker")
        for what in LISTINGS:
            name = "alice" if what == "connections" else "own"
            assert await ask(frames.List, f"own {what}", what=what, prefix=name, exact=True)
            assert await ask(frames.List, f"visible {what}", what=what)
        alice.link.send(frames.Credit(consumer=consumer, messages=1))
        await ask(frames.Cancel, consumer=consumer)
        await ask(frames.Unbind, exchange="own", queue="own")
        await ask(frames.Bind, exchange="own", queue="own")
        await ask(frames.Delete, "queue", queue="own")
        await ask(frames.Delete, "exchange", exchange="own")

    async def dead_letters(self) -> None:
        ask, dead = self.ask, "dead.failing"
        first, second, third = await ask(frames.Peek, "dead letters", queue=dead, batches=3)
        await ask(frames.DeadRead, queue=dead, broker_id=first["batch_id"])
        await ask(frames.DeadDrop, queue=dead, broker_id=second["batch_id"])
        await ask(frames.DeadRedrive, queue=dead, broker_id=third["batch_id"])
        assert await ask(frames.Redrive, queue=dead, messages=1) == 1
        await self.reject(2)
        await ask(frames.Consume, "one of many", queue="failing", name="worker")

    async def listings(self) -> None:
        for what in LISTINGS:
            size = self.tenants // PAGE if what == "connections" else self.tenants
            last = "carol" if what == "connections" else f"tenant-{size - PAGE - 1:04}"
            after = (last, size - PAGE if what == "connections" else 1)
            pages = {
                ("admin", "first"): {},
                ("admin", "late offset"): {"offset": size - PAGE},
                ("carol", "first"): {},
                ("carol", "late"): {"after": after},
            }
            for (by, label), members in pages.items():
                rows = await self.ask(frames.List, f"{label} {what}", by, what=what, **members)
                assert len(rows) == PAGE, (by, label, what)
            assert await self.ask(frames.List, what, "bob", what=what)
        # Subscribers ask this every five seconds, and clients before they delete an old key.
        assert await self.ask(frames.List, "idle", "carol", what="bindings", prefix="tenant-0007")
        assert await self.ask(frames.List, "sealed", "bob", what="queues", sealed_since_ms=0)

    async def others(self) -> None:
        ask = self.ask
        with self.lines.counting("HELLO and CLOSE"):
            await (await self.rig.client("alice")).leave()
        record = self.rig.deployment.load("alice").make_key_record(now_ms())
        await ask(frames.KeyPut, record=record)
        await ask(frames.KeyGet, client="alice")
        await ask(frames.CrlGet, only_new=True)
        await ask(frames.CheckAccess, client="alice", action="consume", object="queue:failing")
        await ask(frames.Alerts)
        await ask(frames.AuditHead)
        for kind, members in {
            frames.Trace: {"batch_id": bytes(16)},
            frames.Page: {},
            frames.ReadPiece: {"tag": 1, "piece": 1},
            frames.CrlPut: {"crl": b""},
            frames.RenewalAsk: {"signed": b""},
            frames.RenewalList: {},
            frames.RenewalPut: {"holder": "alice"},
        }.items():
            # These need a set-up of their own to succeed, and then work on one row or file.
            self.sent.add(kind.TYPE)
            with self.lines.counting(kind.TYPE.name), suppress(Refused):
                await self.clients["admin"].ask(kind, **members)

    async def totals(self) -> LineCounts:
        """Count the work that is about all queues or connections: STATUS and periodic checks."""
        context, lines = self.rig.broker.server.context, LineCounts()
        self.sent.add(FrameType.STATUS)
        with lines.counting("STATUS"):
            await self.clients["admin"].ask(frames.Status)
        with lines.counting("the list of names"):
            context.lost_names.all_names()
        with lines.counting("unused reply queues"):
            await context.reply_queues.prune(context.engine)
        with lines.counting("forbidden consumers"):
            await context.end_forbidden_consumers()
        with lines.counting("the charts' samples"):
            await QueueHistory(context.engine, 1).sample()
        return lines


async def test_no_request_grows_with_the_broker(
    start: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_LISTING", PAGE)
    objects = ["queue:tenant-001*", "exchange:tenant-0005"]
    rule = AccessRule(clients=["bob"], actions=["consume"], objects=objects)
    rig = await start(access={"rules": [rule]})
    names = ("admin", "alice", "bob", "carol")
    tour = Tour(rig, {name: await rig.client(name) for name in names})
    await tour.grow(100)
    small, few = await tour.run(), await tour.totals()
    await tour.grow(1000)
    large, many = await tour.run(), await tour.totals()

    assert tour.sent | NOT_REQUESTS == {kind for kind, rule in RULES.items() if rule.client}
    assert grown({name: 10 * lines for name, lines in few.items()}, many, slack=200) == {}
    assert grown(small, large, slack=200) == {}
