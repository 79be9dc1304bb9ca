"""A delay that may outlast the receiver's key is accepted with one warning, however it is sent."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from io import BytesIO
from pathlib import Path

import pytest

from ciphermq import Client, Outbox, Service, connect
from support.machine.passing_days import Calendar, calendar
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import SECRET, received
from support.security.scheduled import schedule
from support.sql.outboxes import MakeOutbox, make_outbox

__all__ = ["calendar", "make_outbox"]

Logs = pytest.LogCaptureFixture
Send = Callable[[Client, timedelta, Path], Awaitable[object]]

SAFE = timedelta(days=69)
TOO_LONG = timedelta(days=69, hours=1)


def warnings(caplog: Logs) -> list[str]:
    return [each for each in caplog.messages if "max_retention_days" in each]


async def register(broker: Broker, path: Path) -> None:
    async with connect(broker.url, identity=path) as client:
        await client.register_key()


async def through_outbox(client: Client, delay: timedelta, file: Path, **options: object) -> None:
    with Outbox(file, **options) as outbox:
        outbox.add("x", to="bob", delay=delay)
        await client.drain(outbox)


WAYS: dict[str, Send] = {
    "send": lambda client, delay, _: client.sender("bob").send("x", delay=delay),
    "at": lambda client, delay, _: client.sender("bob").send("x", at=datetime.now(UTC) + delay),
    "send_many": lambda client, delay, _: client.sender("bob").send_many(["x"], delay=delay),
    "large file": lambda client, delay, _: client.sender("bob").send_file(
        BytesIO(bytes(2**21)), delay=delay
    ),
    "plain Outbox": through_outbox,
    "encrypted Outbox": lambda client, delay, file: through_outbox(
        client, delay, file, identity=client.identity
    ),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("sender_rotates", [False, True])
async def test_each_way_of_sending_warns_once_above_the_bound(
    deployment: Deployment,
    broker: Broker,
    way: str,
    sender_rotates: bool,
    tmp_path: Path,
    caplog: Logs,
) -> None:
    await register(broker, schedule(deployment.identity("bob")))
    if sender_rotates:
        schedule(deployment.identity("alice"))
    for delay, expected in ((SAFE, 0), (TOO_LONG, 1), (TOO_LONG, 1)):
        async with connect(broker.url, identity=deployment.identity("alice")) as alice:
            await WAYS[way](alice, delay, tmp_path / "outbox.db")
        assert len(warnings(caplog)) == expected
    assert "receiver=bob delay_days=70 needed_days=91" in warnings(caplog)[0]


@pytest.mark.parametrize("to", ["bob", "bob/jobs", "alice"])
@pytest.mark.parametrize("rotates", [False, True])
async def test_only_a_receiver_whose_key_rotates_causes_a_warning(
    deployment: Deployment, broker: Broker, to: str, rotates: bool, caplog: Logs
) -> None:
    owner = deployment.identity(to.partition("/")[0])
    async with connect(broker.url, identity=schedule(owner) if rotates else owner) as client:
        await client.register_key()
        if "/" in to:
            await client.groups.create(to, ["bob"])
    async with connect(broker.url, identity=deployment.identity("alice")) as alice:
        await alice.sender(to).send("x", delay=timedelta(days=365))
    assert len(warnings(caplog)) == rotates


@pytest.mark.parametrize(
    ("limit", "to", "days", "warns"),
    [
        (400, "alice", 365, False),
        (400, "bob", 70, True),
        (30, "alice", 10, True),
        (30, "bob", 10, True),
    ],
)
def test_a_sender_knows_only_its_own_schedule(
    deployment: Deployment,
    tmp_path: Path,
    limit: int,
    to: str,
    days: int,
    warns: bool,
    caplog: Logs,
) -> None:
    identity = schedule(deployment.identity("alice"), max_retention_days=limit)
    with Outbox(tmp_path / "outbox.db", identity=identity) as outbox:
        outbox.add_many(["x"], to=to, delay=timedelta(days=days))
    assert len(warnings(caplog)) == warns


async def test_a_service_warns_at_its_send_only_without_receipts(
    deployment: Deployment, tmp_path: Path, caplog: Logs
) -> None:
    identity = schedule(deployment.identity("alice"))
    service = Service("alice", database=tmp_path / "shop.db", identity=identity)
    for receipts in (True, False, False):
        with service.transaction() as db:
            service.send(db, "x", to="bob", delay=TOO_LONG, receipts=receipts)
        assert len(warnings(caplog)) == (not receipts)


@pytest.mark.extended
def test_an_outbox_in_each_database_warns_when_the_row_is_added(
    deployment: Deployment, make_outbox: MakeOutbox, caplog: Logs
) -> None:
    schedule(deployment.identity("alice"))
    make_outbox().add(b"x", to=["bob", "alice"], delay=TOO_LONG)
    assert len(warnings(caplog)) == 2


@pytest.mark.extended
async def test_the_shell_shows_the_warning(deployment: Deployment, broker: Broker) -> None:
    await register(broker, schedule(deployment.identity("bob")))
    words = ["send", "bob", "-", "--delay", "120d", "--url", broker.url]
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "ciphermq", *words, "--identity", deployment.identity("alice")),
        stdin=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    _, said = await process.communicate(b"one\ntwo\n")
    assert (process.returncode, said.count(b"max_retention_days")) == (0, 1), said


@pytest.mark.extended
async def test_the_limit_that_the_warning_names_saves_the_message(
    deployment: Deployment, broker: Broker, calendar: Calendar, caplog: Logs
) -> None:
    """The message is sealed to the oldest key that a sender can use."""
    bob = schedule(deployment.identity("bob"))
    await calendar.visit([bob])
    calendar.go_to(20.2)
    async with connect(broker.url, identity=deployment.identity("alice")) as alice:
        await alice.sender("bob").send(SECRET, delay=timedelta(days=120))
    assert "needed_days=141" in warnings(caplog)[0]
    calendar.go_to(80)
    await calendar.run(bob)
    schedule(bob, max_retention_days=141)
    calendar.go_to(140.2)
    await calendar.run(bob)
    async with connect(broker.url, identity=bob) as client:
        assert await received(broker, client) == [("alice", SECRET)]
