"""Takes three orders, then starts a relay and a worker, on a temporary broker and PostgreSQL."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import django
from django.core.management import call_command
from django.test import Client

from ciphermq.testing import TemporaryBroker
from ciphermq.testing.postgres import USER, PostgresServer, binaries

with ExitStack() as stack:
    programs = binaries() or sys.exit("Install PostgreSQL (on Debian: apt install postgresql)")
    postgres = stack.enter_context(PostgresServer(programs))
    os.environ.update(
        stack.enter_context(TemporaryBroker()).environment("shop"),
        DJANGO_SETTINGS_MODULE="shop.settings",
        PGHOST="127.0.0.1",
        PGPORT=str(postgres.port),
        PGUSER=USER,
        PGPASSWORD=postgres.password,
        PGDATABASE="postgres",
    )
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)
    from shop.models import Invoice, Order

    for item in ("2 chairs", "1 piano", "1 table"):
        Client(SERVER_NAME="localhost").post("/orders", {"item": item})

    def start(command: str) -> subprocess.Popen[bytes]:
        words = [sys.executable, *command.split()]
        process = subprocess.Popen(words, cwd=Path(__file__).parent, stdout=sys.stderr)
        stack.callback(process.wait)
        stack.callback(process.terminate)
        return process

    processes = [
        start("-m celery --quiet -A shop.tasks worker --concurrency 1"),
        start("manage.py ciphermq_relay"),
    ]
    while Order.objects.filter(invoice=None).exists():
        if any(each.poll() is not None for each in processes):
            sys.exit("The worker or the relay has ended: see its log above")
        time.sleep(0.1)
    for invoice in Invoice.objects.order_by("order"):
        print("invoice for", invoice.order.item)
