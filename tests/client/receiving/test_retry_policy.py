"""Each place that counts a message's attempts decides as the one policy does."""

from __future__ import annotations

from itertools import product

import pytest
from msgspec.structs import replace

from ciphermq import Inbox
from ciphermq._common import limits
from ciphermq.client.receiving.acks import AckFlusher
from ciphermq.protocol.retry_policy import Reject, Retry, RetryPolicy, backoff
from ciphermq.testing import TemporaryBroker
from support.queues.arrivals import arrival
from support.queues.services import Order, billing_service
from support.waiting import TIMEOUT, until

MAX_TRIES = 2


def test_the_back_off_doubles_up_to_its_bound(monkeypatch):
    monkeypatch.setattr(limits, "NACK_BACKOFF_INITIAL", 1.0)
    assert [backoff(each) for each in (0, 1, 2, 3, 7, 10**6)] == [1, 1, 2, 4, 60, 60]


@pytest.mark.parametrize("max_tries", [None, 0, 1, 3])
def test_the_last_attempt_ends_a_message_unless_it_is_a_dead_letter(max_tries):
    policy, last = RetryPolicy("billing", max_tries), max_tries or limits.MAX_TRIES
    assert policy.after(last - 1) == Retry(backoff(last - 1))
    assert policy.after(last - 1, 0) == Retry(0)
    assert policy.after(last, 5) == Reject("tries")
    assert policy.after(last + 1, timed_out=True) == Reject("timeout")
    assert RetryPolicy("dead.billing", max_tries).after(last) == Retry(backoff(last))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("counter", "queue"),
    [
        *product(["broker", "keyed", "stored"], ["billing", "dead.billing"]),
        ("service", "billing"),  # it accepts only messages that were signed for its queue
    ],
)
def test_each_counter_limits_attempts_except_for_dead_letters(
    counter, queue, tmp_path, monkeypatch
):
    monkeypatch.setattr(limits, "NACK_BACKOFF_INITIAL", 0.001)
    monkeypatch.setattr(limits, "NACK_BACKOFF_MAX", 0.002)
    is_dead, calls, done = queue != "billing", [], []
    most = limits.MAX_TRIES + 2 if is_dead else MAX_TRIES

    def handle(message):
        calls.append(message)
        if len(calls) < most or not is_dead:
            raise ValueError("fails")
        done.append(message)

    with TemporaryBroker() as broker, Inbox(tmp_path / "inbox", store_payloads=True) as inbox:
        client = broker.connect_sync("billing")
        client.update_queue("billing", max_tries=MAX_TRIES)
        client.register_key()
        broker.connect_sync("shop").sender("billing").send('{"id": 1}')
        if is_dead:
            with client.receiver() as receiver:
                receiver.next().reject()
        if counter == "service":
            service = billing_service()

            @service.handler(senders="shop")
            def bill(order: Order, db):
                handle(order)

            broker.run(service, database=tmp_path / "billing.db")
            broker.wait_until_idle(allow_errors=True)
        else:
            keyed = counter == "keyed"
            stored = inbox if counter == "stored" else None
            receiver = client.receiver(
                queue, inbox=stored, exclusive=keyed, limit=most, timeout=TIMEOUT
            )
            receiver.run(handle, key=(lambda message: 1) if keyed else None)
        if is_dead:
            until(lambda: done)
        elif counter == "stored":
            assert [each.reason for each in inbox.rejected()] == ["tries"]
        else:
            with client.receiver("dead.billing", timeout=TIMEOUT) as receiver:
                assert receiver.next().dead.reason == "tries"
        assert len(calls) == most


def test_a_stored_message_outlasts_a_thousand_attempts(tmp_path):
    """Its back-off must not overflow."""
    with Inbox(tmp_path / "inbox", store_payloads=True) as inbox:
        arrived, flusher = arrival(count=1), AckFlusher(inbox)
        origin = replace(arrived.origin, queue="dead.bob")
        (batch,) = inbox.admit([arrived._replace(origin=origin)], flusher)
        for _ in range(1030):
            batch.nack(0)
            batch = inbox.take("dead.bob", flusher)
        batch.nack()
        assert 0 < inbox.next_due("dead.bob") <= limits.NACK_BACKOFF_MAX
