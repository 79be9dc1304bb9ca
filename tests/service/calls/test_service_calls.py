"""What surrounds a handler's call: replies, conflicts, readiness, spans and the queue's limit."""

from __future__ import annotations

import array
import asyncio
import threading
from collections import Counter
from contextlib import contextmanager

import psycopg
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ciphermq import Message, PostgresInbox, Requeue
from ciphermq._common.telemetry import outage_log
from ciphermq.client.receiving.calls import conflicts, handling
from ciphermq.errors import UsageError
from ciphermq.service.postgres.database import PostgresDatabase
from support.queues.services import (
    Order,
    bill,
    billing_service,
    count_of,
    dead_letters,
    invoices,
    place,
)
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

FAILED = 'failed_attempts_total{queue="billing"}'


def define(service, is_async, body, **options):
    """Make a handler of either kind, which runs the SQL that `body` returns."""

    def plain(order: Order, db, message: Message):
        for statement in body(order, message):
            db.execute(statement)

    async def coroutine(order: Order, db, message: Message):
        for statement in body(order, message):
            await db.execute(statement)

    service.handler(senders="shop", **options)(coroutine if is_async else plain)


def failing(sqlstate: str) -> str:
    return f"DO 'BEGIN RAISE SQLSTATE ''{sqlstate}''; END'"


# --- replies --------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
def test_a_reply_leaves_only_with_an_outcome_that_stands(is_async, database, broker):
    database.execute("CREATE TABLE seats (seat int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    service, calls = billing_service(), Counter()
    ways = ["commits", "raises", "fails at the commit", "nacks", "releases", "requeues", "rejects"]

    def body(order, message):
        calls[order.id] += 1
        way = ways[order.id] if calls[order.id] == 1 else "commits"
        message.reply({"way": way}, headers={"call": str(calls[order.id])})
        yield f"INSERT INTO seats VALUES ({order.id})"
        if way == "fails at the commit":
            yield f"INSERT INTO seats VALUES ({order.id})"
        elif way in ("raises", "requeues"):
            raise (ValueError if way == "raises" else Requeue)(way)
        elif way != "commits":
            getattr(message, way.removesuffix("s"))()

    define(service, is_async, body)
    broker.run(service, database=database.url)
    shop = broker.connect_sync("shop")
    for number, way in enumerate(ways):
        reply = shop.request("billing", f'{{"id": {number}}}', timeout=TIMEOUT)
        stands = way in ("commits", "rejects")
        assert reply.text == f'{{"way":"{way if stands else "commits"}"}}'
        assert (reply.headers["call"], reply.content_type) == ("21"[stands], "application/json")
        booked = database.rows("SELECT 1 FROM seats WHERE seat = %s", number)
        assert bool(booked) == (way != "rejects")


def test_an_async_handler_may_await_its_reply_and_a_later_task_may_reply(database, broker):
    service, tasks = billing_service(), []

    async def later(message: Message):
        await asyncio.to_thread(until, lambda: message.settled)
        await message.reply(Order(2))

    @service.handler(senders="shop")
    async def handle(order: Order, db, message: Message):
        if order.id == 1:
            await message.reply("text")
        else:
            tasks.append(asyncio.create_task(later(message)))

    broker.run(service, database=database.url)
    shop = broker.connect_sync("shop")
    replies = [
        shop.request("billing", f'{{"id": {each}}}', timeout=TIMEOUT).text for each in (1, 2)
    ]
    assert replies == ["text", '{"id":2}']


@pytest.mark.long
@pytest.mark.parametrize("way", ["plain", "awaited", "as a task"])
def test_a_held_reply_arrives_with_the_id_that_its_handler_got(way, database, broker):
    service = billing_service()
    payloads = [b"small", array.array("B", b"a buffer"), bytes(600_000), bytes(1_200_000)]
    ids = []

    def handle(order: Order, db, message: Message):
        ids.append(message.reply(payloads[order.id]))

    async def handle_async(order: Order, db, message: Message):
        held = message.reply(payloads[order.id])
        ids.append(await (held if way == "awaited" else asyncio.create_task(held)))

    service.handler(senders="shop")(handle if way == "plain" else handle_async)
    broker.run(service, database=database.url)
    shop = broker.connect_sync("shop")
    for number, payload in enumerate(payloads):
        for durable in (True, False):
            reply = shop.request("billing", f'{{"id": {number}}}', timeout=TIMEOUT, durable=durable)
            assert (reply.id, reply.payload) == (ids[-1], bytes(payload))


def test_a_wrong_reply_is_refused_inside_the_transaction(file, broker, shop):
    service, checked = billing_service(), []

    @service.handler(senders="shop")
    def handle(order: Order, db, message: Message):
        wrong = [(float("nan"), None), ("text", {"name": 1})] if order.id else [("text", None)]
        for payload, headers in wrong:
            with pytest.raises(UsageError):
                message.reply(payload, headers=headers)
            checked.append(order.id)
        if order.id:
            message.reply(b"right")

    broker.run(service, database=file)
    reply = broker.connect_sync("shop").request("billing", '{"id": 1}', timeout=TIMEOUT)
    assert reply.text == "right"
    place(shop, 0)  # no request
    broker.wait_until_idle()
    assert checked == [1, 1, 0]


# --- conflicts and lost answers -------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize(
    ("is_async", "key", "sqlstate"),
    [(False, None, "40001"), (True, None, "40P01"), (False, lambda order: 1, "40P01")],
)
def test_conflicts_use_no_attempts_within_their_own_bound(
    is_async, key, sqlstate, database, broker, shop, monkeypatch
):
    monkeypatch.setattr(conflicts, "CONFLICT_RETRIES", 4)
    service, calls = billing_service(), Counter()

    def body(order, message):
        calls[order.id] += 1
        yield f"INSERT INTO invoices VALUES ({order.id})"
        if order.id == 2 or calls[order.id] <= 4:
            yield failing(sqlstate)

    define(service, is_async, body, key=key)
    broker.run(service, database=database.url)
    ids = place(shop, 1, 2)
    broker.wait_until_idle(allow_errors=True)
    assert [shop.state(each).status for each in ids] == ["done", "rejected"]
    assert (calls, count_of(service, FAILED), invoices(service)) == ({1: 5, 2: 4 + 3}, 3, [1])


