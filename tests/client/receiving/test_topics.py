"""Services with topics on both engines, and what a service says of its exchanges."""

from __future__ import annotations

import itertools
import sqlite3
from contextlib import asynccontextmanager, closing

import pytest

from ciphermq import Outbox, Receipts, Service
from ciphermq._common.patterns import matches_topic, topics_overlap
from ciphermq.client.outbox.relay import relay
from ciphermq.errors import AccessRefused, Unroutable
from ciphermq.protocol import ids
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.settings.access_rules import AccessRule
from ciphermq.service import topology
from support.queues.engines import client_only

pytestmark = [pytest.mark.both_engines, pytest.mark.extended]

QUEUE = "bob/topic:orders"


@pytest.fixture
def serving(broker, deployment, tmp_path, monkeypatch):
    """Run a service with a handler for each set of options. Yields it, and its payloads."""
    # A service that fails would send SIGTERM to pytest.
    monkeypatch.setattr("ciphermq.service.web_server.end_after_failure", lambda _: None)
    monkeypatch.setattr(relay, "OUTBOX_HOLD", 0.1)

    @asynccontextmanager
    async def serving(name, *handlers):
        receipts = Receipts(resend_after=1, max_attempts=None)
        service = Service(name, database=tmp_path / f"{name}.db", receipts=receipts)
        got = []

        def handle(text: str, db):
            got.append(text)

        for options in handlers:
            service.handler(senders="alice", **options)(handle)
        async with service.lifespan(identity=deployment.load(name), url=broker.url):
            await broker.until(lambda _: service.why_not_ready() is None)
            yield service, got

    return serving


def restrict(broker, **objects):
    """Let each client do nothing but publish to one object."""
    rules = [
        AccessRule(clients=[name], actions=["publish"], objects=[each])
        for name, each in objects.items()
    ]
    changes = {"rules": tuple(rules), "default_exchange": "closed"}
    broker.server.context.access.use(broker.settings.access.model_copy(update=changes))


def publish(service, *texts, **options):
    options = {"to": ["alice", "bob"], "topic": "orders", "key": 1} | options
    with service.transaction() as db:
        return [service.send(db, text, **options) for text in texts]


@pytest.mark.parametrize("former", ["never started", "without the handler", "lost its queue"])
async def test_a_late_subscriber_gets_all_with_an_inboxes_rules(former, broker, join, serving):
    restrict(broker, alice="queue:bob", bob="queue:alice/receipts-*")
    if former != "never started":
        async with serving("bob", {"topic": "orders"} if former == "lost its queue" else {}):
            pass
    async with serving("alice", {"topic": "orders"}) as (alice, early):
        *_, last = publish(alice, "placed", "paid", "shipped")
        await broker.until(lambda _: alice.state(last).owing == ("bob",))
        if former == "lost its queue":
            await (await join("bob")).delete_queue(QUEUE)
        async with serving("bob", {"topic": "orders"}, {"topic": "other"}, {}) as (_, late):
            await broker.until(lambda _: alice.state(last).status == "done")
    assert early == late == ["placed", "paid", "shipped"]


@client_only
async def test_a_cancelled_event_stops_waiting_for_its_queue(
    broker, bob, serving, tmp_path, caplog
):
    await bob.register_key()
    async with serving("alice") as (alice, _):
        (unwanted,) = publish(alice, "cancelled", to="bob")
        await broker.until(lambda _: "unroutable" in caplog.text)
        with Outbox(tmp_path / "alice.db", plaintext=True) as outbox:
            outbox.cancel(unwanted)
        with closing(sqlite3.connect(tmp_path / "alice.db")) as db:
            sealed = "SELECT 1 FROM ciphermq_outbox_sealed"
            await broker.until(lambda _: not db.execute(sealed).fetchall())
        (wanted,) = publish(alice, "placed", to="bob")
        async with serving("bob", {"topic": "orders"}) as (_, got):
            await broker.until(lambda _: alice.state(wanted).status == "done")
    assert got == ["placed"]


async def test_a_restricted_subscriber_redrives_its_dead_letters(broker, alice, bob):
    restrict(broker, alice="queue:bob", bob="queue:alice/receipts-*")
    with pytest.raises(Unroutable):
        await alice.sender("bob", queue=QUEUE).send("early")
    await bob.declare_queue(QUEUE)
    await alice.sender("bob", queue=QUEUE).send("placed")
    async with bob.receiver(QUEUE) as receiver:
        (await receiver.next()).reject("no")
    await broker.reaches(f"dead.{QUEUE}", 1, 0)
    assert await bob.redrive(f"dead.{QUEUE}") == 1


