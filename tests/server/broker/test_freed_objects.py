"""A broker runs for months, so it must free each deleted queue and each routing key."""

from __future__ import annotations

import gc
import sys

import pytest
from msgspec.structs import replace

from ciphermq.protocol import payload as naming
from ciphermq.server.broker.page_format import pack_rows, unpack_rows
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.broker.queues import Queue
from support.garbage import collect_garbage
from support.queues.broker_rig import Connection, Rig, header

QUEUES = 150
"""The broker removes the timers of deleted messages only now and then, so a few queues may stay."""


def queues_in_memory() -> int:
    collect_garbage()
    return sum(type(each) is Queue for each in gc.get_objects())


def leave_messages(rig: Rig, name: str, state: str) -> None:
    """Put messages into a new queue, and bring the first of them into `state`."""
    rig.queue(name, ttl_ms=86_400_000 if state == "expiring" else 0)
    for _ in range(8):
        rig.publish(name, due_ms=rig.now + 86_400_000 if state == "delayed" else 0)
    if state in ("unacked", "requeued", "backing off", "dead"):
        (held,) = rig.fetch(Connection(), name)
        if state != "unacked":
            rig.nack(held, requeue=state != "dead", delay=86_400 if state == "backing off" else 0)


@pytest.mark.parametrize(
    "paging", [None, PagingOptions(resident=2, page=2)], ids=["memory", "pages"]
)
@pytest.mark.parametrize(
    "state", ["ready", "expiring", "delayed", "unacked", "requeued", "backing off", "dead"]
)
def test_a_deleted_queue_is_freed_with_its_messages(state, paging) -> None:
    rig = Rig(paging=paging)
    before = queues_in_memory()
    for number in range(QUEUES):
        leave_messages(rig, f"q{number}", state)
        for name in list(rig.broker.state.queues):
            rig.broker.topology.delete_queue(name, if_empty=False, if_unused=False)
        rig.log.records.clear()
    rig.sync()
    assert queues_in_memory() - before < QUEUES // 2


def test_the_queue_of_a_large_payloads_chunks_is_freed_after_the_ack() -> None:
    rig = Rig()
    rig.queue()
    before = queues_in_memory()
    for payload in range(1 << 40, 11 << 40, 1 << 40):
        rig.queue(chunks := naming.queue_of("sender", payload))
        for number, queue in ((1, chunks), (2, chunks), (0, "q")):  # number 0 is the manifest
            batch_id = naming.batch_id(payload, number, rig.now)
            part = replace(header(1, key=queue), batch_id=batch_id)
            rig.broker.publish("sender", part, batch_id, bytes(100), rig.now)
        rig.sync()
        (held,) = rig.fetch(Connection())
        rig.ack(held)
        rig.advance(1)
    assert list(rig.broker.state.queues) == ["q"]
    assert queues_in_memory() == before


def test_batches_share_a_routing_key_that_python_can_still_free() -> None:
    """An immortal string, which is never freed, would have a huge reference count."""
    rig = Rig()
    rig.queue("orders.17")
    for _ in range(2):
        rig.publish(b"orders.17".decode())
    first, second = (batch.routing_key for batch in rig.broker.state.batches.values())
    ((*_, from_page),) = unpack_rows(pack_rows([(1, 1, 0, 1, 0, "sender", first)]))
    assert first is second is from_page
    assert sys.getrefcount(first) < 1000
