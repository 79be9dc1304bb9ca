"""An Inbox acks a message only once its entry is durable, whoever has written that."""

from __future__ import annotations

import asyncio
import os
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import psycopg
import pytest

from ciphermq import Inbox, PostgresInbox
from ciphermq._common import limits, system
from ciphermq.client.inbox import postgres_inbox
from ciphermq.client.receiving.acks import AckFlusher
from ciphermq.client.receiving.inbox_base import SHORT_DIGEST
from ciphermq.errors import AlreadyDone, BatchTooOld, InboxError, PartlyDone
from support.queues.arrivals import arrival, copy_of
from support.sql.databases import DRIVERS, application
from support.sql.failover import replicated
from support.sql.pruning import prune_in_the_past
from support.waiting import until

pytestmark = pytest.mark.extended

ENTRY = "INSERT INTO ciphermq_inbox_done VALUES (%s, 'alice', 'bob', 0, %s)"


@pytest.fixture(scope="module")
def pair():
    with replicated(synchronous=True) as pair:
        with PostgresInbox(pair.url()) as inbox:
            inbox.create_tables()
        pair.primary.set(synchronous_commit="off")
        yield pair


async def waits_for_the_standby(pair, arrived, flusher, acking) -> None:
    """Make an entry that is visible and not durable, which `acking` must find and wait for."""
    await asyncio.to_thread(pair.cut_off)
    try:
        with psycopg.connect(pair.primary.url()) as db:
            db.execute(ENTRY, [arrived.origin.batch_id, arrived.origin.digest[:SHORT_DIGEST]])
        task = asyncio.ensure_future(acking())
        await asyncio.to_thread(until, lambda: task.done() or pair.waiting_commits())
        assert not task.done(), task.result()
        assert not arrived.delivery.acked
    finally:
        await asyncio.to_thread(pair.reconnect)
    await task
    flusher.flush_committed()


@pytest.mark.parametrize("way", ["admit", "admit_async", "ack", "has_done", "partly", "claim"])
async def test_a_duplicate_waits_for_the_standby(way, pair):
    with PostgresInbox(pair.url()) as inbox:
        arrived, flusher = arrival(2), AckFlusher(inbox)
        if not way.startswith("admit"):
            (batch,) = inbox.admit([arrived], flusher)

        def act() -> None:
            if way == "admit":
                inbox.admit([arrived], flusher)
            elif way == "ack":
                batch[0].ack()
                flusher.flush()
            elif way == "has_done":
                assert inbox.has_done(batch[0])
                assert not inbox.has_done(batch[1])
            elif way == "claim":
                with psycopg.connect(pair.primary.url()) as db:
                    db.execute("SET LOCAL synchronous_commit = on")  # as Celery's commit does
                    assert not inbox.claim(db, arrived.origin, 0)
            else:
                with (
                    psycopg.connect(pair.primary.url()) as db,
                    pytest.raises(PartlyDone),
                    inbox.transaction(db, *batch),
                ):
                    pytest.fail("it must not run")

        async def acking() -> None:
            if way == "admit_async":
                await inbox.admit_async([arrived], flusher)
            else:
                await asyncio.to_thread(act)

        await waits_for_the_standby(pair, arrived, flusher, acking)
        assert arrived.delivery.acked == (way not in ("has_done", "claim"))


@pytest.mark.parametrize("driver", DRIVERS)
async def test_a_transaction_that_finds_its_message_done_waits_for_the_standby(driver, pair):
    with PostgresInbox(pair.url()) as inbox:
        arrived, flusher = arrival(), AckFlusher(inbox)
        (batch,) = inbox.admit([arrived], flusher)
        async with application(driver, pair.primary.url()) as app:

            async def acking() -> None:
                with pytest.raises(AlreadyDone):
                    async with app.inside(inbox.transaction(app.connection, batch)):
                        pytest.fail("it must not run")

            await waits_for_the_standby(pair, arrived, flusher, acking)
        assert arrived.delivery.acked == 1


