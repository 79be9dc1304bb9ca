"""Bills two orders on a temporary broker and PostgreSQL, although each fails at first."""

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import django
from django.core.management import call_command
from django.db import connection
from django.db.models.signals import post_save

import ciphermq
from ciphermq.testing import TemporaryBroker
from ciphermq.testing.postgres import USER, PostgresServer, binaries

shop = ciphermq.Service("shop", database="shop.db")
answers, tried = [], set()


@shop.handler(senders=["billing"])
def note(answer: dict, db) -> None:
    answers.append(answer)


def fail_at_first(instance, **_) -> None:
    if instance.item not in tried:
        tried.add(instance.item)
        raise RuntimeError("the tax office doesn't answer")


with ExitStack() as stack:
    programs = binaries() or sys.exit("Install PostgreSQL (on Debian: apt install postgresql)")
    postgres = stack.enter_context(PostgresServer(programs))
    os.environ.update(
        DJANGO_SETTINGS_MODULE="billing.settings",
        PGHOST="127.0.0.1",
        PGPORT=str(postgres.port),
        PGUSER=USER,
        PGPASSWORD=postgres.password,
        PGDATABASE="postgres",
    )
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)
    from billing.messages import Order, service
    from billing.models import Invoice

    post_save.connect(fail_at_first, Invoice)
    directory = Path(stack.enter_context(TemporaryDirectory()))
    broker = stack.enter_context(TemporaryBroker())
    broker.run(service, database=connection)
    broker.run(shop, database=directory / "shop.db")
    with shop.transaction() as db:
        for item in ("2 chairs", "1 table"):
            shop.send(db, Order(item), to="billing")
    broker.wait_until_idle(allow_errors=True)

    for invoice in Invoice.objects.order_by("-item"):
        print("invoice for", invoice.item)
    print("the shop has", len(answers), "answers")
