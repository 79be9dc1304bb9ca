"""A service with a key schedule keeps its own distant jobs in its Outbox, and no other message."""

from __future__ import annotations

import pytest

from ciphermq import Receipts, Service
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import DAY
from ciphermq.client.outbox import row_states
from ciphermq.client.outbox.relay import overdue, parking
from ciphermq.client.rotation.hard_limit import first_retained
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.database.operations import query
from ciphermq.identity.files import RotationSettings
from support.queues.services import Order, place
from support.security.scheduled import schedule
from support.waiting import until

HOUR_MS = 3_600_000
in_sqlite = pytest.mark.parametrize("where", ["sqlite"], indirect=True)
in_postgres = pytest.mark.parametrize("where", ["postgres"], indirect=True)


class Billing:
    def __init__(self, broker, where, *, has_schedule=True):
        self.broker, self.where, self.calls = broker, where, []
        self.admin = broker.connect_sync("admin")
        if has_schedule:
            schedule(broker.identity("billing"))
        self.start()

    def start(self):
        identity = self.broker.identity("billing")
        receipts = Receipts(resend_after=1, max_attempts=None)
        self.service = Service("billing", database=self.where, identity=identity, receipts=receipts)

        @self.service.handler(senders="billing", transaction=False)
        def handle(order: Order):
            self.calls.append(order.id)

        self.broker.run(self.service, database=self.where)

    def stop(self):
        self.service.stop()
        until(lambda: self.service._runner is None)

    def count(self, condition):
        counting = query(f"SELECT count(*) FROM ciphermq_outbox_waiting WHERE {condition}")
        return self.service._runner.database.read(counting)[0][0]

    def parked(self):
        return self.count(row_states.IS_PARKED)

    def delayed(self, queue="billing"):
        return self.admin.queue_info(queue).get("messages_delayed", 0)

    def run_live_job(self):
        (job,) = place(self.service, 0)
        until(lambda: self.service.state(job).status == "done")


@pytest.mark.long
def test_only_the_distant_jobs_that_the_service_handles_are_parked(where, broker, monkeypatch):
    monkeypatch.setattr(parking, "_PARKED_TOGETHER", 4)
    broker.connect_sync("audit").register_key()
    billing = Billing(broker, where)
    billing.admin.declare_queue("unhandled")
    service = billing.service
    with service.transaction() as db:
        distant = [
            service.send(db, Order(days), to="billing", delay=days * DAY) for days in range(8, 20)
        ]
        service.send(db, Order(1), to="billing", delay=6.8 * DAY)
        service.send(db, Order(2), to="billing", delay=90 * DAY, key="appointment")
        service.send(db, Order(3), to="billing", delay=60 * DAY, receipts=False)
        service.send(db, Order(4), to="billing", delay=90 * DAY, queue="unhandled")
        service.send(db, Order(5), to="audit", delay=90 * DAY)
    billing.run_live_job()
    until(lambda: [*map(billing.delayed, ("billing", "unhandled", "audit"))] == [2, 1, 1])
    until(lambda: billing.parked() == 13)
    assert {service.state(each).status for each in distant} == {"sent"}

    # A lost broker and a restart leave the jobs parked.
    service._runner.database.update_history(overdue.use_store("another", lost=True))
    billing.stop()
    billing.start()
    billing.run_live_job()
    assert billing.parked() == 13

    # Five days later, the jobs for the days 8 to 12 leave.
    later_ms = now_ms() + 12 * DAY_MS + HOUR_MS
    monkeypatch.setattr(parking, "horizon_ms", lambda *_: later_ms)
    until(lambda: billing.count(f"sent_ms BETWEEN {now_ms() + 7 * DAY_MS} AND {later_ms}") == 5)
    assert billing.parked() == 8


@pytest.mark.extended
@in_sqlite
def test_a_service_without_a_key_schedule_parks_nothing(where, broker):
    billing = Billing(broker, where, has_schedule=False)
    place(billing.service, 1, delay=300 * DAY)
    until(lambda: billing.delayed() == 1)


@pytest.mark.extended
@in_sqlite
def test_a_parked_job_runs_once_when_it_is_due(where, broker, monkeypatch):
    billing = Billing(broker, where)
    with monkeypatch.context() as patch:
        patch.setattr(parking, "horizon_ms", lambda *_: 1)
        kept, cancelled = place(billing.service, 1, delay=1) + place(billing.service, 2, delay=DAY)
        until(lambda: billing.parked() == 2)
        with billing.service.transaction() as db:
            assert billing.service.cancel(db, cancelled)
    until(lambda: billing.service.state(kept).status == "done")
    assert (billing.calls, billing.delayed()) == ([1], 0)


@pytest.mark.parametrize(
    "rotation",
    [
        RotationSettings(),
        RotationSettings(retention_days=25),
        RotationSettings(retention_days=90),
        RotationSettings(every_days=1, offline_days=1, retention_days=5),
    ],
)
def test_a_job_leaves_as_early_as_it_can_without_holding_a_key(rotation):
    def holds_a_key(sealed_ms, due_ms):
        needed = sealed_ms // DAY_MS - rotation.record_days - 1
        return needed < first_retained(due_ms, rotation.retention_days)

    for now in range(20_000 * DAY_MS, 20_001 * DAY_MS, HOUR_MS // 2):
        horizon = parking.horizon_ms(rotation, now)
        assert now < horizon <= now + 7 * DAY_MS
        assert not holds_a_key(now, horizon)
        assert horizon == now + 7 * DAY_MS or holds_a_key(now, horizon + 1)


def test_a_job_leaves_an_hour_ahead_under_the_shortest_schedule():
    rotation = RotationSettings(every_days=1, offline_days=1, retention_days=3)
    assert parking.horizon_ms(rotation, DAY_MS) == DAY_MS + HOUR_MS


@pytest.mark.long
@in_postgres
def test_open_cancellations_hold_up_no_job_and_a_rollback_loses_none(where, broker, monkeypatch):
    billing = Billing(broker, where)
    service = billing.service
    jobs = [job for days in range(20, 26) for job in place(service, days, delay=days * DAY)]
    until(lambda: billing.parked() == 6)
    with pytest.raises(InterruptedError), service.transaction() as db:
        assert all(service.cancel(db, job) for job in jobs[4:1:-1])
        monkeypatch.setattr(parking, "horizon_ms", lambda *_: now_ms() + 30 * DAY_MS)
        until(lambda: billing.delayed() == 3)
        assert service.cancel(db, jobs[0])
        raise InterruptedError
    until(lambda: billing.delayed() == 6)
    assert {service.state(each).status for each in jobs} == {"sent"}
