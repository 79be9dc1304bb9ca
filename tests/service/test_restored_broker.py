"""A relay learns at once that a restore or a repair has cost the broker messages."""

from __future__ import annotations

import shutil
from contextlib import ExitStack

import pytest

from ciphermq import Receipts, Service
from ciphermq.cli.main import run
from ciphermq.server.storage.marker import last_loss
from ciphermq.testing.processes import TemporaryDeployment, free_port
from ciphermq.testing.services import ServiceThread
from support.queues.services import bill, billing_service, invoices, place
from support.waiting import until


def restore(server, backup):
    shutil.rmtree(server)
    assert run(["restore", str(backup), str(server)]) == 0


def repair(server, backup):
    """The segments lose all that was written after the backup."""
    for segment in (server / "data/journal").glob("segment-*"):
        shutil.copyfile(backup / "journal" / segment.name, segment)
    assert run(["journal", "repair", str(server), "--yes"]) == 0


@pytest.mark.extended
@pytest.mark.parametrize("lose_messages", [restore, repair])
def test_lost_messages_are_resent_without_waiting_for_their_receipts(lose_messages, tmp_path):
    with ExitStack() as stack:
        site = TemporaryDeployment(tmp_path / "site", ["shop", "billing"], port=free_port())
        stack.enter_context(site)
        server, backup = site.deployment.server, tmp_path / "backup"

        def start(service):
            identity = site.deployment.identity(service.name)
            thread = ServiceThread(service, tmp_path / f"{service.name}.db", identity, site.url)
            stack.callback(thread.close)
            until(lambda: thread.why_not_ready() is None)

        broker = site.broker()
        site.register("billing")
        shop = Service("shop", database="unused.db", receipts=Receipts(resend_after=3600))
        start(shop)
        assert run(["backup", str(server), str(backup)]) == 0

        (order,) = place(shop, 1)
        until(lambda: shop.state(order).status == "sent")
        until(lambda: not unconfirmed_batches(shop))
        broker.stop()
        lose_messages(server, backup)
        loss = last_loss(server / "data")
        site.broker()

        billing = billing_service()
        billing.handler(senders="shop")(bill)
        start(billing)
        until(lambda: invoices(billing) == [1])
        assert last_loss(server / "data") == loss, "a start keeps the id of the loss"


@pytest.mark.long
def test_the_runbooks_purge_keeps_a_cancelled_message_out_and_loses_no_other(tmp_path, monkeypatch):
    with ExitStack() as stack:
        site = TemporaryDeployment(tmp_path / "site", ["shop", "billing"], port=free_port())
        stack.enter_context(site)
        server, backup = site.deployment.server, tmp_path / "backup"
        monkeypatch.setenv("CIPHERMQ_HOME", str(server.parent))

        def start(service):
            identity = site.deployment.identity(service.name)
            thread = ServiceThread(service, tmp_path / f"{service.name}.db", identity, site.url)
            stack.callback(thread.close)
            until(lambda: thread.why_not_ready() is None)
            return thread

        broker = site.broker()
        site.register("billing")
        shop = Service("shop", database="unused.db", receipts=Receipts(resend_after=1))
        start(shop)
        (cancelled,) = place(shop, 1)
        until(lambda: shop.state(cancelled).status == "sent" and not unconfirmed_batches(shop))
        assert run(["backup", str(server), str(backup)]) == 0

        rejecting = billing_service()

        @rejecting.handler(senders="shop")
        def reject(order: dict, db, message):
            message.reject()

        rejecting_thread = start(rejecting)
        until(lambda: shop.state(cancelled).status == "rejected")
        rejecting_thread.close()
        assert run(["outbox", "cancel", str(tmp_path / "shop.db"), cancelled]) == 0
        place(shop, 2)

        broker.stop()
        restore(server, backup)
        site.broker()
        assert run(["purge", "billing", "--yes", "--url", site.url]) == 0

        billing = billing_service()
        billing.handler(senders="shop")(bill)
        start(billing)
        until(lambda: 2 in invoices(billing))
        assert invoices(billing) == [2]


def unconfirmed_batches(service):
    with service.transaction() as db:
        return db.execute("SELECT 1 FROM ciphermq_outbox_sealed").fetchall()
