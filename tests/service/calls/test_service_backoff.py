"""A handler's `backoff` chooses the pause after a failure, and every delivery keeps to it."""

from __future__ import annotations

import asyncio
import math
from datetime import timedelta
from decimal import Decimal
from types import SimpleNamespace

import pytest

from ciphermq import Message, Receipts, Service
from ciphermq._common import limits
from ciphermq.client.receiving import settlements
from ciphermq.errors import UsageError
from ciphermq.service import attempt_counts
from ciphermq.service.attempt_counts import CrashIsolation, MessageHistory
from ciphermq.service.backoff import HandlerBackoff
from ciphermq.service.calls import worker
from ciphermq.testing import InlineBroker
from support.queues.services import Order, bill, billing_service, invoices, place, time_out
from support.waiting import TIMEOUT, scaled, until

HOUR = 3600


# --- the function -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("result", "seconds"),
    [
        (0, 0),
        (90.5, 90.5),
        (Decimal(7), 7),
        (timedelta(hours=2), 2 * HOUR),
        (timedelta(days=3), limits.DAY),
        (math.inf, limits.DAY),
        (2**2000, limits.DAY),
    ],
    ids=lambda value: f"{value}"[:12],
)
def test_a_pause_is_capped_at_a_day(result, seconds, caplog):
    assert HandlerBackoff(lambda _: result, "bill").pause_after(3) == seconds
    assert not caplog.records


@pytest.mark.parametrize(
    "result", [-1, -math.inf, timedelta(seconds=-1), math.nan, None, "60", True, [1], KeyError()]
)
def test_an_error_or_a_result_that_is_no_duration_gets_the_default_pause(result, caplog):
    def function(failures):
        if isinstance(result, Exception):
            raise result
        return result

    assert HandlerBackoff(function, "bill").pause_after(3) == 4
    assert [each.levelname for each in caplog.records] == ["WARNING"]


async def asynchronous(failures): ...


@pytest.mark.parametrize("backoff", [60, [1, 2], lambda: 1, lambda a, b: 1, asynchronous])
def test_a_backoff_that_is_no_function_of_the_failures_is_refused(backoff):
    with pytest.raises(UsageError, match="`backoff`"):
        billing_service().handler(senders="shop", backoff=backoff)(bill)


# --- the stored pause ---------------------------------------------------------------------------


class StoredPause:
    """One message's row in a real database, with a clock that the test sets."""

    def __init__(self, where, monkeypatch):
        self.seconds = 0.0
        self.backoff = HandlerBackoff(lambda failures: failures * HOUR, "bill")
        self.is_delayed_job = False
        self._database = Service("billing", database=where)._database
        monkeypatch.setattr(attempt_counts, "now_ms", lambda: int((10**9 + self.seconds) * 1000))

    def begin(self, copy=b"first"):
        found = self._database.update_history(self._history(copy).begin(60, CrashIsolation()))
        return found and found.settlement

    def fail(self, delay=None):
        ending = self._history(b"first").end(settlements.nack(delay))
        return self._database.update_history(ending).settlement

    def _history(self, copy):
        origin = SimpleNamespace(digest=bytes(8), carrier=None, batch_id=copy, max_tries=3)
        message = SimpleNamespace(origin=origin, sender="shop", id="1")
        return MessageHistory(
            "billing", message, backoff=self.backoff, counts_first_call=self.is_delayed_job
        )


@pytest.fixture
def stored(file, monkeypatch):
    return StoredPause(file, monkeypatch)


@pytest.mark.parametrize("copy", [b"first", b"other"])
def test_an_early_delivery_waits_for_the_rest_of_the_pause_and_uses_no_attempt(stored, copy):
    for failures in (1, 2):
        assert stored.fail() == settlements.release(failures * HOUR)
        for left in range(failures * HOUR, 0, -600):
            assert stored.begin(copy) == settlements.release(left)
            stored.seconds += 600
        assert stored.begin(copy) is None
    assert stored.fail() == settlements.reject("tries")


def test_a_random_pause_is_drawn_once(stored):
    results = iter([HOUR, 1])
    stored.backoff = HandlerBackoff(lambda _: next(results), "bill")
    stored.fail()
    stored.seconds = 100
    assert stored.begin(b"other") == settlements.release(HOUR - 100)


def test_the_delay_of_a_nack_replaces_the_pause(stored):
    assert stored.fail(delay=5) == stored.begin(b"other") == settlements.release(5)
    stored.seconds = 5
    assert stored.begin() is None


