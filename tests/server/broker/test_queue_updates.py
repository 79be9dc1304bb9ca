"""Other properties for a queue that has messages and consumers."""

from __future__ import annotations

import pytest

from ciphermq.errors import BadRequest, PreconditionFailed, QueueFull
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.broker.records import RecordKind
from support.queues.broker_rig import Rig

PAGED = PagingOptions(resident=2, page=2)


def update(rig: Rig, name: str = "q", **changes: object) -> None:
    rig.broker.topology.update_queue(name, changes)
    rig.sync()


def test_a_lower_limit_drops_nothing_and_a_higher_one_frees_capacity() -> None:
    rig = Rig()
    rig.queue()
    rig.publish(count=3)
    update(rig, max_messages=2)
    with pytest.raises(QueueFull):
        rig.publish()
    update(rig, max_messages=4)
    rig.publish()
    assert rig.info().messages_ready == 4


def test_programs_go_on_declaring_what_they_declared() -> None:
    rig = Rig()
    rig.queue(max_tries=3)
    update(rig, max_tries=4)
    update(rig, max_tries=5)
    rig.restart()
    for tries in (3, 5):
        assert rig.queue(max_tries=tries).spec.max_tries == 5
    with pytest.raises(PreconditionFailed):
        rig.queue(max_tries=4)


@pytest.mark.parametrize(("name", "changes"), [("q", {"max_tries": 0}), ("dead.q", {"ttl_ms": 1})])
def test_a_refused_update_changes_nothing(name: str, changes: dict[str, int]) -> None:
    rig = Rig()
    rig.queue()
    rig.queue("dead.q")
    before = rig.log.last_lsn
    with pytest.raises(BadRequest):
        update(rig, name, **changes)
    assert rig.log.last_lsn == before


@pytest.mark.parametrize("then", ["nothing", "restart", "checkpoint before", "checkpoint after"])
@pytest.mark.parametrize(("old", "new"), [(0, 60), (600, 60), (10, 60), (10, 0)])
def test_a_new_ttl_applies_to_what_waits_in_memory_and_in_pages(
    old: int, new: int, then: str
) -> None:
    rig = Rig(paging=PAGED)
    rig.queue(ttl_ms=old * 1000)
    for _ in range(20):
        rig.publish()
    assert rig.broker.state.queues["q"].sealed.pages
    if then == "checkpoint before":
        rig.checkpoint()
    update(rig, ttl_ms=new * 1000)
    if then == "checkpoint after":
        rig.checkpoint()
    if then != "nothing":
        rig.restart()
    rig.advance(59)
    assert rig.info().messages_ready == 20
    rig.advance(2)
    assert rig.info().messages_ready == (0 if new else 20)


def test_an_update_whose_record_is_lost_costs_no_message() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    update(rig, max_tries=3)
    rig.log.append(*rig.broker.topology.snapshot())
    rig.log.records = [each for each in rig.log.records if each[1] != RecordKind.UPDATE_QUEUE]
    rig.restart()
    assert (rig.info().spec.max_tries, rig.info().messages_ready) == (3, 1)


@pytest.mark.parametrize(("new", "after_30", "after_61"), [(60, 1, 0), (0, 1, 1)])
def test_a_longer_ack_timeout_applies_at_once(new: int, after_30: int, after_61: int) -> None:
    rig = Rig()
    rig.queue(ack_timeout_ms=10_000)
    rig.publish()
    rig.consume()
    rig.deliveries()
    update(rig, ack_timeout_ms=new * 1000)
    rig.advance(30)
    assert rig.info().messages_unacked == after_30
    rig.advance(31)
    assert rig.info().messages_unacked == after_61


def test_a_shorter_ack_timeout_is_for_consumers_that_were_told_it() -> None:
    rig = Rig()
    rig.queue(ack_timeout_ms=60_000)
    rig.consume(credit=1)
    update(rig, ack_timeout_ms=1000)
    rig.consume(credit=1)
    rig.publish()
    rig.publish()
    old, new = rig.deliveries()
    rig.advance(2)
    assert (old.bits, new.bits) == (1, 0)
