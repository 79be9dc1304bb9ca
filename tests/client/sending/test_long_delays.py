"""A delay that the receiver's key may not outlast is refused, however it is sent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from io import BytesIO
from pathlib import Path

import pytest

from ciphermq import Client, Outbox, Service, connect
from ciphermq.client.outbox.relay import batch_making
from ciphermq.errors import UsageError
from support.machine.passing_days import Calendar, calendar
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import SECRET, received
from support.security.scheduled import schedule

pytestmark = pytest.mark.extended

__all__ = ["calendar"]

Send = Callable[[Client, timedelta], Awaitable[object]]

SAFE = timedelta(days=69)
TOO_LONG = timedelta(days=69, hours=1)


def refused_if(condition: bool):
    return pytest.raises(UsageError, match="receipts") if condition else nullcontext()


async def register(broker: Broker, path: Path) -> None:
    async with connect(broker.url, identity=path) as client:
        await client.register_key()


WAYS: dict[str, Send] = {
    "send": lambda client, delay: client.sender("bob").send("x", delay=delay),
    "at": lambda client, delay: client.sender("bob").send("x", at=datetime.now(UTC) + delay),
    "send_many": lambda client, delay: client.sender("bob").send_many(["x"], delay=delay),
    "large file": lambda client, delay: client.sender("bob").send_file(
        BytesIO(bytes(2**21)), delay=delay
    ),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("sender_rotates", [False, True])
async def test_each_way_of_sending_is_refused_above_the_bound(
    deployment: Deployment, broker: Broker, way: str, sender_rotates: bool
) -> None:
    await register(broker, bob := schedule(deployment.identity("bob")))
    if sender_rotates:
        schedule(deployment.identity("alice"))
    async with connect(broker.url, identity=deployment.identity("alice")) as alice:
        for delay in (TOO_LONG, SAFE, TOO_LONG):
            with refused_if(delay == TOO_LONG):
                await WAYS[way](alice, delay)
    async with connect(broker.url, identity=bob) as client:
        assert (await client.queue_info("bob"))["messages_delayed"] == 1


@pytest.mark.parametrize("to", ["bob", "bob/jobs", "alice"])
@pytest.mark.parametrize("rotates", [False, True])
async def test_only_a_receiver_whose_key_rotates_causes_a_refusal(
    deployment: Deployment, broker: Broker, to: str, rotates: bool
) -> None:
    owner = deployment.identity(to.partition("/")[0])
    async with connect(broker.url, identity=schedule(owner) if rotates else owner) as client:
        await client.register_key()
        if "/" in to:
            await client.groups.create(to, ["bob"])
    if to != "alice":
        schedule(deployment.identity("alice"))
    async with connect(broker.url, identity=deployment.identity("alice")) as alice:
        with refused_if(rotates):
            await alice.sender(to).send("x", delay=timedelta(days=365))


async def test_a_certificate_that_expires_soon_is_not_taken_for_a_schedule(
    deployment: Deployment, broker: Broker, calendar: Calendar
) -> None:
    calendar.go_to(300)
    await register(broker, deployment.identity("bob"))
    async with connect(broker.url, identity=deployment.identity("alice")) as alice:
        assert await alice.sender("bob").send("x", delay=TOO_LONG)


@pytest.mark.parametrize(("limit", "days", "is_refused"), [(400, 365, False), (30, 10, True)])
def test_a_sender_knows_its_own_schedule(
    deployment: Deployment, tmp_path: Path, limit: int, days: int, is_refused: bool
) -> None:
    identity = schedule(deployment.identity("alice"), max_retention_days=limit)
    with (
        Outbox(tmp_path / "outbox.db", identity=identity, receipts=False) as outbox,
        refused_if(is_refused),
    ):
        outbox.add_many(["x"], to="alice", delay=timedelta(days=days))


def test_a_service_refuses_only_without_receipts(deployment: Deployment, tmp_path: Path) -> None:
    identity = schedule(deployment.identity("alice"))
    service = Service("alice", database=tmp_path / "shop.db", identity=identity)
    for receipts in (True, False):
        with refused_if(not receipts), service.transaction() as db:
            service.send(db, "x", to="alice", delay=TOO_LONG, receipts=receipts)


async def test_a_relay_sends_what_was_added_and_warns_once(
    deployment: Deployment, broker: Broker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    batch_making._long_delays.end()  # an earlier test may have caused the same warning
    await register(broker, bob := schedule(deployment.identity("bob")))
    async with connect(broker.url, identity=deployment.identity("alice")) as alice:
        with Outbox(tmp_path / "outbox.db", identity=alice.identity, receipts=False) as outbox:
            for days in (100, 101):
                outbox.add("x", to="bob", delay=timedelta(days=days))
            await alice.drain(outbox)
    assert caplog.text.count("69 days") == 1
    async with connect(broker.url, identity=bob) as client:
        assert (await client.queue_info("bob"))["messages_delayed"] == 2


async def test_the_limit_that_the_refusal_names_saves_the_message(
    deployment: Deployment, broker: Broker, calendar: Calendar
) -> None:
    bob, delay = schedule(deployment.identity("bob")), timedelta(days=120)
    await calendar.visit([bob])
    async with connect(broker.url, identity=bob) as client:
        with pytest.raises(UsageError, match=r"max_retention_days.* 141"):
            await client.sender("bob").send(SECRET, delay=delay)
    schedule(bob, max_retention_days=141)
    calendar.go_to(6.9)
    async with connect(broker.url, identity=bob) as client:
        await client.sender("bob").send(SECRET, delay=delay)
    calendar.go_to(127)
    await calendar.run(bob)
    async with connect(broker.url, identity=bob) as client:
        assert await received(broker, client) == [("bob", SECRET)]
