"""A service's commits wake the relay, in its own process and in others."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import psycopg
import psycopg_pool
import pytest

from ciphermq import Service
from ciphermq.client.outbox import polling
from ciphermq.client.outbox.postgres.postgres_waking import CHANNEL
from ciphermq.client.outbox.relay.relay import Relay
from service.helpers.handler_stacks import Stack
from support.queues.periodic_jobs import no_periodic_jobs
from support.queues.services import Order, bill, billing_service, place
from support.sql.databases import url_of
from support.sql.postgres import pgbouncer
from support.sql.sleeping_relay import sleepers
from support.waiting import until

__all__ = ["no_periodic_jobs"]


pytestmark = pytest.mark.extended

FOREVER = 1e5


@pytest.fixture
def sleeping(no_periodic_jobs, monkeypatch):
    """The active relays that sleep. No timer of theirs ends that, unless they have just sealed."""
    relays, pause = set(), Relay._pause

    async def noted(relay):
        if relay.active and relay._active.is_idle:
            relays.add(relay._context.name)
        await pause(relay)
        if relay.active:
            relays.discard(relay._context.name)

    monkeypatch.setattr(Relay, "_pause", noted)
    return relays


@pytest.fixture
def no_polls(monkeypatch):
    monkeypatch.setattr(polling, "OUTBOX_POLL", FOREVER)
    monkeypatch.setattr(polling, "OUTBOX_SLEEP", FOREVER)


def arrives(broker, queue):
    with broker.connect_sync(queue) as client:
        until(lambda: client.queue_info(queue)["messages_ready"])


def running_shop(broker, where, sleeping):
    service = Service("shop", database="unused.db")
    broker.run(service, database=where)
    until(lambda: "shop" in sleeping)
    return service


def test_a_transaction_wakes_its_own_relay(where, no_polls, sleeping, broker):
    place(running_shop(broker, where, sleeping), 1)
    arrives(broker, "billing")


@pytest.mark.usefixtures("full_groups")
@pytest.mark.parametrize("batch", [1, 8])
@pytest.mark.parametrize("name", ["sqlite", "url", "url async"])
async def test_a_handlers_commit_wakes_its_own_relay(
    name, batch, database, file, no_polls, sleeping, broker
):
    stack = Stack(name)
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))

    async def forward(payload, db, message):
        if stack.is_async:
            await service.send_async(db, b"x", to="shop")
        else:
            service.send(db, b"x", to="shop")

    def send():
        until(lambda: "billing" in sleeping)
        with broker.connect_sync("shop") as client:
            client.sender("billing").send_many([b"1", b"2"])
        arrives(broker, "shop")

    service.handler(senders="shop", batch=batch, concurrency=1)(stack.handler(forward))
    async with service.lifespan(database=file if name == "sqlite" else database.url):
        await asyncio.to_thread(send)


@pytest.mark.long
@pytest.mark.parametrize("other", ["only sends", "is on standby", "follows a lost connection"])
async def test_another_process_wakes_the_relay(other, database, no_polls, sleeping, broker):
    second = Service("shop", database=database.url, identity=broker.identity("shop"))
    with psycopg.connect(database.url) as db:  # a process's first send wakes the relay early
        second.send(db, b"x", to="billing")
        db.rollback()
    await asyncio.to_thread(running_shop, broker, database.url, sleeping)
    async with AsyncExitStack() as exits:
        until(lambda: sleepers(database))
        if other == "is on standby":
            await exits.enter_async_context(second.lifespan())
            # The standby's first writes wake the relay, and can hold the lock when the relay wants
            # to sleep again. The relay would retry at a timer, but those are switched off here.
            while not sleepers(database):
                database.execute(f"SELECT pg_notify({CHANNEL}, '')")
                await asyncio.sleep(0.1)
        elif other == "follows a lost connection":
            database.execute(f"SELECT pg_terminate_backend({sleepers(database)[0]}, 60000)")
        until(lambda: sleepers(database))
        async with second.transaction() as db:
            await second.send_async(db, b"x", to="billing")
        await asyncio.to_thread(arrives, broker, "billing")


@pytest.mark.long
@pytest.mark.parametrize("pool", ["own", "the application's"])
def test_waking_takes_no_further_connection(pool, database, sleeping, broker):
    running_shop(broker, database.url, sleeping)
    url = f"{database.url}{'&' if '?' in database.url else '?'}application_name=second"
    those = "SELECT pid FROM pg_stat_activity WHERE application_name = 'second'"
    those += " AND datname = current_database()"
    with psycopg_pool.ConnectionPool(url, min_size=1, max_size=1, open=True) as applications:
        applications.wait()
        where = url if pool == "own" else applications
        second = Service("shop", database=where, identity=broker.identity("shop"))
        with second.transaction() as db:
            second.send(db, b"x", to="billing")
        arrives(broker, "billing")
        until(lambda: len(database.rows(those)) == 1)  # the connection of `applications`


@pytest.mark.long
@pytest.mark.parametrize("key", [None, "a"])
def test_a_commit_of_the_applications_own_wakes_the_relay(
    database, no_polls, sleeping, broker, key
):
    shop = running_shop(broker, database.url, sleeping)
    until(lambda: sleepers(database))
    with psycopg.connect(database.url) as db:
        shop.send(db, Order(1), to="billing", key=key)
    arrives(broker, "billing")


@pytest.mark.long
async def test_behind_a_pooler_nothing_listens(database, sleeping, broker):
    with pgbouncer(database.server, "transaction", "max_db_connections = 2") as port:
        url, identity = url_of(database.name, port), broker.identity("shop")
        async with Service("shop", database=url, identity=identity).lifespan():
            await asyncio.to_thread(until, lambda: "shop" in sleeping)
            await asyncio.to_thread(place, Service("shop", database=url, identity=identity), 1)
            await asyncio.to_thread(arrives, broker, "billing")
        with psycopg.connect(url) as one, psycopg.connect(url) as other:
            for db in (one, other):
                assert db.execute("SELECT pg_listening_channels()").fetchall() == []
            assert not sleepers(database)


@pytest.mark.long
def test_a_confirm_is_stored_with_its_receipt(database, file, sleeping, broker, monkeypatch):
    monkeypatch.setattr(polling, "OUTBOX_CONFIRM_WAIT", FOREVER)
    shop, billing = running_shop(broker, database.url, sleeping), billing_service()
    (sent,) = place(shop, 1)
    relay = shop._runner._monitor.relay
    until(lambda: relay.confirmed)
    rounds = relay._round
    until(lambda: relay._round > rounds + 5)  # the traffic has ended
    assert database.rows("SELECT count(*) FROM ciphermq_outbox_sealed") == [(1,)]
    billing.handler(senders="shop")(bill)
    broker.run(billing, database=file)
    until(lambda: shop.state(sent).status == "done")
    assert database.rows("SELECT count(*) FROM ciphermq_outbox_sealed") == [(0,)]


@pytest.mark.long
def test_a_confirm_is_stored_although_no_receipt_comes(database, sleeping, broker):
    place(running_shop(broker, database.url, sleeping), 1)
    arrives(broker, "billing")
    until(lambda: database.rows("SELECT FROM ciphermq_outbox_sealed") == [])
