"""Workers share slow jobs, also those that one of them has prefetched."""

from __future__ import annotations

import asyncio
import contextvars
import math
import threading
import time
from types import SimpleNamespace

import pytest

from ciphermq import Receipts, Service
from ciphermq.client.receiving.calls import rebalancing, shared_transactions
from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.client.receiving.consuming.queue_evidence import QueueEvidence
from ciphermq.service.postgres.database import PostgresDatabase
from support.queues.services import Order, bill, place
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended


class Worker:
    """A replica with two slots, whose jobs each wait for a permit."""

    def __init__(self, broker, database, *, is_async: bool = False, batch: int = 1) -> None:
        self.started = []
        self.permits = threading.Semaphore(0)

        def plain(order: Order, db, message):
            self.started.append(message.redelivered)
            assert self.permits.acquire(timeout=TIMEOUT)
            bill(order, db)

        async def coroutine(order: Order, db, message):
            self.started.append(message.redelivered)
            assert await asyncio.to_thread(self.permits.acquire, timeout=TIMEOUT)
            await db.execute(f"INSERT INTO invoices VALUES ({order.id})")

        service = Service("billing", database=database.url)
        options = {"senders": "shop", "concurrency": 2, "timeout": TIMEOUT, "batch": batch}
        service.handler(**options)(coroutine if is_async else plain)
        broker.run(service, database=database.url)


@pytest.fixture
def queue(database, broker, monkeypatch):
    """Gives the numbers of ready and of unacked jobs. A job has one attempt."""
    monkeypatch.setattr(rebalancing, "_INTERVAL", 0.05)
    database.execute("CREATE TABLE invoices (id integer)")
    client = broker.connect_sync("billing")
    client.update_queue("billing", max_tries=1)

    def counts():
        info = client.queue_info("billing")
        return info["messages_ready"], info["messages_unacked"]

    return counts


@pytest.mark.long
@pytest.mark.parametrize(
    ("is_async", "batch", "sends", "size"),
    [(False, 1, 1, 50), (True, 1, 12, 1), (False, 64, 1, 50)],
)
def test_added_workers_get_prefetched_jobs(
    is_async, batch, sends, size, queue, database, broker, shop
):
    count = sends * size
    workers = [Worker(broker, database, is_async=is_async, batch=batch)]
    for first in range(0, count, size):
        place(shop, *range(first, first + size))
        until(lambda sent=first + size: sum(queue()) == sent)
    for _ in range(2):
        workers.append(Worker(broker, database, is_async=is_async, batch=batch))
        until(lambda: len(workers[-1].started) == 2)

    # Each worker holds only what it runs, and takes another job for each that it ends.
    until(lambda: queue()[1] == 6)
    for started in (3, 4):
        workers[1].permits.release()
        until(lambda started=started: len(workers[1].started) == started)

    for worker in workers:
        worker.permits.release(count)
    broker.wait_until_idle()
    assert sorted(database.rows("SELECT id FROM invoices")) == [(each,) for each in range(count)]
    assert sum(len(each.started) for each in workers) == count


@pytest.mark.long
def test_shared_transactions_grow_for_fast_jobs_and_begin_small_in_the_next_backlog(
    queue, database, broker, shop
):
    first = Worker(broker, database, batch=16)
    largest = "SELECT count(*) FROM invoices GROUP BY xmin::text ORDER BY 1 DESC LIMIT 1"

    def has_filled_a_transaction():
        first.permits.release(100)
        place(shop, *range(100))
        broker.wait_until_idle()
        return database.rows(largest) == [(16,)]

    until(has_filled_a_transaction)
    expiry = time.monotonic() + shared_transactions._SIZE_LIFETIME
    until(lambda: time.monotonic() > expiry)
    place(shop, *range(10))
    until(lambda: queue() == (0, 10))
    added = Worker(broker, database, batch=16)
    until(lambda: len(added.started) == 2)
    for worker in (first, added):
        worker.permits.release(10)
    broker.wait_until_idle()


@pytest.mark.parametrize(("has_run", "size"), [(True, 2), (False, 1)])
def test_only_a_call_that_has_run_shows_that_jobs_are_fast(has_run, size):
    planner = shared_transactions.SharedTransactionPlanner(batch=16, timeout=None)
    call = HandlerCall(SimpleNamespace(headers={}), "key", contextvars.copy_context())
    if not has_run:
        call.deadline.restart(after=math.inf)  # as while the call waits for a slot
    planner.single_call_returned(call)
    assert planner.size_at(call.ended) == size


def test_a_slow_call_does_not_look_fast_after_its_attempt_is_recorded(database):
    planner = shared_transactions.SharedTransactionPlanner(batch=16, timeout=None)
    call = HandlerCall(SimpleNamespace(headers={}), "key", contextvars.copy_context())
    call.deadline.restart(after=-30)
    with PostgresDatabase(database.url, lambda: None, Receipts()).recording_attempt(call):
        assert call.deadline.start > time.monotonic()
    call.ended = time.monotonic()
    planner.single_call_returned(call)
    assert planner.size_at(call.ended) == 1


def test_a_lone_worker_releases_nothing(queue, database, broker, shop, monkeypatch):
    questions = []
    ask = QueueEvidence.has_other_consumers
    monkeypatch.setattr(
        QueueEvidence, "has_other_consumers", lambda self: questions.append(self) or ask(self)
    )
    worker = Worker(broker, database)
    place(shop, *range(6))
    until(lambda: len(questions) > 2)
    worker.permits.release(6)
    broker.wait_until_idle()
    assert worker.started == [False] * 6
