"""A worker puts paused jobs back cheaply when a restarted broker redelivers them early."""

from __future__ import annotations

import pytest

from ciphermq import Message, Service
from ciphermq.database import attempt_rows
from ciphermq.service.claims import table as claim_table
from ciphermq.service.postgres import claims as postgres_claims
from support.queues.services import Order, place
from support.waiting import until

pytestmark = pytest.mark.long

PAUSED = 20


@pytest.mark.parametrize("transaction", [True, False])
def test_only_the_first_paused_job_takes_a_lock_after_a_brokers_restart(
    where, broker, shop, monkeypatch, transaction
):
    service, calls, writes = Service("billing", database="unused.db"), [], []

    def claimed(order: Order, message: Message):
        calls.append(order.id)
        if order.id < PAUSED:
            message.nack()

    def in_transaction(order: Order, db, message: Message):
        claimed(order, message)

    def run_healthy_job(number):
        (sent,) = place(shop, number)
        until(lambda: shop.state(sent).status == "done")

    def spy_on(module, name):
        write = getattr(module, name)

        def noting(row, *others, **options):
            writes.append(str(row))
            return write(row, *others, **options)

        monkeypatch.setattr(module, name, noting)

    register = service.handler(
        senders="shop", transaction=transaction, concurrency=1, backoff=lambda _: 3600
    )
    register(in_transaction if transaction else claimed)
    broker.run(service, database=where)
    paused = place(shop, *range(PAUSED))
    run_healthy_job(PAUSED)
    spy_on(attempt_rows, "lock")
    spy_on(attempt_rows, "dead_letter_key")
    spy_on(claim_table, "take")
    spy_on(postgres_claims, "_columns")
    broker.restart()
    run_healthy_job(PAUSED + 1)
    assert calls == list(range(PAUSED + 2))
    assert [job for job in paused if any(job in row for row in writes)] == paused[:1]