@client_only
async def test_a_topics_queue_is_only_its_subscribers(broker, alice, bob):
    assert not ids.is_receiver(QUEUE)
    everything = broker.settings.access.model_copy(update={"administrators": ("alice",)})
    broker.server.context.access.use(everything)
    with pytest.raises(AccessRefused, match="reserved"):
        await alice.declare_queue(QUEUE)
    await bob.declare_queue(QUEUE)
    with pytest.raises(AccessRefused):
        await alice.fetch(QUEUE)


@client_only
@pytest.mark.parametrize("granted", ["queue:bo", "queue:bob/topic:other", "exchange:bob"])
async def test_a_rule_for_something_else_opens_no_topic(granted, broker, alice, bob):
    await bob.declare_queue(QUEUE)
    restrict(broker, alice=granted)
    with pytest.raises(AccessRefused):
        await alice.sender("bob", queue=QUEUE).send("placed")


@client_only
async def test_a_queue_from_before_the_reservation_stays_its_owners(broker, alice):
    await broker.server.context.engine.declare_queue(QueueSpec(name=QUEUE, owner="alice"))
    await alice.declare_queue(QUEUE)
    assert not await alice.fetch(QUEUE)


@client_only
async def test_events_for_a_removed_handler_are_warned_of(broker, alice, bob, serving, caplog):
    await bob.declare_queue(QUEUE)
    await alice.sender("bob", queue=QUEUE).send("placed")
    async with serving("bob", {}):
        await broker.until(lambda _: "a topic that has no handler" in caplog.text)


@client_only
async def test_the_move_from_an_exchange_gives_each_event_one_effect(broker, alice, serving):
    broker.server.context.access.use(broker.settings.access.model_copy(update={"allow_all": True}))
    await alice.declare_exchange("orders", "fanout")
    async with (
        serving("bob", {"exchange": "orders"}, {"topic": "orders"}) as (_, got),
        serving("alice") as (shop, _),
    ):
        await alice.pause_queue(QUEUE)
        (new,) = publish(shop, "new", to="bob")
        await broker.until(lambda _: broker.queue(QUEUE)[0])  # resends add copies
        publish(shop, "old", to="bob", topic=None, key=None, exchange="orders", receipts=False)
        await broker.until(lambda _: got)
        await alice.resume_queue(QUEUE)
        await broker.until(lambda _: shop.state(new).status == "done")
    assert got == ["old", "new"]


@client_only
@pytest.mark.parametrize(
    ("kind", "patterns", "key", "warning"),
    [
        ("topic", [""], None, topology._EMPTY_PATTERN),
        ("fanout", [""], None, None),
        ("direct", [""], len, None),
        ("topic", ["order.*", "#.paid"], None, topology._SAME_EVENTS),
        ("topic", ["order.*", "invoice.#"], None, None),
        ("fanout", ["a", "b"], None, topology._SAME_EVENTS),
        ("direct", ["a", "a"], None, topology._SAME_EVENTS),
        ("direct", ["a", "#"], len, None),
        ("topic", ["order.*"], len, topology._KEY_ACROSS_ROUTES),
        ("fanout", [""], len, topology._KEY_ACROSS_ROUTES),
        ("topic", ["order.paid"], len, None),
    ],
    ids=lambda value: str(value)[:24],
)
async def test_only_risky_bindings_are_warned_of(kind, patterns, key, warning, bob, caplog):
    def handle(text: str, db): ...

    service = Service("bob", database="unused.db")
    await bob.declare_exchange("orders", kind)
    for queue, pattern in zip("xy", patterns, strict=False):
        route = {"queue": queue, "exchange": "orders", "routing_key": pattern}
        service.handler(senders="alice", key=key, **route)(handle)
        await bob.declare_queue(queue)
        await bob.bind("orders", queue, pattern)
    await topology.check_bindings(bob, list(service._handlers.values()))
    for each in (topology._EMPTY_PATTERN, topology._SAME_EVENTS, topology._KEY_ACROSS_ROUTES):
        assert (each in caplog.text) == (each == warning)


def test_patterns_overlap_exactly_if_a_key_matches_both():
    def joined(words, most):
        return [".".join(it) for n in range(most + 1) for it in itertools.product(words, repeat=n)]

    keys = joined("ab", 5)
    matched = {it: {key for key in keys if matches_topic(it, key)} for it in joined("ab*#", 3)}
    for first, second in itertools.product(matched, repeat=2):
        assert topics_overlap(first, second) == bool(matched[first] & matched[second])
