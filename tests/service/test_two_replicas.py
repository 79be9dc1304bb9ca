"""The manual's tables of failures hold when two replicas of a service consume the same queue.

Each test sends several messages, so that both replicas take part, and retries move between them.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import threading
from collections import Counter
from contextlib import suppress

import psycopg
import pytest

from ciphermq import Message, Outbox, Receipts, Requeue, Service, errors
from ciphermq.client.outbox.relay import relay
from ciphermq.client.receiving.calls import handling
from ciphermq.service.calls import claimed_calls, worker
from ciphermq.transport.acceptor import ConnectionAcceptor
from service.helpers.service_processes import started
from support.queues.services import (
    Order,
    bill,
    billing_service,
    count_of,
    dead_letters,
    invoices,
    place,
)
from support.sql.databases import url_of
from support.sql.postgres import PASSWORD
from support.waiting import TIMEOUT, until, until_async

pytestmark = pytest.mark.extended

MAX_TRIES = 3
HOUR = 3600


class Replicas:
    """Two running replicas of billing, and the calls that their handlers have had."""

    def __init__(self, database, broker):
        self.database, self.broker = database, broker
        self.services = []
        self.calls = []
        """For each call, the order's id and the replica's number."""

    def start(self, act, *, count=2, **options):
        """Run the replicas. Each call runs ``act(order, message, db)``, and then bills."""
        for number in range(count):
            service = billing_service()
            self.services.append(service)
            handler = self._handler(service, number, act, options.get("transaction", True))
            service.handler(senders="shop", **options)(handler)
            self.broker.run(service, database=self.database.url)

    def _handler(self, service, number, act, has_transaction):
        def in_transaction(order: Order, db, message: Message):
            self.calls.append((order.id, number))
            if act(order, message, db) is None:
                bill(order, db)

        def without_transaction(order: Order, message: Message):
            self.calls.append((order.id, number))
            if act(order, message, None) is None:
                with service.transaction() as db:
                    bill(order, db)

        return in_transaction if has_transaction else without_transaction

    def calls_of(self, order):
        return [each for each, _ in self.calls].count(order)

    def both_were_called(self):
        return {number for _, number in self.calls} == {0, 1}

    def invoices(self):
        return invoices(self.services[0])

    def total(self, metric):
        return sum(count_of(each, f'{metric}{{queue="billing"}}') for each in self.services)

    def dead_letters(self):
        return Counter(reason for reason, _ in dead_letters(self.broker))


@pytest.fixture
def replicas(database, broker):
    return Replicas(database, broker)


@pytest.fixture
def resending_shop(file, broker):
    service = Service("shop", database=file, receipts=Receipts(resend_after=0.2, max_attempts=None))
    broker.run(service, database=file.with_name("shop.db"))
    return service


def place_singly(shop, numbers, **options):
    """Send each order in a batch of its own, because one replica gets a whole batch."""
    sent = []
    for number in numbers:
        sent += place(shop, number, **options)
        until(lambda last=sent[-1]: shop.state(last).status != "waiting")
    return sent


def statuses(shop, sent):
    return [shop.state(each).status for each in sent]


def succeed(order, message, db):
    pass


# --- what counts as an attempt --------------------------------------------------------------------


def raises(order, message, db):
    raise ValueError("fails")


def nacks(order, message, db):
    message.nack()
    return "settled"


def rejects(order, message, db):
    message.reject("unwanted")
    return "settled"


def releases(order, message, db):
    message.release(0.01)
    return "settled"


def requeues(order, message, db):
    raise Requeue("down")


def conflicts(order, message, db):
    db.execute("DO $$ BEGIN RAISE 'conflict' USING ERRCODE = 'serialization_failure'; END $$")


@pytest.mark.long
@pytest.mark.parametrize("transaction", [True, False])
def test_the_replicas_share_one_count_of_attempts(transaction, replicas, broker, shop, monkeypatch):
    """Each order fails five times in its own way, and would then succeed."""
    monkeypatch.setattr(handling, "REQUEUE_PAUSE_MAX", 0.05)
    outcomes = {
        raises: (MAX_TRIES, "rejected"),
        nacks: (MAX_TRIES, "rejected"),
        rejects: (1, "rejected"),
        releases: (6, "done"),
        requeues: (6, "done"),
    }
    if transaction:
        outcomes[conflicts] = (6, "done")
    ways = [way for way in outcomes for _ in range(2)]

    def act(order, message, db):
        return ways[order.id](order, message, db) if replicas.calls_of(order.id) <= 5 else None

    replicas.start(act, transaction=transaction)
    sent = place_singly(shop, range(len(ways)))
    broker.wait_until_idle(allow_errors=True)
    found = [(replicas.calls_of(n), status) for n, status in enumerate(statuses(shop, sent))]
    assert found == [outcomes[way] for way in ways]
    assert replicas.invoices() == list(range(6, len(ways)))
    assert replicas.dead_letters() == {"tries": 4, "unwanted": 2}
    assert replicas.both_were_called()


@pytest.mark.long
def test_an_invalid_or_oversized_payload_is_one_dead_letter(replicas, broker, shop):
    replicas.start(succeed, max_size=200)
    sent = []
    for payload in ({"id": "x"}, {"id": "y"}, *({"id": 1, "note": each * 300} for each in "xy")):
        with shop.transaction() as db:
            sent.append(shop.send(db, payload, to="billing"))
        until(lambda: shop.state(sent[-1]).status == "rejected")
    broker.wait_until_idle(allow_errors=True)
    assert replicas.dead_letters() == {"invalid-payload": 2, "batch-too-large": 2}
    assert replicas.calls == []


@pytest.mark.long
@pytest.mark.parametrize("has_backoff", [False, True])
def test_timeouts_in_either_replica_add_up(
    has_backoff, replicas, database, broker, shop, monkeypatch
):
    monkeypatch.setattr(worker, "_ONE_HUNG", 1000)  # a busy machine is slow to cancel
    monkeypatch.setattr(worker, "_HUNG_CHECKS", 1000)
    calls = Counter()

    async def hang(order: Order, db):
        calls[order.id] += 1
        await asyncio.Event().wait()

    backoff = (lambda _: HOUR) if has_backoff else None
    for _ in range(2):
        replicas.services.append(service := Service("billing", database="unused.db"))
        service.handler(senders="shop", timeout=0.3, backoff=backoff)(hang)
        broker.run(service, database=database.url)
    sent = place_singly(shop, [1, 2])
    if has_backoff:
        admin = broker.connect_sync("admin")
        until(lambda: replicas.total("failed_attempts_total") >= 4)
        until(lambda: admin.queue_info("billing")["messages_unacked"] == 0)
    else:
        until(lambda: statuses(shop, sent) == ["rejected"] * 2)
        broker.wait_until_idle(allow_errors=True)
        assert dead_letters(broker) == [("timeout", "")] * 2
    # The first call is not recorded. On a busy machine, a call can time out before it begins.
    assert max(calls.values()) <= 1 + (1 if has_backoff else MAX_TRIES)


# --- pauses ---------------------------------------------------------------------------------------


@pytest.mark.long
def test_the_delay_of_a_nack_replaces_the_backoff_in_both_replicas(replicas, broker, shop):
    """Even orders are retried soon although `backoff` says an hour, and odd ones the reverse."""

    def act(order, message, db):
        if replicas.calls_of(order.id) <= 2:
            message.nack(HOUR if order.id % 2 and replicas.calls_of(order.id) == 2 else 0.01)
            return "settled"
        return None

    replicas.start(act, backoff=lambda failures: HOUR if failures == 1 else 0)
    place_singly(shop, range(4))
    until(lambda: replicas.invoices() == [0, 2] and len(replicas.calls) == 10)
    broker.restart()  # the broker forgets its delays
    place_singly(shop, [4, 6])
    until(lambda: replicas.invoices() == [0, 2, 4, 6])
    assert [replicas.calls_of(each) for each in (1, 3)] == [2, 2]
    assert replicas.both_were_called()


@pytest.mark.long
def test_a_pause_counts_towards_the_time_to_live(replicas, broker, shop):
    replicas.start(raises, backoff=lambda _: 1.5)
    sent = place_singly(shop, [1, 2], ttl=1)
    admin = broker.connect_sync("admin")
    until(lambda: statuses(shop, sent) == ["failed"] * 2)
    counts = ("messages_ready", "messages_unacked", "messages_delayed")
    until(lambda: not any(map(admin.queue_info("billing").get, counts)))
    assert max(replicas.calls_of(1), replicas.calls_of(2)) <= 1


@pytest.mark.long
def test_a_standby_keeps_to_the_pause_of_a_handlers_key(replicas, broker, shop):
    def act(order, message, db):
        if order.id == 1:
            raise ValueError("fails")

    replicas.start(act, key=lambda order: order.id % 2, backoff=lambda _: HOUR)
    place_singly(shop, [1, 3, 2])
    # Orders 1 and 2 have different keys, so either call may come first.
    until(lambda: replicas.invoices() == [2] and replicas.total("failed_attempts_total"))
    replicas.services.pop(0).stop()
    place_singly(shop, [4])
    until(lambda: replicas.invoices() == [2, 4])
    assert sorted(replicas.calls) == [(1, 0), (2, 0), (4, 1)]


# --- a key at the sender --------------------------------------------------------------------------


@pytest.mark.long
def test_a_keys_later_messages_wait_for_a_delay_a_retry_and_a_pause(replicas, broker, shop):
    def act(order, message, db):
        if order.id % 10 == 1 and replicas.calls_of(order.id) < MAX_TRIES:
            raise ValueError("fails")

    replicas.start(act, backoff=lambda _: 0.1)
    for key in (0, 10):
        place(shop, key, key=key, delay=0.2)
        place(shop, key + 1, key + 2, key=key)
    broker.wait_until_idle(allow_errors=True)
    for key in (0, 10):
        assert [each - key for each, _ in replicas.calls if 0 <= each - key < 10] == [0, 1, 1, 1, 2]
    assert replicas.both_were_called()


@pytest.mark.long
@pytest.mark.parametrize(
    ("on_reject", "remedy", "handled"),
    [("continue", "redrive", [2, 1]), ("hold", "redrive", [1, 2]), ("hold", "cancel", [2])],
)
def test_a_rejection_frees_or_holds_its_key(
    on_reject, remedy, handled, replicas, broker, shop, file
):
    is_repaired = threading.Event()

    def act(order, message, db):
        return rejects(order, message, db) if order.id == 1 and not is_repaired.is_set() else None

    replicas.start(act)
    options = {} if on_reject == "hold" else {"on_reject": on_reject}
    first, second = place(shop, 1, 2, key="a", **options)
    until(lambda: shop.state(first).status == "rejected")
    (other,) = place(shop, 9, key="b")
    until(lambda: shop.state(other).status == "done")
    until(lambda: shop.state(second).status == ("waiting" if on_reject == "hold" else "done"))
    is_repaired.set()
    if remedy == "redrive":
        broker.connect_sync("admin").redrive("dead.billing")
    else:
        with Outbox(file.with_name("shop.db"), plaintext=True) as outbox:
            assert outbox.cancel(first) == 1
    until(lambda: replicas.invoices() == sorted([*handled, 9]))
    assert [each for each, _ in replicas.calls if each != 9] == [1, *handled]
    assert replicas.both_were_called()


@pytest.mark.long
def test_a_message_that_has_failed_at_the_sender_keeps_its_place(replicas, broker, file):
    shop = Service("shop", database=file, receipts=Receipts(resend_after=0.05, max_attempts=2))
    broker.run(shop, database=file.with_name("shop.db"))
    replicas.start(succeed)
    admin = broker.connect_sync("admin")
    admin.pause_queue("billing")
    first, second = place(shop, 1, 2, key="a")
    until(lambda: shop.state(first).status == "failed")
    assert shop.state(second).status == "waiting"
    admin.resume_queue("billing")  # the copies go to both replicas, and a late receipt follows
    until(lambda: replicas.invoices() == [1, 2])
    assert [each for each, _ in replicas.calls] == [1, 2]


# --- crashes and losses ---------------------------------------------------------------------------

DIES = """
import asyncio, os, ciphermq
from ciphermq.client.receiving import receipts
from ciphermq.client.receiving.calls import scheduler
from ciphermq.service.claims import table