def test_a_duplicate_whose_wait_is_cancelled_is_not_acked(pair):
    with (
        PostgresInbox(pair.url()) as inbox,
        psycopg.connect(pair.primary.url()) as db,
        ThreadPoolExecutor(1) as thread,
    ):
        first, flusher = arrival(), AckFlusher(inbox)
        (batch,) = inbox.admit([first], flusher)

        def handle() -> None:
            with inbox.transaction(db, batch):
                pass

        pair.cut_off()
        try:
            for _ in ("the effect's commit", "the duplicate's"):
                handling = thread.submit(handle)
                until(lambda handling=handling: handling.done() or pair.waiting_commits())
                for pid in pair.waiting_commits():
                    pair.sql(f"SELECT pg_cancel_backend({pid})")
                with pytest.raises(InboxError, match="standby"):
                    handling.result()
                flusher.flush_committed()
                assert (first.delivery.acked, batch[0].settled) == (0, False)
        finally:
            pair.reconnect()


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize("pruner", ["prune", "receiver"])
def test_a_prune_deletes_no_entry_that_a_waiting_worker_needs(pruner, level, database, monkeypatch):
    monkeypatch.setattr(postgres_inbox, "_SNAPSHOT_POLLS", 1)
    effects, waiting = [], "SELECT 1 FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'"

    def prune() -> None:
        with PostgresInbox(database.url, remember=limits.DAY) as forgetful:
            if pruner == "prune":
                forgetful.prune()
            else:
                forgetful.admit([arrival()], AckFlusher(forgetful))

    def handle(work, meanwhile=lambda: None) -> None:
        with psycopg.connect(database.url) as db:
            db.isolation_level = psycopg.IsolationLevel[level.replace(" ", "_")]
            with inbox.transaction(db, work):
                meanwhile()
        effects.extend(each.index for each in (work if work is copy else [work]))

    def second_worker() -> None:
        with suppress(AlreadyDone, BatchTooOld, psycopg.errors.SerializationFailure):
            handle(copy)

    def prune_and_fail() -> None:
        workers.append(thread.submit(second_worker))
        until(lambda: database.rows(waiting))
        prune()
        raise LookupError

    with PostgresInbox(database.url) as inbox, ThreadPoolExecutor(1) as thread:
        inbox.create_tables()
        old, workers = arrival(2, days_old=3), []
        (batch,), (copy,), (new,) = (
            inbox.admit([each], AckFlusher(inbox)) for each in (old, copy_of(old), arrival())
        )
        handle(new[0])
        effects.clear()
        handle(batch[1])
        prune_in_the_past(database.url, days=2)
        with pytest.raises(LookupError):
            handle(batch[0], prune_and_fail)
        workers[0].result()
    assert effects.count(1) == 1

    def is_pruned() -> bool:
        prune()
        return len(database.rows("SELECT 1 FROM ciphermq_inbox_done")) == 1

    until(is_pruned)


@pytest.mark.parametrize("journal", ["WAL", "DELETE"])
@pytest.mark.parametrize("level", [0, 1, 2, 3])
def test_sqlite_syncs_the_inboxs_commits_on_the_applications_connection(level, journal, tmp_path):
    with closing(sqlite3.connect(tmp_path / "app.db")) as db:
        db.execute(f"PRAGMA journal_mode = {journal}")
        db.execute(f"PRAGMA synchronous = {level}")
        inbox = Inbox(db)
        (batch,) = inbox.admit([arrival(3)], AckFlusher(inbox))
        for message in batch:
            with suppress(LookupError), inbox.transaction(message):
                assert db.execute("PRAGMA synchronous").fetchone() == (3,)
                if message.index:
                    raise LookupError
            assert db.execute("PRAGMA synchronous").fetchone() == (level,)


@pytest.mark.parametrize("way", ["admit", "stored", "ack", "transaction", "has_done"])
def test_sqlite_syncs_its_log_before_a_duplicate_is_acked(way, tmp_path, monkeypatch):
    """The process that wrote the entry may have been killed before its own sync."""
    path, synced, sync = tmp_path / "inbox.db", [], system.sync_data
    copy = copy_of(first := arrival())

    def watched(descriptor: int) -> None:
        assert os.path.samestat(os.fstat(descriptor), os.stat(f"{path}-wal"))  # noqa: PTH116
        synced.append(copy.delivery.acked)
        sync(descriptor)

    with Inbox(path) as other, Inbox(path, store_payloads=way == "stored") as inbox:
        monkeypatch.setattr(system, "sync_data", watched)
        flusher, is_early = AckFlusher(inbox), way not in ("admit", "stored")
        held = inbox.admit([copy], flusher) if is_early else []
        with other.transaction(*other.admit([first], AckFlusher(other))):
            pass
        assert not synced, "a first delivery needs no further sync"
        if not is_early:
            inbox.admit([copy], flusher)
        elif way == "transaction":
            assert not inbox.apply(held[0], pytest.fail)
        elif way == "ack" or inbox.has_done(held[0][0]):
            held[0].ack()
        flusher.flush()
    assert (synced[:1], copy.delivery.acked) == ([0], 1)


@pytest.mark.parametrize("journal", ["DELETE", "TRUNCATE", "PERSIST"])
def test_sqlite_syncs_the_end_of_its_journal_before_a_duplicate_is_acked(
    journal, tmp_path, monkeypatch
):
    synced = set()
    copy = copy_of(first := arrival())

    def watched(sync, descriptor: int) -> None:
        assert not copy.delivery.acked
        synced.add(os.fstat(descriptor).st_ino)
        sync(descriptor)

    with closing(sqlite3.connect(tmp_path / "app.db")) as db:
        db.execute(f"PRAGMA journal_mode = {journal}")
        flusher = AckFlusher(inbox := Inbox(db))
        with inbox.transaction(*inbox.admit([first], flusher)):
            pass
        for name in ("sync", "sync_data"):
            monkeypatch.setattr(system, name, partial(watched, getattr(system, name)))
        inbox.admit([copy], flusher)
        flusher.flush()
        assert synced == {each.stat().st_ino for each in (tmp_path, *tmp_path.glob("*-journal"))}
    assert copy.delivery.acked
