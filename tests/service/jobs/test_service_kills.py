"""A worker's kill counts against the jobs that it was working on, and not against waiting ones."""

from __future__ import annotations

import json
import os

import pytest

from ciphermq._common import limits
from ciphermq.server.broker.history import CRASHES_BEFORE_ISOLATION
from ciphermq.server.broker.retries import Retries
from ciphermq.server.broker.state import BrokerState
from service.helpers.service_processes import started
from support.queues.services import dead_letters, place
from support.waiting import until

pytestmark = pytest.mark.long

HEAD = """
import asyncio, os, time
import ciphermq

service = ciphermq.Service("billing", database=os.environ.get("DATABASE", "billing.db"))

def same_key(order):
    print(f"job {order['id']} is read", flush=True)
    return "one"
"""
SLOW = """
@service.handler(senders="shop", timeout=3600, max_size=2**22, backoff=lambda _: 0, {options})
def work(order: dict, db):
    print("a job runs", flush=True)
    time.sleep(3600)
"""
SLOW_ASYNC = SLOW.replace("def ", "async def ").replace("time.sleep", "await asyncio.sleep")


@pytest.fixture
def states(monkeypatch) -> list[BrokerState]:
    """Collect the state of each broker that starts, because no request shows counts of crashes."""
    found, create = [], Retries.__init__

    def note_state(self, state, *others):
        found.append(state)
        create(self, state, *others)

    monkeypatch.setattr(Retries, "__init__", note_state)
    return found


@pytest.mark.parametrize(
    ("where", "handler"),
    [
        ("sqlite", SLOW.format(options="concurrency=1")),
        ("sqlite", SLOW.format(options="concurrency=1, key=lambda order: order['id']")),
        ("postgres", SLOW_ASYNC.format(options="concurrency=1")),
        ("postgres", SLOW.format(options="concurrency=2, key=same_key")),
    ],
    ids=["prefetched", "other-keys", "async", "same-key"],
    indirect=["where"],
)
def test_kills_make_only_the_running_job_a_candidate(
    tmp_path, states, where, broker, shop, monkeypatch, handler
):
    monkeypatch.setenv("DATABASE", str(where))
    for first in (0, 3):
        *_, sent = place(shop, *range(first, first + 3))
        until(lambda sent=sent: shop.state(sent).status == "sent", "a batch of their own")
    with broker.connect_sync("shop").sender("billing") as sender:
        sender.send(json.dumps({"id": 6, "large": os.urandom(limits.MIB).hex()}).encode())
    queue = states[-1].queue("billing")

    def only_first_is_blamed():
        first, *others = (each.bits & ~each.blameless for each in list(queue.held.values()))
        return first == 1 and not any(others)

    for kills in range(CRASHES_BEFORE_ISOLATION):
        with started(broker, tmp_path, HEAD + handler) as worker:
            worker.wait_for("a job runs")
            until(lambda: queue.unacked == 7, "all jobs are prefetched")
            if "same_key" in handler:  # the second thread goes on reading
                worker.wait_for("job 6 is read")
            if kills:
                until(only_first_is_blamed, "the worker has reported its waiting jobs")
            entries = {each.entry for each in list(queue.held.values())}
        until(lambda: not queue.held and not list(queue.consumers), "the broker has seen the kill")
    assert sum(each.candidates.bit_count() for each in entries) == 1


CRASHES_WHILE_OPENING = """
from ciphermq.client.receiving.opening.unseal import Unsealer

Unsealer.open = lambda *_: os._exit(9)
""" + SLOW.format(options="")
CRASHES_IN_KEY = SLOW_ASYNC.format(options="key=lambda order: os._exit(9)")


@pytest.mark.parametrize(
    ("where", "handler"),
    [("sqlite", CRASHES_WHILE_OPENING), ("postgres", CRASHES_IN_KEY)],
    ids=["opening", "key"],
    indirect=["where"],
)
def test_a_payload_that_crashes_the_worker_before_its_call_becomes_a_dead_letter(
    tmp_path, states, where, broker, shop, monkeypatch, handler
):
    monkeypatch.setenv("DATABASE", str(where))
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    place(shop, 1)
    queue = states[-1].queue("billing")
    until(lambda: queue.messages)
    for _ in range(12):  # four crashes are enough, unless a connection's reset overtakes a report
        with started(broker, tmp_path, HEAD + handler) as worker:
            until(lambda worker=worker: worker.process.poll() or not queue.messages)
        until(lambda: not queue.held and not list(queue.consumers), "the broker has seen the crash")
        if not queue.messages:
            break
    assert [reason for reason, _ in dead_letters(broker)] == ["consumer-lost"]
