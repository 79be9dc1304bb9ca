"""Calls that end neither with a result nor with an `Exception`."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys

import pytest

from support.queues.services import Order, billing_service, dead_letters, place
from support.waiting import until

pytestmark = pytest.mark.long

MODULE = """
import os, time
import ciphermq
from ciphermq._common import limits

limits.NACK_BACKOFF_INITIAL = 0.001
service = ciphermq.Service("billing", database=os.environ["DATABASE"])
began = set()

def meet(queue):
    began.add(queue)
    for _ in range(200):
        if len(began) < 2:
            time.sleep(0.01)

@service.handler(senders="shop")
def crash(order: dict, db):
    meet("inbox")
    os.kill(os.getpid(), 9)

@service.handler(senders="shop", queue="billing/reports")
def work_slowly(order: dict, db):
    meet("reports")
    time.sleep(1)
"""


def test_a_crash_rejects_no_message_of_another_queue(tmp_path, database, broker, shop):
    (client := broker.connect_sync("billing")).declare_queue("billing/reports", max_tries=2)
    client.update_queue("billing", max_tries=2)
    place(shop, 1)
    place(shop, 2, queue="billing/reports")
    (tmp_path / "app.py").write_text(MODULE)
    environment = os.environ | broker.environment("billing") | {"DATABASE": database.url}
    admin, queues = broker.connect_sync("admin"), {"billing", "billing/reports"}

    # The sender can't tell: a kill may lose a receipt, which it asks for again a minute later.
    def with_messages() -> set[str]:
        rows = admin.rows("queues")
        return {row["name"] for row in rows if row["messages_ready"] + row["messages_unacked"]}

    def are_settled() -> bool:
        return not with_messages() & queues

    until(lambda: with_messages() >= queues)
    while not are_settled():
        command = [sys.executable, "-P", "-m", "ciphermq", "run", "app.py"]
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as process:
            try:
                until(lambda: process.poll() is not None or are_settled())
            finally:
                process.kill()
        assert process.returncode == -signal.SIGKILL
    assert {name for name in with_messages() if name.startswith("dead.")} == {"dead.billing"}
    assert database.rows("SELECT queue FROM ciphermq_inbox_done") == [("billing/reports",)]


@pytest.mark.parametrize("exits", [False, True])
def test_an_async_handler_that_exits_or_awaits_a_cancelled_task_has_failed(
    exits, database, broker, shop
):
    service, calls = billing_service(), []

    @service.handler(senders="shop")
    async def handle(order: Order, db):
        calls.append(order.id)
        if exits:
            sys.exit(0)
        (cancelled := asyncio.get_running_loop().create_future()).cancel()
        await cancelled

    broker.run(service, database=database.url)
    (message_id,) = place(shop, 1)
    broker.wait_until_idle(allow_errors=True)
    assert shop.state(message_id).status == "rejected"
    assert (len(calls), dead_letters(broker)) == (3, [("tries", "")])
