"""The blocking API in a process that gevent or eventlet has patched."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.sql.databases import Database, django_settings
from support.waiting import TIMEOUT

pytestmark = pytest.mark.long

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}

PROGRAM = """
import asyncio, pathlib, socket, threading, time
import ciphermq, greenlet
from ciphermq._common import disk
from ciphermq.client.sync.loop import running_loop
from ciphermq.testing import TemporaryBroker
from ciphermq._common.system import is_writable
from django.conf import settings
from django.db import connection, transaction

settings.configure(DATABASES={"default": DATABASE})

# Two loops that block in the middle of a task are not seen, and go on as themselves.
async def blocks(begun, may_end):
    task = asyncio.current_task()
    begun.set()
    may_end.wait()
    return asyncio.current_task() is task

blocked = []
for loop in running_loop(), running_loop():
    begun, may_end = threading.Event(), threading.Event()
    blocked.append((loop, may_end, loop.start(blocks(begun, may_end))))
    begun.wait()
assert asyncio.run(asyncio.sleep(0, "the application's loop runs"))
for loop, may_end, future in blocked:
    may_end.set()
    assert future.result()
    loop.stop()
assert greenlet.gettrace() is None

def hold_lock():
    with disk.locked(pathlib.Path("lock")):
        time.sleep(0.01)

def hold_sqlite():
    with ciphermq.Outbox("outbox.db", plaintext=True) as in_file, in_file.transaction():
        time.sleep(0.01)

for hold in hold_lock, hold_sqlite:
    other = threading.Thread(target=hold)
    other.start()
    hold()
    other.join()
ends = socket.socketpair()
assert is_writable(ends[0].fileno())

def bill(message):
    with inbox.transaction(connection, message):
        connection.cursor().execute("INSERT INTO invoices VALUES (%s)", [message.text])

with TemporaryBroker() as broker:
    shop, billing = broker.connect_sync("shop"), broker.connect_sync("billing")
    outbox = ciphermq.PostgresOutbox(connection, identity=shop.identity, receipts=True)
    inbox = ciphermq.PostgresInbox(connection)
    outbox.create_tables()
    inbox.create_tables()
    with transaction.atomic():
        sent = outbox.add(connection, "PostgreSQL", to="billing")
    with ciphermq.Outbox("outbox.db", plaintext=True) as in_file:
        in_file.add("SQLite", to="billing")
        shop.drain(in_file)
    with shop.relay(outbox):
        billing.receiver(inbox=inbox, senders=["shop"], limit=2).run(bill, concurrency=2)
        print(outbox.wait(sent).status)
"""


@pytest.mark.parametrize("library", PATCHES)
def test_django_works_beside_clients_an_outbox_and_an_inbox(
    library: str, database: Database, tmp_path: Path
) -> None:
    database.execute("CREATE TABLE invoices (what text)")
    program = f"{PATCHES[library]}\nDATABASE = {django_settings(database.url)}\n{PROGRAM}"
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
    assert "Traceback" not in done.stderr
    assert database.rows("SELECT what FROM invoices ORDER BY 1") == [("PostgreSQL",), ("SQLite",)]
