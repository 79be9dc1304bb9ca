"""After a week without power, workers may reach the broker before the CA has brought a new CRL."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from ciphermq import connect
from ciphermq.client.connection import expired_crl
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.renewal.renewal_agent import run_once
from ciphermq.errors import TlsFailed
from ciphermq.identity import enrol
from ciphermq.service.outages import is_temporary
from support.queues.broker import running_broker
from support.queues.services import bill, billing_service, invoices
from support.security.self_renewal import ago, enrolled_deployment, taking_crls
from support.waiting import until_async

pytestmark = pytest.mark.extended


async def test_two_workers_wait_for_the_next_crl(tmp_path, database, monkeypatch):
    attempts, replace = Counter(), expired_crl.replace

    async def counting(identity, *args, **options):
        attempts[identity] += 1
        return await replace(identity, *args, **options)

    monkeypatch.setattr(expired_crl, "replace", counting)
    monkeypatch.setattr(Backoff.__init__, "__defaults__", (0.05, 0.1, None))
    made = enrolled_deployment(tmp_path, ["shop", "billing"], days_ago=8, crl_days=7)
    workers = [billing_service(), billing_service()]
    async with running_broker(made, on=taking_crls()) as broker, asyncio.TaskGroup() as tasks:
        for worker in workers:
            worker.handler(senders="shop")(bill)
            identity = made.load("billing")
            tasks.create_task(worker.run(url=broker.url, database=database.url, identity=identity))
        await until_async(lambda: len(attempts) == 2 and min(attempts.values()) > 3)
        assert all(worker.why_not_ready() for worker in workers)

        await run_once(made.authority, broker.url)
        await until_async(lambda: not any(worker.why_not_ready() for worker in workers))
        async with connect(broker.url, identity=made.load("shop")) as shop:
            await shop.sender("billing").send('{"id": 1}')
        await until_async(lambda: invoices(workers[0]) == [1])
        for worker in workers:
            await asyncio.to_thread(worker.stop)


async def test_a_worker_that_was_revoked_meanwhile_exits(tmp_path, database):
    made = enrolled_deployment(tmp_path, ["shop", "billing"], days_ago=8, crl_days=7)
    made.revoke("billing")
    worker = billing_service()
    worker.handler(senders="shop")(bill)
    async with running_broker(made, on=taking_crls()) as broker:
        with pytest.raises(TlsFailed, match="revoked"):
            await worker.run(url=broker.url, database=database.url, identity=made.load("billing"))


async def test_a_restored_brokers_older_crl_is_a_reason_to_wait(tmp_path):
    made = enrolled_deployment(tmp_path, ["billing"], days_ago=9, crl_days=7)
    enrol.install_crl(made.identity("billing"), made.authority.issue_crl(now_ms=ago(8)))
    async with running_broker(made, on=taking_crls()) as broker:
        with pytest.raises(TlsFailed, match="could not be replaced") as raised:
            await connect(broker.url, identity=made.load("billing"))
    assert is_temporary(raised.value)