@pytest.mark.long
def test_a_hot_row_under_repeatable_read_makes_no_dead_letter(database, broker, shop):
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    database.execute("CREATE TABLE account AS SELECT 0 AS cents")
    service = billing_service()
    define(
        service,
        False,
        lambda *_: ["UPDATE account SET cents = cents + 1 + length(pg_sleep(0.01)::text)"],
    )
    level = "?options=-cdefault_transaction_isolation%3Drepeatable%5C%20read"
    broker.run(service, database=database.url + level)
    place(shop, *range(20))
    broker.wait_until_idle()
    assert database.rows("SELECT cents FROM account") == [(20,)]
    assert count_of(service, "handler_seconds_count") > 20, "there was no conflict"


def test_conflicts_use_no_attempts_in_a_receivers_run(database, broker):
    client, calls = broker.connect_sync("billing"), []
    client.update_queue("billing", max_tries=1)
    client.register_key()
    broker.connect_sync("shop").sender("billing").send("order")

    def handle(message: Message):
        with inbox.transaction(db, message):
            calls.append(message)
            db.execute(failing("40001") if len(calls) < 3 else "SELECT 1")

    with PostgresInbox(database.url) as inbox, psycopg.connect(database.url) as db:
        inbox.create_tables()
        client.receiver(inbox=inbox, limit=3, timeout=TIMEOUT).run(handle)
    assert len(database.rows("SELECT 1 FROM ciphermq_inbox_done")) == 1


def test_a_commit_whose_answer_is_lost_is_not_rejected(database, broker, shop, monkeypatch):
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    service, real = billing_service(), PostgresDatabase.handler_transaction

    @contextmanager
    def losing_the_answer(self, inbox, call):
        with real(self, inbox, call) as db:
            yield db
        call.message.settling.committed = 0
        raise psycopg.OperationalError("the connection is lost")

    monkeypatch.setattr(PostgresDatabase, "handler_transaction", losing_the_answer)
    service.handler(senders="shop")(bill)
    broker.run(service, database=database.url)
    (message_id,) = place(shop, 1)
    broker.wait_until_idle(allow_errors=True)
    assert (shop.state(message_id).status, invoices(service)) == ("done", [1])
    assert not list(broker.connect_sync("admin").rows("queues", "dead."))


# --- readiness ------------------------------------------------------------------------------------


