"""A task that is sent in the caller's transaction, and has its effect once."""

from celery import Celery
from django.db import connection

import ciphermq
from ciphermq.kombu.tasks import TransactionalTask

app = Celery("shop", broker="cmq://?identity=shop&senders=shop")


class ShopTask(TransactionalTask):
    database = connection
    outbox = ciphermq.PostgresOutbox(
        connection, identity="shop", receipts=ciphermq.Receipts(max_attempts=None)
    )
    inbox = ciphermq.PostgresInbox(connection)


@app.task(base=ShopTask)
def bill(order_id: int) -> None:
    from shop.models import Invoice  # a worker imports this module before Django is set up

    Invoice.objects.create(order_id=order_id)