def die(*_):
    os.kill(os.getpid(), 9)

async def die_after_the_ack(*_):
    await asyncio.sleep(0.2)
    die()

moment = {moment!r}
table.SERVICE_CLAIM = 1
service = ciphermq.Service("billing", database={url!r})
if moment == "before the ack":
    scheduler._settle = die
if moment == "before the receipt":
    receipts.ReceiptSender._send = die_after_the_ack

@service.handler(senders="shop", transaction=moment != "with a claim")
def handle(order: dict, db_or_message):
    if moment != "with a claim":
        db_or_message.execute(f"INSERT INTO invoices VALUES ({{order['id']}})")
    if moment in ("before the commit", "with a claim"):
        die()
"""


@pytest.mark.parametrize(
    "moment", ["before the commit", "before the ack", "before the receipt", "with a claim"]
)
def test_the_other_replica_finishes_for_one_that_dies(
    moment, replicas, database, broker, resending_shop, tmp_path, monkeypatch
):
    monkeypatch.setattr(claimed_calls, "_LONGEST_COPY_DELAY", 0.1)
    replicas.start(succeed, count=1, transaction=moment != "with a claim")
    with started(broker, tmp_path, DIES.format(moment=moment, url=database.url)) as program:
        program.wait_for("the service is ready")
        sent = place_singly(resending_shop, range(4))
        assert program.process.wait(TIMEOUT) == -9, program.log
    until(lambda: statuses(resending_shop, sent) == ["done"] * 4)
    assert replicas.invoices() == [0, 1, 2, 3]
    assert (len(replicas.calls) == 4) == (moment in ("before the commit", "with a claim"))


@pytest.mark.long
@pytest.mark.parametrize("later", [[], [3, 4]], ids=["no new receipt", "later receipts"])
def test_lost_and_resent_messages_take_effect_once(later, replicas, broker, resending_shop):
    replicas.start(succeed)
    with suppress(ValueError), resending_shop.transaction() as db:
        resending_shop.send(db, Order(0), to="billing")
        raise ValueError("the sender fails before its commit")
    admin = broker.connect_sync("admin")
    admin.pause_queue("billing")
    sent = place_singly(resending_shop, [1, 2])
    admin.purge("billing")
    admin.resume_queue("billing")
    sent += place_singly(resending_shop, later)
    broker.drop_connections()  # confirms and acks get lost
    until(lambda: set(statuses(resending_shop, sent)) == {"done"})
    broker.wait_until_idle()
    assert replicas.invoices() == [1, 2, *later]


@pytest.mark.long
def test_a_job_that_cannot_be_recorded_does_not_move_to_the_other_replica(
    replicas, database, broker, resending_shop, caplog, monkeypatch
):
    met, requeue = [], claimed_calls._requeue_copy
    monkeypatch.setattr(claimed_calls, "_LONGEST_COPY_DELAY", 0.05)
    monkeypatch.setattr(claimed_calls, "_requeue_copy", lambda it: met.append(it) or requeue(it))
    replicas.start(succeed, transaction=False)
    database.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE 'refused' USING ERRCODE = 'disk_full'; END $$;"
        "CREATE TRIGGER refuse BEFORE INSERT ON ciphermq_inbox_done EXECUTE FUNCTION refuse()"
    )
    sent = place(resending_shop, 1)
    until(lambda: "can't be recorded as done yet" in caplog.text)
    broker.restart()
    until(lambda: len(met) > 2 * MAX_TRIES)
    database.execute("DROP TRIGGER refuse ON ciphermq_inbox_done")
    until(lambda: statuses(resending_shop, sent) == ["done"])
    assert replicas.invoices() == [1]


@pytest.mark.long
def test_a_job_whose_claim_has_expired_can_run_in_the_other_replica(
    replicas, database, broker, resending_shop, caplog, monkeypatch
):
    monkeypatch.setattr(claimed_calls, "_LONGEST_COPY_DELAY", 0.05)
    may_end = threading.Event()

    def freeze_once(order, message, db):
        if len(replicas.calls) == 1:
            assert may_end.wait(TIMEOUT)

    def has_run_again():
        database.execute("UPDATE ciphermq_claims SET expires_ms = 0")
        return len(replicas.calls) == 2

    replicas.start(freeze_once, transaction=False)
    try:
        sent = place(resending_shop, 1)
        until(lambda: replicas.calls)
        broker.restart()
        until(has_run_again)
        until(lambda: statuses(resending_shop, sent) == ["done"])
    finally:
        may_end.set()
    until(lambda: "claim has expired" in caplog.text)
    assert replicas.both_were_called()
    assert replicas.invoices() == [1, 1]


@pytest.mark.long
def test_the_replicas_report_each_gap_once_and_nothing_else(replicas, broker):
    ways = {2: rejects, 3: raises}

    def act(order, message, db):
        if order.id == 4 and replicas.calls_of(4) == 1:
            return releases(order, message, db)
        return ways.get(order.id, succeed)(order, message, db)

    def send(number, **options):
        sender.send(f'{{"id": {number}}}', **options)

    def purged(number, **options):
        admin.pause_queue("billing")
        send(number, **options)
        admin.purge("billing")
        admin.resume_queue("billing")

    replicas.start(act)
    sender, admin = broker.connect_sync("shop").sender("billing"), broker.connect_sync("admin")
    for number in range(5):
        send(number)
    with pytest.raises(errors.UsageError):
        send(5, delay=10, ttl=1)
    broker.wait_until_idle(allow_errors=True)
    broker.restart()
    purged(6, ttl=HOUR)
    purged(7, delay=HOUR)
    send(8)
    until(lambda: 8 in replicas.invoices())
    broker.wait_until_idle(allow_errors=True)
    assert replicas.total("missing_messages_total") == 0
    purged(9)
    send(10)
    send(11)
    until(lambda: replicas.total("missing_messages_total"))
    broker.wait_until_idle(allow_errors=True)
    assert replicas.total("missing_messages_total") == 1
    assert replicas.both_were_called()


# --- outages --------------------------------------------------------------------------------------


def allow_connections(database, *, allowed):
    with psycopg.connect(url_of("postgres", database.server.port), autocommit=True) as server:
        server.execute(f"ALTER DATABASE {database.name} ALLOW_CONNECTIONS {allowed}")
        if not allowed:
            ending = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"
            server.execute(ending, [database.name])


@pytest.mark.long
def test_both_replicas_wait_out_their_database_and_log_each_reason_once(
    replicas, database, broker, shop, caplog, monkeypatch
):
    failures, recover = Counter(), relay.Relay._recover

    async def counting(self, error):
        failures[self] += 1
        await recover(self, error)

    monkeypatch.setattr(relay.Relay, "_recover", counting)
    monkeypatch.setattr(relay, "OUTBOX_STANDBY", 0.02)
    replicas.start(succeed)
    allow_connections(database, allowed=False)
    try:
        sent = place_singly(shop, range(4))
        until(lambda: len(failures) == 2 and min(failures.values()) > 20)
    finally:
        allow_connections(database, allowed=True)
    until(lambda: statuses(shop, sent) == ["done"] * 4)
    until(lambda: caplog.text.count("the outbox can be used again") == 2)
    assert replicas.invoices() == [0, 1, 2, 3]
    assert replicas.total("failed_attempts_total") == 0
    logged = (each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR)
    repeats = Counter(logged)
    assert 0 < max(repeats.values()) <= 2, repeats


@pytest.mark.parametrize("refusing", ["database", "broker"])
async def test_both_replicas_exit_after_a_permanent_refusal(
    refusing, database, broker, monkeypatch
):
    def refuse(*_):
        raise errors.AccessRefused("no")

    monkeypatch.setattr(relay, "OUTBOX_GIVE_UP", 0.2)
    monkeypatch.setattr(relay, "OUTBOX_STANDBY", 0.1)
    services, identity = [billing_service(), billing_service()], broker.identity("billing")
    tasks = []
    login = f"login_{secrets.token_hex(4)}"
    database.execute(f"CREATE ROLE {login} SUPERUSER LOGIN PASSWORD $text${PASSWORD}$text$")
    url = url_of(database.name, database.server.port, user=login)
    for service in services:
        service.handler(senders="shop")(bill)
        tasks.append(asyncio.create_task(service.run(database=url, identity=identity)))
        await until_async(lambda: service.why_not_ready() is None)  # noqa: B023
    if refusing == "database":
        database.execute(f"ALTER ROLE {login} NOLOGIN")
        ending = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s"
        database.rows(ending, login)
    else:
        monkeypatch.setattr(ConnectionAcceptor, "_start_of", refuse)
        await asyncio.to_thread(broker.drop_connections)
    expected = (
        errors.AccessRefused if refusing == "broker" else errors.StoreError | errors.InboxError
    )
    ends = await asyncio.gather(*tasks, return_exceptions=True)
    assert [isinstance(each, expected) for each in ends] == [True, True], ends
