"""The Inbox in PostgreSQL, with real receivers. `database/` has what each driver must do."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any

import asyncpg
import psycopg
import pytest

from ciphermq import Client, Message, PostgresInbox, sync
from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.client.inbox import postgres_tables
from ciphermq.client.receiving.acks import AckFlusher, DeliveryInfo
from ciphermq.client.receiving.messages import Batch
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.errors import AlreadyDone, BatchTooOld, InboxError, PartlyDone, UsageError
from ciphermq.protocol import bitmap, body, ids
from ciphermq.protocol.bitmap import Bitmap
from support.queues.broker import Broker
from support.queues.clients import Join
from support.queues.deployment import Deployment
from support.sql.databases import Database
from support.sql.pruning import prune_in_the_past
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

NOW = now_ms()
BATCH = ids.new_batch_id(NOW)


class Settled:
    """A delivery that remembers how it was settled."""

    lost = False

    def __init__(self) -> None:
        self.acked: Bitmap = 0
        self.nacked: list[str] = []

    def ack(self, bits: Bitmap) -> None:
        self.acked |= bits

    def nack(self, bits: Bitmap, *, requeue: bool, reason: str, detail: str) -> None:
        self.nacked.append(reason)


def deliver(
    inbox: PostgresInbox, batch_id: bytes = BATCH, delivery: Any = None, **origin: Any
) -> list[Batch]:
    """What a receiver gets of a batch of three messages."""
    messages = body.decode(body.Body.of_payloads([b"a", b"b", b"c"], 0).data)
    fields = {"queue": "bob", "sender": "alice", "digest": b"d" * 32, **origin}
    info = DeliveryInfo(batch_id=batch_id, count=3, **fields)
    arrival = UnsealedBatch(messages, info, bitmap.full(3), delivery or Settled())
    return inbox.admit([arrival], AckFlusher(inbox))


@pytest.fixture
def inbox(database: Database) -> Iterator[PostgresInbox]:
    with PostgresInbox(database.url) as inbox:
        inbox.create_tables()
        database.execute("CREATE TABLE effects (what text)")
        yield inbox


@pytest.fixture
def db(database: Database) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(database.url, autocommit=True) as connection:
        yield connection


@pytest.fixture
async def pool(database: Database) -> AsyncIterator[Any]:
    async with asyncpg.create_pool(database.url, min_size=1, max_size=6) as pool:
        yield pool


def effects(database: Database) -> list[str]:
    return sorted(row[0] for row in database.rows("SELECT what FROM effects"))


def test_effect_and_record_are_one_transaction_for_each_queue_and_sender(
    inbox: PostgresInbox, db: Any, database: Database
) -> None:
    (batch,) = deliver(inbox)
    with inbox.transaction(db, batch[0]):
        db.execute("INSERT INTO effects VALUES ('kept')")
    with pytest.raises(ValueError, match="no"), inbox.transaction(db, batch[1]):
        db.execute("INSERT INTO effects VALUES ('undone')")
        raise ValueError("no")
    assert effects(database) == ["kept"]
    again = Settled()
    assert deliver(inbox, delivery=again)[0].payloads == [b"b", b"c"]
    assert (again.acked, inbox.duplicates) == (0b001, 1)
    assert len(deliver(inbox, queue="dead.bob")[0]) == 2
    assert len(deliver(inbox, queue="other")[0]) == len(deliver(inbox, sender="eve")[0]) == 3
    assert deliver(inbox, delivery=again, digest=b"e" * 32) == []
    assert again.nacked == ["duplicate-conflict"]


def test_a_transaction_repeats_no_effect(inbox: PostgresInbox, db: Any) -> None:
    (mine,), (theirs,) = deliver(inbox), deliver(inbox)
    with pytest.raises(PartlyDone), inbox.transaction(db, mine[0], theirs[0]):
        pytest.fail("the block has the message twice")
    with inbox.transaction(db, theirs[0]):
        pass
    with pytest.raises(PartlyDone), inbox.transaction(db, mine[0], mine[1]):
        pytest.fail("the block would repeat the first message's effect")
    with inbox.transaction(db, mine):
        assert mine.payloads == [b"b", b"c"]
    with pytest.raises(AlreadyDone), inbox.transaction(db, theirs):
        pytest.fail("it is all done")
    assert all(message.settled for message in theirs)


@pytest.mark.parametrize("commits", [True, False])
async def test_a_second_worker_waits_for_the_first_only_for_the_same_message(
    inbox: PostgresInbox, pool: Any, commits: bool
) -> None:
    (mine,), (theirs,) = deliver(inbox), deliver(inbox)

    async def handle(message: Message) -> bool:
        with suppress(AlreadyDone):
            async with pool.acquire() as other, inbox.transaction(other, message):
                return True
        return False

    waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    with suppress(ZeroDivisionError):
        async with pool.acquire() as db, inbox.transaction(db, mine[0]):
            assert await handle(theirs[1])
            second = asyncio.create_task(handle(theirs[0]))
            while not await pool.fetch(f"{waiting} AND datname = current_database()"):
                assert not second.done()
            assert 1 / commits
    assert await second is not commits


def test_old_messages_are_forgotten_and_then_refused(
    inbox: PostgresInbox, db: Any, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_tables, "PRUNED_TOGETHER", 2)
    old, other = (ids.new_batch_id(NOW - 3 * limits.DAY * 1000) for _ in range(2))
    (late,) = deliver(inbox, other)
    with inbox.transaction(db, *deliver(inbox, old), *deliver(inbox)):
        pass
    prune_in_the_past(database.url, days=2)
    # A clock that is years ahead forgets nothing new.
    with PostgresInbox(database.url, remember=limits.DAY, clock=lambda: NOW / 500) as forgetful:
        assert forgetful.prune() == 3
    replayed = Settled()
    assert deliver(inbox, old, replayed) == deliver(inbox) == []
    assert (replayed.nacked, inbox.duplicates) == (["batch-too-old"], 3)
    with pytest.raises(BatchTooOld), inbox.transaction(db, late):
        pytest.fail("it may have been done, and forgotten")
    with pytest.raises(UsageError):
        PostgresInbox(database.url, remember=60)


def test_a_receiver_commits_the_time_of_forgetting_before_it_deletes(
    inbox: PostgresInbox, db: Any, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_ms, forget, visible = NOW - 3 * limits.DAY * 1000, postgres_tables.forget, []
    with inbox.transaction(db, *deliver(inbox, ids.new_batch_id(old_ms)), *deliver(inbox)):
        pass

    prune_in_the_past(database.url, days=2)

    def watched(*times: int) -> Any:
        visible.extend(db.execute("SELECT before_ms FROM ciphermq_inbox_forgotten"))
        return (yield from forget(*times))

    monkeypatch.setattr(postgres_tables, "forget", watched)
    with PostgresInbox(database.url, remember=limits.DAY) as forgetful:
        deliver(forgetful)
    assert visible == [(0,), (old_ms + 1,)]


def test_entries_are_inserted_in_one_order_whatever_their_names(
    inbox: PostgresInbox, db: Any
) -> None:
    queues = ["é", "NULL", "a,b", '{"a\\"}', " a ", "B"]
    batches = [deliver(inbox, queue=queue, sender=queue)[0] for queue in queues]
    with inbox.transaction(db, *(batch[index] for index in (2, 0) for batch in batches)):
        pass
    entries = db.execute("SELECT batch_id, queue, place FROM ciphermq_inbox_done ORDER BY ctid")
    assert list(entries) == [(BATCH, queue, at) for queue in sorted(queues) for at in (0, 2)]


def test_new_batches_are_taken_after_all_clocks_were_ahead(
    inbox: PostgresInbox, db: Any, database: Database
) -> None:
    ahead = NOW + 365 * limits.DAY * 1000
    with inbox.transaction(db, *deliver(inbox), *deliver(inbox, ids.new_batch_id(ahead))):
        pass
    prune_in_the_past(database.url, days=-1)
    with PostgresInbox(database.url, remember=limits.DAY, clock=lambda: ahead / 1000) as wrong:
        assert [wrong.prune(), wrong.prune()] == [3, 0]
    assert deliver(inbox, ids.new_batch_id(NOW + 3_600_000))
    assert deliver(inbox, BATCH, replayed := Settled()) == []
    assert replayed.nacked == ["batch-too-old"]


async def test_workers_share_an_inbox_and_plain_acks_are_remembered(
    alice: Client, bob: Client, join: Join, inbox: PostgresInbox, pool: Any, database: Database
) -> None:
    texts = sorted(f"{number:03}" for number in range(120))
    workers = [
        (await join("bob")).receiver(inbox=inbox, prefetch=10, whole_stream=True) for _ in range(3)
    ]
    handled: list[str] = []

    async def handle(message: Message) -> None:
        if int(message.text) % 2:
            async with pool.acquire() as db, inbox.transaction(db, message):
                await db.execute("INSERT INTO effects VALUES ($1)", message.text)
        handled.append(message.text)
        if len(handled) == len(texts):
            for worker in workers:
                worker.stop()

    await alice.sender("bob", batch_bytes=150).send_many(texts)
    await asyncio.gather(*(worker.run(handle, concurrency=2) for worker in workers))
    assert (sorted(handled), effects(database)) == (texts, texts[1::2])
    assert database.rows("SELECT count(*) FROM ciphermq_inbox_done") == [(120,)]
    assert [worker.missing for worker in workers] == [0, 0, 0]


async def test_the_event_loop_runs_while_the_database_keeps_the_inbox_waiting(
    alice: Client, bob: Client, inbox: PostgresInbox, pool: Any
) -> None:
    """A blocked loop could not end the transaction that holds the lock."""

    async def locked_during(work: Any) -> Any:
        async with pool.acquire() as db, db.transaction():
            await db.execute("LOCK ciphermq_inbox_done")
            task = asyncio.ensure_future(work())
            while not await db.fetch(
                "SELECT 1 FROM pg_locks WHERE NOT granted"
                " AND relation = 'ciphermq_inbox_done'::regclass"
            ):
                assert not task.done()
            assert (await bob.queue_info("bob"))["messages_unacked"] == 1
        return await task

    await alice.sender("bob").send("one")
    receiver = bob.receiver(inbox=inbox)
    message = await locked_during(receiver.next)

    async def finish() -> None:
        message.ack()  # only under the lock: the receiver's timer would commit it
        await receiver.close()

    await locked_during(finish)
    assert await pool.fetchval("SELECT count(*) FROM ciphermq_inbox_done") == 1
    assert (await bob.queue_info("bob"))["messages_unacked"] == 0


async def test_threads_of_a_blocking_receiver_share_an_inbox(
    alice: Client,
    bob: Client,
    broker: Broker,
    deployment: Deployment,
    inbox: PostgresInbox,
    database: Database,
) -> None:
    await alice.sender("bob").send_many(["a", "b"])
    together = threading.Barrier(2, timeout=TIMEOUT)

    def handle(message: Message) -> None:
        with psycopg.connect(database.url) as db, inbox.transaction(db, message):
            db.execute("INSERT INTO effects VALUES (%s)", [message.text])
            together.wait()

    def work() -> None:
        with sync.connect(broker.url, identity=deployment.load("bob")) as client:
            client.receiver(inbox=inbox, limit=2).run(handle, concurrency=2)

    await asyncio.to_thread(work)
    assert effects(database) == ["a", "b"]


async def test_a_lost_database_connection_costs_no_delivery_attempt(
    alice: Client, bob: Client, inbox: PostgresInbox, database: Database
) -> None:
    await bob.declare_queue("once", max_tries=1)
    await alice.sender("bob", queue="once").send("a")
    receiver, attempts = bob.receiver("once", inbox=inbox, timeout=TIMEOUT), []

    async def handle(message: Message) -> None:
        db = await asyncpg.connect(database.url)
        attempts.append(message.text)
        async with inbox.transaction(db, message):
            if len(attempts) == 1:
                database.execute(
                    "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity"
                    " WHERE datname = current_database() AND pid <> pg_backend_pid()"
                )
            await db.execute("INSERT INTO effects VALUES ('a')")
        await db.close()
        receiver.stop()

    await receiver.run(handle)
    assert (attempts, effects(database)) == (["a", "a"], ["a"])


async def test_missing_tables_stop_the_receiver_and_lose_nothing(
    alice: Client, bob: Client, database: Database
) -> None:
    await alice.sender("bob").send("a")
    with PostgresInbox(database.url) as inbox:
        async with bob.receiver(inbox=inbox, limit=1) as receiver:
            with pytest.raises(InboxError) as raised:
                await receiver.next()
            assert not raised.value.temporary
            inbox.create_tables()
            assert [message.text async for message in receiver] == ["a"]
