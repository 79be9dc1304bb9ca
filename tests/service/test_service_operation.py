"""What an operator sees of a silent receiver or a missing binding, and how a service is retired."""

from __future__ import annotations

import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciphermq import Receipts, Service
from ciphermq.cli.main import run
from ciphermq.client.outbox.relay.active_relay import ActiveRelay
from ciphermq.database.operations import query
from ciphermq.errors import AccessRefused, NotFound
from ciphermq.protocol import grouprecord
from ciphermq.server.keys.key_directory import KeyDirectory
from support.queues.services import Order, bill, billing_service, place
from support.user import runbooks
from support.waiting import until

pytestmark = pytest.mark.extended


def stop(service):
    service.stop()
    until(lambda: service._runner is None)


def test_a_silent_receiver_is_a_metric_until_it_answers(file, broker):
    shop = Service("shop", database="unused.db", receipts=Receipts(resend_after=0.05))
    broker.run(shop, database=file.with_name("shop.db"))
    place(shop, 1)
    series = b'ciphermq_service_silent_receiver{receiver="billing"} 1.0'
    until(lambda: series in shop._runner.metrics.page(ready=True))
    billing = billing_service()
    billing.handler(senders="shop")(bill)
    broker.run(billing, database=file)
    until(lambda: series not in shop._runner.metrics.page(ready=True))


def test_a_receiver_is_not_silent_until_the_broker_has_confirmed(where, broker, caplog):
    shop = Service("shop", database="unused.db", receipts=Receipts(resend_after=0.05))
    broker.run(shop, database=where)
    runner = shop._runner
    withheld = []
    resent = "SELECT 1 FROM ciphermq_outbox_waiting WHERE attempts > 1"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ActiveRelay, "_done", lambda *confirm: withheld.append(confirm))
        place(shop, 1)
        until(lambda: runner.database.read(query(resent)))
        for _ in range(2):  # the first check may have begun earlier
            last = runner.metrics.silent_receivers
            until(lambda last=last: runner.metrics.silent_receivers is not last)
        blamed = runner.metrics.silent_receivers, "returns no receipts" in caplog.text
    for relay, *confirm in withheld:
        relay._loop.call_soon_threadsafe(relay._done, *confirm)
    assert blamed == ([], False)
    until(lambda: "returns no receipts" in caplog.text)


@pytest.mark.long
def test_retiring_waits_for_receipts_and_leaves_no_queue(file, broker, shop, monkeypatch, capsys):
    command = shlex.split(runbooks.commands("security/identities", "Retire a service")[0])[1:]
    for variable, value in broker.environment("admin").items():
        monkeypatch.setenv(variable, value)
    admin, billing = broker.connect_sync("admin"), billing_service()

    def refusal() -> str:
        before = [row["name"] for row in admin.rows("queues")]
        assert run(command) == 3
        assert [row["name"] for row in admin.rows("queues")] == before
        return capsys.readouterr().err

    @billing.handler(senders="shop", queue="work")
    def handle(order: Order, db, message):
        if order.id == 13:
            message.reject("unlucky")

    billing.handler(senders="billing")(bill)
    broker.run(billing, database=file)
    place(billing, 1)  # so it has a queue for receipts
    place(shop, 13, queue="work")
    broker.wait_until_idle(allow_errors=True)
    assert "still has a receiver" in refusal()

    admin.pause_queue("work")
    (last,) = place(shop, 2, queue="work")
    until(lambda: shop.state(last).status == "sent")
    stop(shop)
    admin.resume_queue("work")
    until(lambda: any(row["messages_ready"] for row in admin.rows("queues", "shop/receipts")))
    stop(billing)
    until(lambda: not any(row["consumers"] for row in admin.rows("queues")))
    assert "'dead.work' still has messages" in refusal()
    admin.purge("dead.work")
    assert "'shop' has not read its receipts" in refusal()

    broker.run(shop, database=file.with_name("shop.db"))
    until(lambda: run(command) == 0)
    assert shop.state(last).status == "done"
    assert {row["owner"] for row in admin.rows("queues")} <= {"shop", "admin"}


@pytest.mark.parametrize("words", ["", "work --owner billing"])
def test_queues_delete_needs_either_a_queue_or_an_owner(words, capsys):
    assert run(["queues", "delete", *words.split()]) == 2
    assert "--owner" in capsys.readouterr().err


