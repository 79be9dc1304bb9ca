"""The service, whose handler uses the ORM as a view does."""

from dataclasses import dataclass

from django.db import connection

import ciphermq
from billing.models import Invoice

service = ciphermq.Service("billing", database=connection)


@dataclass
class Order:
    item: str


@service.handler(senders=["shop"])
def bill(order: Order, db) -> None:
    invoice = Invoice.objects.create(item=order.item)
    service.send(db, {"invoice": invoice.pk}, to="shop")
