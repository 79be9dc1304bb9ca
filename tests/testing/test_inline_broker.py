"""`InlineBroker` with services on SQLite files: routes, times, failures and its own lifetime."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import freezegun
import pytest
import time_machine

from ciphermq import Message, Service
from ciphermq.errors import CipherMQError, IdentityError, Requeue, UsageError
from ciphermq.testing import InlineBroker, TemporaryBroker
from ciphermq.testing.inline import dispatch


@dataclass
class Order:
    id: int


@pytest.fixture
def inline():
    with InlineBroker() as inline:
        yield inline


@pytest.fixture
def shop(tmp_path):
    return Service("shop", database=tmp_path / "shop.db")


@pytest.fixture
def billing(tmp_path):
    return Service("billing", database=tmp_path / "billing.db")


def send(service, payload, to="billing", **options):
    with service.transaction() as db:
        return service.send(db, payload, to=to, **options)


def listening(service, senders="*", **options):
    """The texts that a new handler gets."""
    texts = []

    @service.handler(senders=senders, **options)
    def listen(text: str, db):
        texts.append(text)

    return texts


def test_handlers_share_a_connection_that_is_closed_after_the_run(inline, shop, billing, tmp_path):
    connections = []

    @billing.handler(senders="shop")
    def bill(text: str, db):
        connections.append(db)
        billing.send(db, text, to="shop")
        if text == "bad":
            raise KeyError

    for text in ("a", "b", "bad", "c"):
        send(shop, text)
    inline.run_until_idle(billing, allow_errors=True)
    assert [each.text for each in inline.sent(billing)] == ["a", "b", "c"]
    assert connections[0] is connections[1]
    assert list(tmp_path.glob("*-wal")) == []


def test_a_test_may_restore_its_file_between_transactions(inline, shop, tmp_path):
    file = tmp_path / "shop.db"
    with shop.transaction() as db:
        db.execute("CREATE TABLE orders (id)")
    empty = file.read_bytes()
    with shop.transaction() as db:
        db.execute("INSERT INTO orders VALUES (1)")
        shop.send(db, "a", to="billing")

    file.write_bytes(empty)

    with shop.transaction() as db:
        assert db.execute("SELECT * FROM orders").fetchall() == []
        assert db.execute("SELECT name FROM sqlite_master").fetchall() == [("orders",)]


def test_an_order_and_its_answer_are_handled_once_in_the_tests_thread(inline, shop, billing):
    threads = set(threading.enumerate())
    answers = listening(shop)
    billing.on_start(lambda db: db.executescript("CREATE TABLE invoices (id)") and None)

    @billing.handler(senders="shop")
    def bill(order: Order, db, message: Message):
        assert set(threading.enumerate()) <= threads
        assert (message.id, message.sender, message.headers) == (sent, "shop", {"a": "b"})
        db.execute("INSERT INTO invoices VALUES (?)", [order.id])
        billing.send(db, f"invoice {order.id}", to="shop")

    sent = send(shop, Order(1), headers={"a": "b"})
    assert (shop.state(sent).status, shop.state(sent).owing) == ("waiting", ("billing",))
    for _ in range(2):
        inline.run_until_idle(billing, shop)

    (listed,) = inline.sent(shop)
    assert (listed.id, listed.to, listed.json()) == (sent, ("billing",), {"id": 1})
    assert answers == ["invoice 1"]
    assert (shop.state(sent).status, billing.state(sent).status) == ("done", "unknown")
    with billing.transaction() as db:
        assert db.execute("SELECT * FROM invoices").fetchall() == [(1,)]
        assert not db.execute("SELECT 1 FROM sqlite_master WHERE name GLOB '*outbox*'").fetchall()


@pytest.mark.extended
def test_mistakes_in_a_send_raise_what_they_raise_on_a_real_broker(shop, tmp_path):
    mistakes = [
        {"payload": {1, object()}},
        {"payload": bytes(2 << 20)},
        {"to": "no such name!"},
        {"to": []},
        {"exchange": "events"},
        {"headers": {"a": 1}},
        {"ttl": 1, "delay": 2},
        {"key": "a", "receipts": False},
        {"at": "tomorrow"},
    ]

    def errors():
        for mistake in mistakes:
            with pytest.raises(CipherMQError) as raised:
                send(shop, **{"payload": "", **mistake})
            yield raised.type, str(raised.value)

    with InlineBroker() as inline:
        found = list(errors())
        with TemporaryBroker() as broker:
            broker.run(shop, database=tmp_path / "real.db")
            assert list(errors()) == found
            other = Service("web", database=tmp_path / "web.db", identity=broker.identity("web"))
            send(other, "real")
        assert inline.sent(shop) == inline.sent(other) == []


def test_a_send_counts_only_with_its_commit(inline, shop, billing, tmp_path):
    texts = listening(billing)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        shop.send(db, "committed", to="billing")
        with pytest.raises(AssertionError, match="not committed"):
            inline.run_until_idle(billing)
        db.commit()
        shop.send(db, "closed", to="billing")
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as db:
        with pytest.raises(UsageError, match="autocommit"):
            shop.send(db, "alone", to="billing")
        inline.run_until_idle(billing)
    assert texts == [each.text for each in inline.sent(shop)] == ["committed"]


@pytest.mark.parametrize(
    ("payload", "sender", "reason"),
    [
        (Order(1), "other", "sender-not-allowed"),
        ({"id": "one"}, "web-1", "invalid-payload"),
        (Order(10**30), "member", "too-large"),
        (Order(1), "member", "no-stock"),
    ],
)
def test_a_rejection_fails_the_test_once_with_its_reason(
    inline, billing, tmp_path, payload, sender, reason
):
    inline.groups["acme/shops"] = ["member"]

    @billing.handler(senders=["web-*", "acme/shops"], max_size=20)
    def bill(order: Order, db, message):
        billing.send(db, "undone", to="shop")
        message.reject("no-stock")

    with pytest.raises(AssertionError, match=reason):
        inline.deliver(billing, payload, sender=sender)
    service = Service(sender, database=tmp_path / "sender.db")
    sent = send(service, payload)
    with pytest.raises(AssertionError, match=reason):
        inline.run_until_idle(billing)
    inline.run_until_idle(billing)
    assert (service.state(sent).status, inline.sent(billing)) == ("rejected", [])


@pytest.mark.parametrize("how", ["raise", "nack", "release", "requeue"])
def test_a_failed_message_holds_its_key_until_the_next_run(inline, shop, billing, how):
    done = []

    @billing.handler(senders="shop")
    def bill(text: str, db, message):
        if text != "first" or message.redeliveries == 2:
            done.append(text)
        elif how in ("nack", "release"):
            getattr(message, how)()
        else:
            raise KeyError if how == "raise" else Requeue("later")

    for text, key in (("first", "a"), ("second", "a"), ("other", "b")):
        send(shop, text, key=key)
    if error := {"raise": KeyError, "nack": AssertionError}.get(how):
        with pytest.raises(error):
            inline.run_until_idle(billing)
    else:
        inline.run_until_idle(billing)
    inline.run_until_idle(billing, allow_errors=True)
    assert done == ["other"]
    inline.run_until_idle(billing)
    assert done == ["other", "first", "second"]


def test_each_route_reaches_its_handlers(inline, shop, billing):
    own = listening(shop)
    inbox = listening(billing)
    jobs = listening(billing, queue="jobs")
    group = listening(billing, group="acme/all")
    events = listening(billing, queue="paid", exchange="events", routing_key="paid.*")
    send(shop, "both", to=["billing", "shop"])
    send(shop, "job", queue="jobs")
    send(shop, "group", to="acme/all")
    send(shop, "elsewhere", to="mail")
    for key in ("paid.eu", "sent.eu"):
        send(shop, key, exchange="events", routing_key=key, receipts=False)
    inline.run_until_idle(billing)
    assert (own, inbox, jobs, group, events) == ([], ["both"], ["job"], ["group"], ["paid.eu"])
    inline.run_until_idle(shop)
    inline.deliver(billing, "direct", sender="shop", queue="paid", routing_key="paid.us")
    assert (own, events) == (["both"], ["paid.eu", "direct"])

    send(shop, "sealed for another", to="mail", queue="jobs")
    with pytest.raises(AssertionError, match="`to`"):
        inline.run_until_idle(billing)
    send(shop, "mistyped", queue="jbos")
    with pytest.raises(AssertionError, match="jbos"):
        inline.run_until_idle(billing)


def test_advancing_runs_delayed_messages_in_the_order_of_their_times(inline, billing):
    done = []

    @billing.handler(senders="billing")
    def job(text: str, db):
        done.append(text)
        if text == "hourly":
            billing.send(db, text, to="billing", delay=3600)

    send(billing, "late", delay=timedelta(minutes=90))
    send(billing, "hourly")
    inline.run_until_idle(billing)
    assert done == ["hourly"]
    inline.run_until_idle(billing, advance=timedelta(minutes=50))
    inline.run_until_idle(billing, advance=timedelta(minutes=70))
    assert done == ["hourly", "hourly", "late", "hourly"]


@pytest.mark.parametrize("year", [2000, 2100])
@pytest.mark.parametrize("frozen", [freezegun.freeze_time, time_machine.travel])
def test_delays_and_expiry_follow_a_frozen_clock(inline, shop, billing, frozen, year):
    texts = listening(billing)
    then = datetime(year, 3, 1, tzinfo=UTC)
    with frozen(then):
        send(shop, "tomorrow", at=then + timedelta(days=1))
        expiring = send(shop, "expiring", delay=3600, ttl=7200)
        send(shop, "now")
        inline.run_until_idle(billing)
    assert (texts, inline.sent(shop)[0].due_at) == (["now"], then + timedelta(days=1))
    with frozen(then + timedelta(days=1)):
        inline.run_until_idle(billing)
    assert (texts, shop.state(expiring).status) == (["now", "tomorrow"], "failed")


def test_a_message_expires_although_its_receiver_never_runs(inline, shop, billing):
    sent = send(shop, "code", ttl=60)
    inline.run_until_idle(shop, advance=30)
    assert shop.state(sent).status == "waiting"
    inline.run_until_idle(shop, advance=30)
    assert (shop.state(sent).status, shop.state(sent).code) == ("failed", "batch-expired")


def test_a_job_that_expires_during_its_pause_has_failed_and_cannot_be_cancelled(inline, shop):
    @shop.handler(senders="shop", backoff=lambda failures: 600)
    def fail(text: str, db):
        raise ZeroDivisionError

    with shop.transaction() as db:
        job = shop.send(db, "code", to="shop", ttl=60)
    inline.run_until_idle(shop, advance=60, allow_errors=True)
    with shop.transaction() as db:
        assert not shop.cancel(db, job)
    assert (shop.state(job).status, shop.state(job).code) == ("failed", "batch-expired")


def test_a_message_that_is_done_stays_done_after_its_time_to_live(inline, shop, billing):
    listening(billing)
    sent = send(shop, "code", ttl=60)
    inline.run_until_idle(billing, advance=120)
    assert shop.state(sent).status == "done"


def test_handlers_that_never_end_fail_the_test(inline, billing, monkeypatch):
    monkeypatch.setattr(dispatch, "INLINE_CHAIN", 5)

    @billing.handler(senders="billing")
    def again(text: str, db):
        billing.send(db, text, to="billing")

    send(billing, "")
    with pytest.raises(AssertionError, match="again"):
        inline.run_until_idle(billing, allow_errors=True)


def test_an_inner_broker_has_its_own_messages_and_the_outer_database(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("CIPHERMQ_HOME", str(tmp_path / "ciphermq"))
    with InlineBroker() as outer:
        outer.use(shop, database=tmp_path / "other.db")
        with InlineBroker() as inner:
            send(shop, "inner")
            assert [each.text for each in inner.sent(shop)] == ["inner"]
        send(shop, "outer")
        assert [each.text for each in outer.sent(shop)] == ["outer"]
    assert not (tmp_path / "shop.db").exists()
    with pytest.raises(IdentityError, match=r"ciphermq dev.*InlineBroker") as caught:
        send(shop, "real")
    assert str(caught.value).count("ciphermq dev") == 1
    with pytest.raises(UsageError):
        outer.sent(shop)


def test_invalid_arguments_are_refused(inline, billing):
    listening(billing)
    for mistake in (
        inline.start,
        inline.run_until_idle,
        lambda: inline.sent("billing"),
        lambda: inline.use(billing, database=3),
        lambda: inline.run_until_idle(billing, advance=-1),
        lambda: inline.deliver(billing, "", sender="a/b"),
        lambda: inline.deliver(billing, "", sender="shop", queue="none"),
        lambda: inline.deliver(billing, "", sender="shop", routing_key="none"),
    ):
        with pytest.raises(UsageError):
            mistake()


async def test_run_starts_the_service_and_waits_for_stop(inline, billing):
    started = asyncio.Event()
    billing.on_start(lambda db: started.set())
    running = asyncio.create_task(billing.run())
    await started.wait()
    assert (billing.why_not_ready(), running.done()) == (None, False)
    billing.stop()
    await running