def test_a_member_names_the_binding_that_its_groups_owner_must_make(file, broker, caplog):
    owner, billing = broker.connect_sync("shop"), billing_service()
    owner.groups.create("shop/orders", ["billing"])
    billing.handler(senders="shop", group="shop/orders", exchange="orders", routing_key="a")(bill)
    broker.run(billing, database=file)
    until(lambda: "command=ciphermq bind orders shop/orders --key a" in caplog.text)


@pytest.mark.parametrize("since", ["its start", "a new key"])
def test_a_member_without_its_groups_key_is_not_ready(file, broker, caplog, monkeypatch, since):
    monkeypatch.setattr("ciphermq.service.calls.group_key._POLL", 0.01)
    owner, billing = broker.connect_sync("shop"), billing_service()
    broker.connect_sync("leaver").register_key()
    owner.groups.create("shop/orders", ["billing", "leaver"])
    handled, honest = [], KeyDirectory.get

    @billing.handler(senders="shop", group="shop/orders")
    def handle(payload: bytes, db):
        handled.append(payload)

    async def get(directory, name):
        if name == "billing":
            raise NotFound("the record is lost")
        return await honest(directory, name)

    if since == "a new key":
        broker.run(billing, database=file)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KeyDirectory, "get", get)
        owner.groups.remove("shop/orders", "leaver")
    with ThreadPoolExecutor() as threads:
        if since == "its start":
            threads.submit(broker.run, billing, database=file)
        else:
            owner.sender("shop/orders").send(b"waits")
        until(lambda: "the service waits for the key of shop/orders" in caplog.text)
        # The service starts its relay at the same time, and names a missing relay first.
        lacking = "the service lacks the key of the group shop/orders"
        until(lambda: billing.why_not_ready() == lacking)
        for variable, value in broker.environment("admin").items():
            monkeypatch.setenv(variable, value)
        assert run(shlex.split(re.findall(r"`ciphermq (groups renew .*?)`", caplog.text)[-1])) == 0
        until(lambda: billing.why_not_ready() is None)
    owner.sender("shop/orders").send(b"later")
    until(lambda: len(handled) == (1 if since == "its start" else 2))


def test_a_removed_member_is_not_ready_with_its_former_key(file, broker, monkeypatch):
    owner, billing = broker.connect_sync("shop"), billing_service()
    owner.groups.create("shop/orders", ["billing"])
    billing.handler(senders="shop", group="shop/orders")(bill)
    broker.run(billing, database=file)
    owner.groups.remove("shop/orders", "billing")
    until(billing.why_not_ready)
    honest = KeyDirectory.put_group

    async def refuse_the_secret(directory, group, record, *rest):
        if grouprecord.parse(record).record.member("billing").secret is not None:
            raise AccessRefused("the addition's second record fails")
        return await honest(directory, group, record, *rest)

    monkeypatch.setattr(KeyDirectory, "put_group", refuse_the_secret)
    with pytest.raises(AccessRefused):
        owner.groups.add("shop/orders", "billing")
    until(lambda: billing.why_not_ready() == "the service lacks the key of the group shop/orders")


def test_a_member_names_a_lasting_fault_of_its_groups_record_once(
    file, broker, caplog, monkeypatch
):
    monkeypatch.setattr("ciphermq.service.calls.group_key._POLL", 0.01)
    with broker.connect_sync("shop") as owner:
        owner.groups.create("shop/orders", ["billing"])
    billing, honest, asked = billing_service(), KeyDirectory.get, []
    billing.handler(senders="shop", group="shop/orders")(bill)

    async def get(directory, name):
        if name != "shop/orders":
            return await honest(directory, name)
        asked.append(name)
        return b"damaged"

    with ThreadPoolExecutor() as threads, pytest.MonkeyPatch.context() as patch:
        patch.setattr(KeyDirectory, "get", get)
        started = threads.submit(broker.run, billing, database=file)
        until(lambda: len(asked) > 2 and "waits for the key" in caplog.text)
    started.result()
    assert caplog.text.count("keys are unavailable") == caplog.text.count("waits for the key") == 1
    assert "groups renew" not in caplog.text