def test_a_call_that_never_ends_is_followed_by_a_pause_but_its_rejection_is_not(stored):
    for unfinished in (1, 2):
        assert stored.begin() is None
        assert stored.begin(b"other") == settlements.release(limits.NACK_BACKOFF_MAX)
        stored.seconds += 60  # the call's timeout
        assert stored.begin() == settlements.release(unfinished * HOUR - 60)
        stored.seconds += unfinished * HOUR - 60
    assert stored.begin() is None
    stored.seconds += 60
    assert stored.begin() == settlements.reject("timeout")


def test_only_the_first_unfinished_call_of_a_delayed_job_gets_the_default_pause(stored):
    stored.is_delayed_job = True
    assert stored.begin() is None
    assert stored.begin() == settlements.release(limits.NACK_BACKOFF_INITIAL)
    stored.seconds += limits.NACK_BACKOFF_INITIAL
    assert stored.begin() is None
    stored.seconds += 60  # the second call's timeout
    assert stored.begin() == settlements.release(2 * HOUR - 60)


def test_a_wrong_clock_makes_no_pause_longer_than_a_day(stored):
    stored.backoff = HandlerBackoff(lambda _: math.inf, "bill")
    stored.fail()
    stored.seconds = -10
    assert stored.begin() == settlements.release(limits.DAY)
    stored.seconds = -30 * limits.DAY
    assert stored.begin() is None


# --- whole services -----------------------------------------------------------------------------


def failing_service(calls, is_failing, **options):
    service = billing_service()

    @service.handler(senders="shop", **{"backoff": lambda _: HOUR} | options)
    def handle(order: Order, db):
        calls.append(order.id)
        if is_failing(order):
            raise ConnectionError("the webhook is down")
        bill(order, db)

    return service


@pytest.mark.long
@pytest.mark.parametrize("transaction", [True, False])
def test_a_reminder_whose_first_call_never_finishes_runs_again_and_is_counted(
    transaction, database, broker
):
    service, counts = Service("billing", database="unused.db"), []

    async def remind(order: Order):
        query = "SELECT failures, unfinished FROM ciphermq_service_attempts"
        counts.extend(await asyncio.to_thread(database.rows, query))
        if len(counts) == 1:
            time_out(service)
            await asyncio.Event().wait()

    async def remind_in_transaction(order: Order, db):
        await remind(order)

    register = service.handler(
        senders="billing", transaction=transaction, timeout=TIMEOUT, backoff=lambda _: HOUR
    )
    register(remind_in_transaction if transaction else remind)
    broker.run(service, database=database.url)
    with database._connected() as db, db.transaction():
        job = service.send(db, Order(1), to="billing", delay=0.01)
    until(lambda: service.state(job).status == "done")
    assert counts[:2] == [(0, 1), (0, 2)]
    assert database.rows("SELECT * FROM ciphermq_service_attempts") == []


@pytest.mark.long
@pytest.mark.parametrize("transaction", [True, False])
def test_only_a_message_from_before_a_restart_is_spared_the_backoff_of_its_first_recorded_call(
    transaction, database, broker, shop, monkeypatch
):
    service, calls = billing_service(), []

    async def handle(order: Order):
        calls.append(order.id)
        # The first call of the later order is not recorded, so its second call is the first one
        # on record.
        if calls.count(order.id) <= order.id:
            time_out(service)
            await asyncio.Event().wait()

    async def handle_in_transaction(order: Order, db):
        await handle(order)

    def pauses():
        query = (
            "SELECT unfinished FROM ciphermq_service_attempts WHERE strpos(last_copy, 'due') > 0"
        )
        return database.rows(query)

    # A recorded call may still succeed until its timeout has really passed, and only then is its
    # pause stored. So this handler can't have `TIMEOUT`, and the message must return often.
    monkeypatch.setattr("ciphermq._common.limits.NACK_BACKOFF_MAX", 0.2)
    register = service.handler(
        senders="shop", transaction=transaction, timeout=scaled(3), backoff=lambda _: HOUR
    )
    register(handle_in_transaction if transaction else handle)
    place(shop, 1)
    with broker.connect_sync("billing") as client:
        until(lambda: client.peek("billing"))
    broker.restart()
    broker.run(service, database=database.url)
    until(lambda: calls == [1, 1] or pauses())
    assert pauses() == []
    place(shop, 2)
    until(lambda: pauses() == [(1,)])
    assert calls == [1, 1, 2, 2]


