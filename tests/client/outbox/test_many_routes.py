"""A relay's memory levels off although each message has a routing key of its own."""

from __future__ import annotations

import pytest

from ciphermq import Inbox, Receipts
from ciphermq.client.outbox.relay import active_relay
from support.sql.outboxes import Worker, make_outbox
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["make_outbox"]

ORDERS = 60


@pytest.fixture(autouse=True)
async def exchange(alice, monkeypatch):
    await alice._context.be_registered()  # alice reads her own events
    monkeypatch.setattr(active_relay, "_CACHED_ROUTES", 4)
    await alice.declare_exchange("orders", "topic")
    await alice.declare_queue("events")
    await alice.bind("orders", "events", "#")


def add_events(stored):
    for order in range(ORDERS):
        stored.add(b"%d" % order, "alice", exchange="orders", routing_key=f"order.{order}")


def largest_cache(relay):
    active = relay._active
    tables = active._rows
    caches = active._streams, tables._streams, tables.routes, tables.reader.destinations
    return max(map(len, caches))


@pytest.mark.long
async def test_a_forgotten_route_continues_its_sequence_numbers(alice, make_outbox):
    stored = make_outbox()
    async with Worker(alice, None, "events") as worker, alice.relay(stored.outbox) as relay:
        for _ in range(2):
            add_events(stored)
            await relay.drained()
        await until_async(lambda: len(worker.handled) == 2 * ORDERS)
    for order in range(ORDERS):
        ids = [message_id for message_id, payload in worker.handled if int(payload) == order]
        (stream, number), second = (worker.places[each] for each in ids)
        assert second == (stream, number + 1)


@pytest.mark.long
async def test_a_relay_and_its_successor_keep_few_routes(alice, bob, make_outbox):
    stored = make_outbox()
    for _ in range(2):
        async with alice.relay(stored.outbox) as relay:
            for order in range(12):
                stored.add(b"x", exchange="orders", routing_key=f"order.{order}")
                await relay.drained()
                assert largest_cache(relay) <= 6


@pytest.mark.long
async def test_a_receipt_counts_after_the_idle_routes_were_forgotten(
    alice, bob, make_outbox, tmp_path
):
    stored = make_outbox(receipts=Receipts(resend_after=3600))
    message_id = stored.add(b"invoice")
    add_events(make_outbox())
    async with alice.relay(stored.outbox) as relay:
        await until_async(lambda: relay.confirmed > ORDERS)
        with Inbox(tmp_path / "inbox.db") as inbox:
            async with Worker(bob, inbox):
                await relay.drained(TIMEOUT)
    assert stored.outbox.state(message_id).status == "done"


async def test_a_route_with_a_refused_batch_is_not_forgotten(alice, make_outbox):
    await alice.declare_exchange("slow", "fanout")
    await alice.declare_queue("small", max_messages=1)
    await alice.bind("slow", "small")
    stored = make_outbox()
    async with alice.relay(stored.outbox) as relay:
        stored.add(b"fits", "alice", exchange="slow")
        await relay.drained()
        stored.add(b"refused", "alice", exchange="slow")
        await until_async(lambda: relay.refusal)
        add_events(stored)
        await until_async(lambda: relay.confirmed > ORDERS)
        assert relay.refusal is not None
        stored.add(b"later", "alice", exchange="slow")
        async with Worker(alice, None, "small") as worker:
            await until_async(lambda: len(worker.handled) == 3)
    assert worker.payloads == [b"fits", b"refused", b"later"]
