"""A service outlasts a log handler that raises, and a bug in any of its background tasks."""

from __future__ import annotations

import logging
import pkgutil

import pytest

from ciphermq.client.connection.reconnect import ReconnectingConnection
from ciphermq.client.receiving.consuming.consumer import QueueSubscription
from support.queues.services import Order, bill, billing_service, invoices, place
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

TASKS = (
    "client.connection.reconnect:ReconnectingConnection._keep_connected",
    "client.maintenance:Maintenance._follow_changes",
    "client.maintenance:Maintenance._repeat",
    "client.outbox.relay.relay_receipts:ReceiptTracker._read",
    "client.receiving.receipts:ReceiptSender._send_all",
    "client.receiving.calls.scheduler:HandlerScheduler._renew_and_supervise",
    "server.keys.key_directory:KeyDirectory._read_changes",
    "server.keys.key_directory:KeyDirectory.watch",
)


def fail_once(monkeypatch, owner: type, name: str) -> list[object]:
    """Make the method's first call on each object fail. Returns the object of each call."""
    method = getattr(owner, name)
    called = []

    def failing(self, *args):
        called.append(self)
        if called.count(self) == 1:
            raise ZeroDivisionError(name)
        return method(self, *args)

    monkeypatch.setattr(owner, name, failing)
    return called


def complete(service, number: int) -> None:
    (message_id,) = place(service, number)
    until(lambda: service.state(message_id).status == "done")


def test_each_failed_task_is_logged_and_restarted(file, broker, monkeypatch, caplog):
    calls = {}
    for task in TASKS:
        owner, _, name = task.rpartition(".")
        calls[name] = fail_once(monkeypatch, pkgutil.resolve_name(f"ciphermq.{owner}"), name)
    broker.restart()
    service = billing_service()
    service.handler(senders="billing")(bill)
    broker.run(service, database=file)
    complete(service, 1)
    until(lambda: all(len(each) > len(set(each)) for each in calls.values()))
    assert {str(each.exc_info[1]) for each in caplog.records if each.exc_info} == set(calls)


@pytest.mark.parametrize(
    "step", [(ReconnectingConnection, "_open_with_retries"), (QueueSubscription, "attach")]
)
def test_a_client_connects_again_after_a_bug_in_reconnecting(step, broker, monkeypatch):
    with broker.connect_sync("billing") as client, client.receiver(timeout=TIMEOUT) as receiver:
        until(lambda: receiver.source.consuming)
        calls = fail_once(monkeypatch, *step)
        broker.drop_connections()
        until(lambda: len(calls) > 1)
        with client.sender(to="billing") as sender:
            sender.send(b"order")
        assert receiver.next().payload == b"order"


def test_broker_and_service_work_although_every_record_raises(file, broker, caplog, monkeypatch):
    events = []
    failures = [KeyError("price")]

    class Failing(logging.Handler):
        def emit(self, record):
            events.append(record.msg)
            raise RuntimeError("no database here")

    caplog.set_level(logging.DEBUG, "ciphermq")
    monkeypatch.setattr(logging.getLogger("ciphermq"), "handlers", [Failing()])
    service = billing_service()

    @service.handler(senders="billing")
    def handle(order: Order, db):
        if failures:
            raise failures.pop()
        bill(order, db)

    broker.run(service, database=file)
    complete(service, 1)
    broker.stop()
    until(lambda: any("waiting for the broker" in each for each in events))
    broker.start()
    complete(service, 2)
    assert invoices(service) == [1, 2]
