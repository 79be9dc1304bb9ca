"""A message that comes back through a retry queue has its effect once, and its receipt counts."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace

from ciphermq import Client, Inbox, Message, Outbox, PostgresInbox, Receipts
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.errors import AlreadyDone
from ciphermq.protocol.topology import DeadInfo
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.released import RELEASE_B2, environment, source_of
from support.sql.outboxes import Worker
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended


class AnyInbox:
    """An Inbox in a file or in PostgreSQL."""

    def __init__(self, stack: ExitStack, where: str) -> None:
        self.where = where
        self.inbox: Any = stack.enter_context((PostgresInbox if "://" in where else Inbox)(where))
        self._connection = []
        if "://" in where:
            self.inbox.create_tables()
            self._connection.append(stack.enter_context(psycopg.connect(where)))

    def is_new(self, message: Message, **claims: Any) -> bool:
        """Commit a fetched message, as if the broker had delivered it with these `claims`."""
        message.settling.origin = replace(message.origin, **claims)
        try:
            with self.inbox.transaction(*self._connection, message):
                return True
        except AlreadyDone:
            return False


@pytest.fixture(params=["sqlite", "postgresql"])
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[AnyInbox]:
    in_file = request.param == "sqlite"
    with ExitStack() as stack:
        where = tmp_path / "inbox" if in_file else request.getfixturevalue("database").url
        yield AnyInbox(stack, str(where))


@pytest.fixture(autouse=True)
async def _queues(bob: Client) -> None:
    await bob.declare_queue("retry")
    await bob.declare_queue("work")
    for queue in ("work", "bob"):
        await bob.update_queue(queue, dead_letter_exchange="", dead_letter_key="retry")


async def next_of(client: Client, queue: str) -> Message:
    async with asyncio.timeout(TIMEOUT):
        while not (messages := await client.fetch(queue)):
            await asyncio.sleep(0.01)
    return messages[0]


@pytest.mark.parametrize("queue", ["work", None])
async def test_a_retry_queues_receipt_counts_and_another_copy_has_no_effect(
    alice: Client, bob: Client, stored: AnyInbox, tmp_path: Path, queue: str | None
) -> None:
    await bob.update_queue(queue or "bob", max_tries=1)
    once = Receipts(resend_after=3600)
    with Outbox(tmp_path / "outbox", identity=alice.identity, receipts=once) as outbox:
        sent = outbox.add("tea", to="bob", queue=queue) or ""
        async with alice.relay(outbox), Worker(bob, stored.inbox, "retry", routes=["work", "bob"]):
            (first := await next_of(bob, queue or "bob")).nack(0)
            assert (await outbox.wait_async(sent, TIMEOUT)).status == "done"
    assert not stored.is_new(first)
    assert not stored.is_new(first, queue="third", dead=DeadInfo("fourth", "tries", "", 1))


@pytest.mark.parametrize("queue", ["work", "bob"])
async def test_a_retry_queue_without_routes_signs_nothing_and_loses_nothing(
    broker: Broker, alice: Client, bob: Client, tmp_path: Path, queue: str
) -> None:
    await bob.update_queue(queue, max_tries=1)
    once = Receipts(resend_after=3600)
    with Outbox(tmp_path / "outbox", identity=alice.identity, receipts=once) as outbox:
        sent = outbox.add("tea", to="bob", queue=queue) or ""
        async with alice.relay(outbox):
            async with Worker(bob, None, "retry") as worker:
                (await next_of(bob, queue)).nack(0)
                await until_async(lambda: "dead.retry" in broker.engine.queue_names())
            letter = await next_of(bob, "dead.retry")
            assert letter.dead is not None
            assert (letter.text, letter.dead.reason) == ("tea", "route-not-allowed")
            letter.release()
            await broker.reaches("dead.retry", 1, 0)
            assert (worker.handled, outbox.state(sent).status) == ([], "sent")
            assert await bob.redrive("dead.retry") == 1
            async with Worker(bob, None, "retry", routes=queue):
                assert (await outbox.wait_async(sent, TIMEOUT)).status == "done"


async def test_an_exchanges_message_is_done_once_for_each_queue(
    alice: Client, bob: Client, stored: AnyInbox
) -> None:
    await bob.declare_exchange("events", "fanout")
    await bob.bind("events", "work")
    await bob.sender("bob", exchange="events", routing_key="work").send("tea")
    message, dead = await next_of(bob, "work"), DeadInfo("work", "tries", "", 1)
    queues = ("work", "dead.work", "audit", "audit")
    new = [stored.is_new(message, queue=queue, dead=dead) for queue in queues]
    assert new == [True, False, True, False]


async def test_each_inbox_has_its_own_copy_even_in_one_retry_queue(
    alice: Client, bob: Client, stored: AnyInbox
) -> None:
    await alice.register_key()
    await alice.groups.create("alice/team", ["bob"])
    await alice.sender(["bob", "alice/team", "alice"]).send("tea")
    assert stored.is_new(await next_of(bob, "alice/team"))
    for client in (bob, alice):
        message = await next_of(client, client.name)
        assert stored.is_new(message, queue="retry")
        assert not stored.is_new(message)


async def test_a_stored_message_that_was_rejected_there_stays_rejected(
    alice: Client, bob: Client, tmp_path: Path
) -> None:
    await alice.sender("bob").send("bad")
    (first := await next_of(bob, "bob")).reject()
    with Inbox(tmp_path / "inbox", store_payloads=True) as inbox:
        async with Worker(bob, inbox, "retry", routes="bob"):
            await until_async(lambda: list(inbox.rejected()))
        assert inbox._kept.rejected_among(first.origin, 1) == 1


RELEASED_WORKER = """
import sys, ciphermq.version
ciphermq.version.SOFTWARE = ""  # the broker would refuse this release
url, identity, where = sys.argv[1:]
inbox = (ciphermq.PostgresInbox if "://" in where else ciphermq.Inbox)(where)
with ciphermq.sync.connect(url, identity=identity) as client:
    for queue, limit in ("retry", 2), ("bob", 1):
        receiver = client.receiver(queue, inbox=inbox, limit=limit, timeout=60)
        receiver.run(lambda message: print(message.text))
"""


@pytest.mark.long
async def test_the_entries_that_b2_stored_under_a_retry_queue_count(
    broker: Broker,
    deployment: Deployment,
    alice: Client,
    bob: Client,
    stored: AnyInbox,
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    await alice.sender("bob").send("leaves numbers")
    await bob.receiver(inbox=stored.inbox, limit=1, whole_stream=True).run(lambda _: None)
    messages = []
    for text, queue in ("named", "work"), ("inbox", None):
        await alice.sender("bob", queue=queue).send(text)
        messages.append(await next_of(bob, queue or "bob"))
        messages[-1].reject()
        await broker.reaches("retry", len(messages), 0)
    await alice.sender("bob").send("last")
    named, inbox = messages
    words = [sys.executable, "-c", RELEASED_WORKER, broker.url, deployment.identity("bob")]
    output = await asyncio.to_thread(
        subprocess.check_output,
        [*words, stored.where],
        env=environment(source_of(RELEASE_B2, tmp_path_factory)),
    )
    assert output.split() == [b"named", b"inbox", b"last"]
    assert stored.inbox.knows(
        UnsealedBatch(named._messages, named.origin, 1, named.settling.delivery)
    )
    assert not stored.is_new(named, queue="retry")
    assert not stored.is_new(inbox, queue="retry")