@pytest.mark.extended
def test_the_log_says_when_a_failed_message_is_retried(file, broker, shop, caplog):
    broker.run(failing_service([], lambda order: True), database=file)
    place(shop, 1)
    until(lambda: f"failures=1 retry_in_seconds={HOUR}" in caplog.text)


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [{}, {"key": lambda order: order.id}, {"batch": 8}], ids=["plain", "key", "batch"]
)
def test_the_pause_holds_across_copies_and_restarts(
    options, where, file, broker, full_groups, monkeypatch
):
    shop = Service("shop", database=file, receipts=Receipts(resend_after=0.05, max_attempts=None))
    calls, early = [], []
    capped = attempt_counts._capped

    def noting(*args):
        early.append(delay := capped(*args))
        return delay

    def wait_for_an_early_delivery():
        before = len(early)
        until(lambda: len(early) > before)
        assert calls == [1]

    monkeypatch.setattr(attempt_counts, "_capped", noting)
    first = failing_service(calls, lambda order: True, **options)
    broker.run(shop, database=file.with_name("shop.db"))
    broker.run(first, database=where)
    (message_id,) = place(shop, 1)
    until(lambda: calls)
    if "key" not in options:  # with a key, the worker holds the message and requeues its copies
        wait_for_an_early_delivery()
    first.stop()
    until(lambda: first._runner is None)

    broker.restart()  # the broker forgets its delays
    second = failing_service(calls, lambda order: False, **options)
    before = len(early)
    broker.run(second, database=where)
    until(lambda: len(early) > before)
    assert calls == [1]
    assert all(HOUR - 600 < delay <= HOUR for delay in early)

    with second.transaction() as db:
        counts = "SELECT failures, unfinished, rejected FROM ciphermq_service_attempts"
        assert list(db.execute(counts)) == [(1, 0, 0)]
        db.execute(f"UPDATE ciphermq_service_attempts SET at_ms = at_ms - {HOUR * 1000}")
    broker.restart()
    until(lambda: shop.state(message_id).status == "done")
    assert (calls, invoices(second)) == ([1, 1], [1])


@pytest.mark.extended
@pytest.mark.parametrize("key", [None, lambda order: order.id == 0], ids=["unkeyed", "keyed"])
def test_more_paused_messages_than_the_prefetch_do_not_hold_up_others(
    key, file, broker, shop, monkeypatch
):
    monkeypatch.setattr(worker, "SERVICE_PREFETCH", 2)
    monkeypatch.setattr(worker, "SERVICE_KEYED_PREFETCH", 2)
    calls = []
    service = failing_service(calls, lambda order: order.id > 0, key=key)
    broker.run(service, database=file)
    for number in range(1, 7):
        (sent,) = place(shop, number)
        until(lambda sent=sent: shop.state(sent).status == "sent", "a batch of its own")
    place(shop, 0)
    until(lambda: invoices(service) == [0])
    assert calls == ([1, 0] if key else [1, 2, 3, 4, 5, 6, 0])


@pytest.mark.extended
def test_the_senders_key_waits_for_the_pause_and_attempts_are_the_queues(file, broker, shop):
    calls, asked = [], []

    def backoff(failures):
        asked.append(failures)
        return 0.02

    service = failing_service(calls, lambda order: order.id == 1, backoff=backoff)
    broker.run(service, database=file)
    first, _ = place(shop, 1, 2, key="customer", on_reject="continue")
    until(lambda: invoices(service) == [2])
    assert (calls, asked, shop.state(first).status) == ([1, 1, 1, 2], [1, 2], "rejected")


@pytest.mark.parametrize("nacks", [False, True], ids=["raises", "nacks"])
def test_inline_broker_retries_once_its_clock_has_passed_the_pause(nacks, file):
    service, calls = Service("billing", database=file), []

    @service.handler(senders="billing", backoff=lambda failures: failures * HOUR)
    def handle(order: Order, db, message: Message):
        calls.append(order.id)
        if not nacks:
            raise ConnectionError("the webhook is down")
        message.nack()

    with InlineBroker() as inline:
        inline.use(service, database=file)
        place(service, 1)
        for advance, count in [(0, 1), (HOUR - 600, 1), (600, 2), (HOUR, 2), (HOUR, 3)]:
            inline.run_until_idle(service, advance=advance, allow_errors=True)
            assert len(calls) == count
