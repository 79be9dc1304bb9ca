"""Messages that the broker delivers later: across a crash, from every kind of sender, and invalid
times."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from ciphermq import Client, Outbox, sync
from ciphermq.client.outbox.sqlite import sqlite_outbox as outboxes
from ciphermq.client.sending.batching import Batcher, BatchItem
from ciphermq.client.sending.outgoing import due_ms
from ciphermq.errors import BadRequest, UsageError
from ciphermq.protocol.message import Payload
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.queues.engines import client_only
from support.waiting import TIMEOUT

pytestmark = pytest.mark.both_engines

NOW = 1_700_000_000_000
BEFORE = datetime(2020, 1, 1, tzinfo=UTC)


async def received(broker: Broker, client: Client, *texts: str) -> dict[str, float]:
    """Receive these texts, in this order; return how many seconds after its sending each came."""
    found: dict[str, float] = {}
    async with client.receiver(timeout=TIMEOUT) as messages:
        async for each in messages:
            assert each.text not in found or broker.differs("delayed messages")
            found.setdefault(each.text, time.time() - each.sent_ms / 1000)
            if len(found) == len(texts):
                each.ack()
                break
    assert set(found) == set(texts)
    assert tuple(found) == texts or broker.differs("delayed messages")
    return found


# --- which time -----------------------------------------------------------------------------------


def test_the_due_time_comes_from_delay_or_at() -> None:
    assert due_ms(NOW, None, None) == 0
    assert due_ms(NOW, 0, None) == 0
    assert due_ms(NOW, 1.5, None) == NOW + 1500
    at = datetime.fromtimestamp(NOW / 1000 + 60, UTC)
    assert due_ms(NOW, None, at) == NOW + 60_000
    assert due_ms(NOW, None, at.astimezone()) == NOW + 60_000
    assert due_ms(NOW, None, at + timedelta(microseconds=999)) == NOW + 60_000
    assert due_ms(NOW, None, BEFORE) == 0
    assert due_ms(NOW, None, BEFORE, NOW + 1) == 0


@pytest.mark.parametrize(
    ("delay", "at", "reason"),
    [
        (-1, None, "-1"),
        (float("inf"), None, "inf"),
        (float("nan"), None, "nan"),
        ("5m", None, "'5m'"),
        (1, BEFORE, "both"),
        (None, BEFORE.replace(tzinfo=None), "astimezone"),
        (None, "2027-01-01", "'2027-01-01'"),
        (None, datetime.max.replace(tzinfo=UTC), "365"),
        (366 * 86_400, None, "365.*366"),
        (365 * 86_400 + 0.001, None, "365 days.*365 days and 0:00:01"),
        (365 * 86_400 + 7200, None, "365 days.*365 days and 2:00:00"),
        (60, None, "30 s.*60 s"),
        (30, None, "30 s.*30 s"),
    ],
)
def test_invalid_delays_are_refused(delay: float, at: datetime, reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        due_ms(NOW, delay, at, NOW + 30_000)


def test_messages_that_are_due_together_share_a_batch() -> None:
    batcher: Batcher[BatchItem] = Batcher()
    for due, expires in (
        *((0, 0), (5000, 0), (5100, 0), (5040, 0), (4990, 0), (9000, 0), (0, 0)),
        *((5000, 5050), (5060, 5500)),
    ):
        batcher.add(BatchItem(20, expires, due_ms=due))
    groups = []
    while (group := batcher.take()) is not None:
        groups.append((group.due_ms, group.count))
    assert groups == [(0, 1), (5100, 3), (4990, 1), (9000, 1), (0, 1), (5000, 1), (5060, 1)]


# --- with a broker --------------------------------------------------------------------------------


@pytest.mark.extended
async def test_a_delay_outlives_the_broker(alice: Client, bob: Client, broker: Broker) -> None:
    sender = alice.sender("bob")
    later = sender.send("later" * 300_000, delay=2)  # in chunks
    soon = sender.send("at a time", at=datetime.now(UTC) + timedelta(seconds=1.5))
    await asyncio.gather(later, soon, sender.send("now"), sender.send("past", at=BEFORE))
    if not broker.differs("delayed messages"):
        await broker.holds("bob", 2, 0)
    await broker.crash()
    await broker.start()
    found = await received(broker, bob, "now", "past", "at a time", "later" * 300_000)
    assert found["at a time"] >= 1.4
    assert found["later" * 300_000] >= 2


@pytest.mark.extended
@client_only
async def test_send_many_and_the_blocking_client_can_delay_messages(
    alice: Client, bob: Client, broker: Broker, deployment: Deployment
) -> None:
    assert await alice.sender("bob").send_many(["a", "b"], delay=0.5) == 2
    del alice

    def send() -> None:
        with sync.connect(broker.url, identity=deployment.load("alice")) as client:
            sender = client.sender("bob")
            sender.send("c", delay=0.5)
            sender.post("d", at=datetime.now(UTC) + timedelta(seconds=0.5)).result()
            sender.send_many(["e"], delay=0.5)

    await asyncio.to_thread(send)
    assert min((await received(broker, bob, *"abcde")).values()) >= 0.4


async def test_the_broker_checks_times_itself(
    alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    sender = alice.sender("bob", ttl=5)
    for due, reason in ((NOW * 2, "expire"), (2**63, "expire")):
        monkeypatch.setattr("ciphermq.client.sending.sender.due_ms", lambda *_, due=due: due)
        with pytest.raises(BadRequest, match=reason):
            await sender.send("x")
    with pytest.raises(BadRequest, match="365"):
        await alice.sender("bob").send("x")
    del bob


# --- the Outbox -----------------------------------------------------------------------------------


@pytest.mark.extended
@client_only
async def test_an_outbox_keeps_the_delay(
    broker: Broker, alice: Client, bob: Client, tmp_path: Path
) -> None:
    messages: list[Payload] = ["b", "c"]
    with Outbox(tmp_path / "outbox", plaintext=True) as outbox:
        outbox.add("later", to="bob", delay=1)
        outbox.add_many(messages, to="bob", at=BEFORE)
        with pytest.raises(UsageError, match="-1"):
            outbox.add("never", to="bob", delay=-1)
        assert await alice.drain(outbox) == 3
    assert (await received(broker, bob, "b", "c", "later"))["later"] >= 0.9


@pytest.mark.extended
@client_only
async def test_an_outbox_of_an_older_version_goes_on(
    broker: Broker, alice: Client, bob: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "outbox"
    with monkeypatch.context() as older:
        older.setattr(outboxes, "SCHEMA", outboxes.SCHEMA[:1])
        Outbox(path, plaintext=True).close()
    with Outbox(tmp_path / "other", plaintext=True) as other:
        other.add("from before", to="bob")
    with sqlite3.connect(path) as database:
        database.execute("ATTACH ? AS other", (str(tmp_path / "other"),))
        for table, columns in (
            ("route", "id, receivers, exchange, routing_key"),
            ("waiting", "seq, route, count, expires_ms, body"),
        ):
            name = f"ciphermq_outbox_{table}"
            database.execute(f"INSERT INTO {name} SELECT {columns} FROM other.{name}")
    database.close()
    with Outbox(path, plaintext=True) as outbox:
        outbox.add("new", to="bob", delay=0.1)
        assert await alice.drain(outbox) == 2
    await received(broker, bob, "from before", "new")
