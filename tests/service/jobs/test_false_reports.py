"""A receiver that answers is not reported as silent, and a cancelled job is not a gap."""

from __future__ import annotations

import pytest

from ciphermq import Receipts
from ciphermq._common.clock import now_ms
from ciphermq.cli.main import run
from ciphermq.client.outbox.relay.quiet_receivers import QuietReceivers
from ciphermq.service import setup_warnings
from support.queues.services import bill, billing_service, count_of, place
from support.waiting import until

pytestmark = pytest.mark.extended

HOUR = 3600


def test_a_receiver_is_quiet_only_without_receipts_notices_and_outages():
    quiet = QuietReceivers(0, takes_over=False)
    assert quiet.seconds("billing", 100) == 100
    quiet.heard("billing", is_notice=False, now=100)
    assert (quiet.seconds("billing", 101), quiet.seconds("audit", 101)) == (1, 101)
    quiet.heard("billing", is_notice=True, now=110)
    quiet.heard("billing", is_notice=False, now=111)
    assert quiet.seconds("billing", 140) < 0  # the next notice for a slow call may still come
    quiet.interrupted(500)
    assert quiet.seconds("audit", 505) < 0
    assert QuietReceivers(0, takes_over=True).seconds("billing", 30) < 0


def test_a_resent_message_does_not_blame_a_receiver_that_answers(where, broker, monkeypatch):
    """After a broker's loss, a resent message can wait for long behind others."""
    monkeypatch.setattr(setup_warnings, "_LONGEST_INTERVAL", 0.05)
    monkeypatch.setattr(setup_warnings, "_FIRST_INTERVAL", 0.05)
    broker.connect_sync("audit").register_key()
    service = billing_service(receipts=Receipts(resend_after=HOUR))
    service.handler(senders="billing")(bill)
    broker.run(service, database=where)
    runner = service._runner
    sent = place(service, 1, to="audit") + place(service, 2, delay=HOUR)
    until(lambda: {service.state(each).status for each in sent} == {"sent"})
    # The relay has been listening for a day, and resent both messages almost two hours ago.
    runner._monitor.relay._active.tracker.quiet._all_excused_until -= 24 * HOUR
    (answered,) = place(service, 3)
    until(lambda: service.state(answered).status == "done")
    sent_ms = now_ms() - 1500 * HOUR
    with service.transaction() as db:
        db.execute(
            f"UPDATE ciphermq_outbox_waiting SET attempts = 2, sent_ms = {sent_ms},"
            f" again_ms = {sent_ms + 2000 * HOUR}"
        )
    until(lambda: runner.metrics.silent_receivers)
    assert runner.metrics.silent_receivers == ["audit"]


@pytest.mark.parametrize("cancels", [True, False])
def test_a_cancelled_job_that_the_broker_loses_is_no_gap(cancels, where, broker):
    service = billing_service(receipts=Receipts(resend_after=HOUR))
    service.handler(senders="billing")(bill)
    broker.run(service, database=where)
    admin = broker.connect_sync("admin")
    (first,) = place(service, 1)
    until(lambda: service.state(first).status == "done")
    admin.pause_queue("billing")
    lost = place(service, 2, 3, 4)
    until(lambda: admin.queue_info("billing")["messages_ready"] == 3)
    if cancels:
        assert run(["outbox", "cancel", str(where), lost[0], lost[2]]) == 0
    admin.purge("billing")
    admin.resume_queue("billing")
    place(service, 5)
    until(lambda: count_of(service, 'missing_messages_total{queue="billing"}'))
    assert count_of(service, 'missing_messages_total{queue="billing"}') == (1 if cancels else 3)