@pytest.mark.parametrize("cause", ["database", "handler"])
def test_only_a_pause_for_the_database_makes_a_service_unready(
    cause, database, broker, shop, monkeypatch, caplog
):
    monkeypatch.setattr(handling, "REQUEUE_PAUSE_MAX", 0.05)
    monkeypatch.setattr(outage_log, "REMINDER", 0)  # so that the log shows each pause
    service, repaired, real = (
        billing_service(),
        threading.Event(),
        PostgresDatabase.handler_transaction,
    )

    def without_a_connection(self, inbox, call):
        if cause == "database" and not repaired.is_set():
            raise Requeue("no connection to the database")
        return real(self, inbox, call)

    @service.handler(senders="shop")
    def handle(order: Order, db):
        if not repaired.is_set():
            raise Requeue("the tax office is down")
        bill(order, db)

    monkeypatch.setattr(PostgresDatabase, "handler_transaction", without_a_connection)
    broker.run(service, database=database.url)
    place(shop, 1)
    for pauses in (1, 3, 5):
        until(lambda pauses=pauses: caplog.text.count("can't work now") >= pauses)
        assert (service.why_not_ready() is None) == (cause == "handler")
    repaired.set()
    until(lambda: invoices(service) == [1] and service.why_not_ready() is None)


# --- spans ----------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
def test_each_call_is_a_span_without_the_messages_content(
    is_async, database, broker, shop, monkeypatch
):
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    service, tracer, calls = billing_service(), provider.get_tracer("test"), []

    def body(order, message):
        calls.append(trace.get_current_span().get_span_context().span_id)
        if len(calls) == 1:
            raise LookupError("top secret")
        if len(calls) < 4:
            (message.release if len(calls) == 2 else message.nack)()
        return []

    define(service, is_async, body)
    broker.run(service, database=database.url)
    with tracer.start_as_current_span("checkout") as sending:
        (message_id,) = place(shop, 1)
    broker.wait_until_idle(allow_errors=True)

    spans = [each for each in exporter.get_finished_spans() if each.name != "checkout"]
    assert [each.context.span_id for each in spans] == calls
    errors = [each.attributes.get("error.type") for each in spans]
    assert errors == ["LookupError", None, "nack", None]
    for span, error in zip(spans, errors, strict=True):
        assert (span.name, span.kind) == ("process billing", trace.SpanKind.CONSUMER)
        assert span.parent.span_id == span.links[0].context.span_id == sending.context.span_id
        assert span.status.is_ok == (error is None)
        assert "top secret" not in span.to_json()
    assert spans[-1].attributes == {
        "messaging.system": "ciphermq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "billing",
        "messaging.message.id": message_id,
    }


# --- the queue's limit ----------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("key", [None, lambda order: 1], ids=["unkeyed", "keyed"])
def test_a_changed_max_tries_reaches_a_running_service(key, where, broker, shop):
    service, calls, client = billing_service(), Counter(), broker.connect_sync("billing")

    def body(order, message):
        calls[order.id] += 1
        raise LookupError("no price")

    define(service, isinstance(where, str) and bool(key), body, key=key)
    broker.run(service, database=where)
    for max_tries in (1, 4, 2):
        client.update_queue("billing", max_tries=max_tries)
        place(shop, max_tries)
        broker.wait_until_idle(allow_errors=True)
    assert calls == {1: 1, 4: 4, 2: 2}
    assert dead_letters(broker) == [("tries", "")] * 3


def test_a_changed_max_tries_reaches_a_keyed_receiver(broker):
    client, admin = broker.connect_sync("billing"), broker.connect_sync("admin")
    client.register_key()
    broker.connect_sync("shop").sender("billing").send("order")
    receiver, calls = client.receiver(exclusive=True, timeout=TIMEOUT), []

    def handle(message: Message):
        calls.append(message)
        if len(calls) == 1:
            admin.update_queue("billing", max_tries=9)
        elif len(calls) == 2:
            until(lambda: receiver.source.counts.max_tries)
        elif len(calls) == 5:
            return receiver.stop()
        raise LookupError("no price")

    receiver.run(handle, key=lambda message: 1)
    assert len(calls) == 5


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.usefixtures("full_groups")
def test_calls_that_share_a_transaction_keep_their_own_traces(
    is_async, database, broker, shop, monkeypatch
):
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    service, sent, handled = billing_service(), {}, {}

    def body(order, message):
        handled[order.id] = trace.get_current_span().parent.span_id
        return []

    define(service, is_async, body, batch=8)
    broker.run(service, database=database.url)
    with shop.transaction() as db:
        for number in range(3):
            with provider.get_tracer("test").start_as_current_span("checkout") as span:
                sent[number] = span.context.span_id
                shop.send(db, Order(number), to="billing")
    broker.wait_until_idle()
    assert handled == sent
