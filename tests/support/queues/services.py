"""What the tests of `Service` share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ciphermq import Service
from ciphermq.testing import TemporaryBroker


@dataclass
class Order:
    id: int


def billing_service(**options: Any) -> Service:
    """A service with the table `invoices`, and no handler yet."""
    service = Service("billing", database="unused.db", **options)
    service.on_start(lambda db: db.execute("CREATE TABLE IF NOT EXISTS invoices (id integer)"))
    return service


def bill(order: Order, db: Any) -> None:
    db.execute(f"INSERT INTO invoices VALUES ({order.id})")


def invoices(service: Service) -> list[int]:
    with service.transaction() as db:
        return sorted(row[0] for row in db.execute("SELECT id FROM invoices"))


def place(shop: Service, *numbers: int, **where: Any) -> list[str]:
    """Send orders in one transaction, by default to billing."""
    with shop.transaction() as db:
        return [shop.send(db, Order(each), **{"to": "billing"} | where) for each in numbers]


def dead_letters(broker: TemporaryBroker) -> list[tuple[str, str]]:
    """Return the reason and the detail of each of billing's dead letters."""
    with broker.connect_sync("billing") as client:
        count = client.queue_info("dead.billing")["messages_ready"]
        with client.receiver("dead.billing", limit=count) as letters:
            return [(each.dead.reason, each.dead.detail) for each in letters]


def time_out(service: Service) -> None:
    """Use up the timeout of the service's one running call, as if that much time had passed.

    On a busy machine, a short timeout can expire before the handler has reached the point that the
    test is about, or can end a call that should succeed. So give the handler a long timeout, and
    call this function at that point. The start that the database has recorded does not change.
    """
    ((scheduler, call),) = [
        (scheduler, call)
        for worker in service._runner._workers
        for scheduler in worker._schedulers
        for call in scheduler._running_calls()
    ]
    call.deadline.restart(after=-scheduler.timeout)
    scheduler._timer.check_soon()


def count_of(service: Service, series: str) -> float:
    """The value of a running service's metric, named without its prefix and with its labels."""
    lines = service._runner.metrics.page(ready=True).decode().splitlines()
    return float(dict(line.rsplit(" ", 1) for line in lines)[f"ciphermq_service_{series}"])
