"""A worker of 2.0.0, which changes one claim at a time, shares a database with one of today."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack

import pytest

from ciphermq import Service
from service.helpers.service_processes import started
from support.waiting import until

pytestmark = pytest.mark.long

WORKER = """
import asyncio, logging, sys, time
sys.path[:0] = {path!r}
import ciphermq
from ciphermq.service.claims import holder

holder.SERVICE_CLAIM_RENEWAL = 0.05
receipts = ciphermq.Receipts(resend_after=0.5, max_attempts=None)
service = ciphermq.Service("billing", database={url!r}, receipts=receipts)

@service.handler(senders="billing", transaction=False, concurrency=4)
def handle(number: str):
    with open({calls!r}, "a") as calls:
        calls.write(f"{{ciphermq.__version__}} {{number}}\\n")
    time.sleep(int(number) % 4 / 40)

logging.basicConfig(level=logging.INFO)
asyncio.run(service.run())
"""


def test_old_and_new_workers_run_each_job_once_despite_copies_and_cancellations(
    database, broker, previous_release, tmp_path
):
    calls = tmp_path / "calls"
    calls.touch()
    service = Service("billing", database=database.url, identity=broker.identity("billing"))
    # A slow machine may begin a job with a short delay before we cancel it, but not a distant job.
    distant = set(range(11, 200, 20))
    delays = dict.fromkeys(range(1, 200, 2), 1) | dict.fromkeys(distant, 3600)
    with ExitStack() as stack:
        for name, path in [("old", [str(previous_release)]), ("new", [])]:
            (tmp_path / name).mkdir()
            module = WORKER.format(path=path, url=database.url, calls=str(calls))
            program = stack.enter_context(started(broker, tmp_path / name, module, "app"))
            program.wait_for("the service is ready")
        with database._connected() as db, db.transaction():
            sent = [
                service.send(db, str(number), to="billing", delay=delays.get(number))
                for number in range(200)
            ]
        with database._connected() as db, db.transaction():
            cancelled = {number for number in range(1, 200, 10) if service.cancel(db, sent[number])}
            assert cancelled >= distant
            until(lambda: len(calls.read_text().splitlines()) > 120)
        broker.drop_connections()
        until(lambda: not database.rows("SELECT 1 FROM ciphermq_outbox_waiting"))
        until(lambda: not database.rows("SELECT 1 FROM ciphermq_claims"))
    versions, numbers = zip(*map(str.split, calls.read_text().splitlines()), strict=True)
    assert Counter(map(int, numbers)) == Counter(set(range(200)) - cancelled)
    assert len(set(versions)) == 2
