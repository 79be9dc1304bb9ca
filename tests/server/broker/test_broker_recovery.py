from __future__ import annotations

import msgspec
import pytest

from ciphermq.errors import BadRequest, JournalDamaged
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec
from ciphermq.server.broker import Broker
from ciphermq.server.broker.records import RecordKind, encode
from support.queues.broker_rig import START, Connection, ListLog, Rig


def test_topology_messages_and_dead_letters_survive_a_restart() -> None:
    rig = Rig()
    rig.queue("plain", owner="ann", ttl_ms=100_000)
    rig.queue("inbox", inbox=True)
    rig.broker.topology.declare_exchange(ExchangeSpec("e", ExchangeType.TOPIC, "ann"))
    rig.broker.topology.bind(Binding("e", "plain", "a.#"))
    rig.broker.topology.bind(Binding("e", "plain", "b"))
    rig.broker.topology.unbind(Binding("e", "plain", "b"))
    rig.broker.topology.declare_exchange(ExchangeSpec("gone"))
    rig.broker.topology.delete_exchange("gone", if_unused=False)
    rig.publish("a.b", exchange="e", count=4)
    rig.publish("plain")
    (held,) = rig.fetch(Connection(), "plain")
    rig.ack(held, 0)
    rig.nack(held, 1)
    rig.nack(held, 2, requeue=False, reason="no", detail="why")
    before = (
        rig.broker.topology.queues(),
        rig.broker.topology.exchanges(),
        rig.broker.topology.bindings(),
    )
    rig.restart()
    assert rig.broker.topology.exchanges() == before[1]
    assert rig.broker.topology.bindings() == before[2]
    after = {info.spec.name: info for info in rig.broker.topology.queues()}
    assert [info.spec for info in before[0]] == [info.spec for info in rig.broker.topology.queues()]
    assert after["plain"].messages_ready == 3
    assert after["plain"].messages_unacked == 0
    assert rig.waiting("plain") == [(1, 0b1010), (2, 1)]
    assert rig.dead("dead.plain") == [(1, 0b0100, "no")]


def test_delivery_counts_survive_a_restart_and_back_off_does_not() -> None:
    rig = Rig()
    rig.queue(max_tries=3)
    rig.publish(count=2)
    for _ in range(2):
        *_, held = rig.fetch(Connection(), messages=2)  # a retry comes behind the ready message
        rig.nack(held, 1)
        rig.broker.release(held.owner, rig.now)
        rig.advance(10)
    rig.restart()
    (held,) = rig.fetch(Connection())
    assert held.bits == 0b11
    assert held.redeliveries == 2
    assert held.redelivered
    rig.nack(held)
    assert rig.dead() == [(1, 0b10, "tries")]


def test_what_waited_over_a_restart_may_have_been_delivered() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    rig.restart()
    rig.publish()
    first, second = rig.fetch(Connection(), messages=2)
    assert (first.redelivered, first.redeliveries) == (True, 0)
    assert not second.redelivered


@pytest.mark.parametrize("source", ["records", "snapshot", "snapshot of 2.0.0b3"])
def test_a_restart_remembers_from_which_queues_messages_were_taken(source: str) -> None:
    rig, names = Rig(), ("acked", "rejected", "damaged", "untouched")
    for name in names:
        rig.queue(name)
        rig.publish(name)
    rig.ack(*rig.fetch(Connection(), "acked"))
    rig.nack(*rig.fetch(Connection(), "rejected"), requeue=False)
    (entry,) = rig.broker.peek("damaged", 1)
    rig.broker.batch_damaged(entry.batch, "unreadable", rig.now)
    is_old = source == "snapshot of 2.0.0b3"
    for _ in range(2):
        if source != "records":
            kind, meta = rig.broker.topology.snapshot()
            rig.log.records.clear()
            rig.log.append(kind, encode(msgspec.msgpack.decode(meta)[:4]) if is_old else meta)
        rig.restart()
        start_ms = 0 if is_old else rig.now
        assert [rig.info(name).consumed_ms for name in names] == [start_ms, start_ms, 0, 0]
        fetches = 0 if is_old else 1
        assert [rig.info(name).earlier_switches for name in names] == [fetches, fetches, 0, 0]


def test_a_late_ack_from_before_the_restart_settles_nothing() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    rig.restart()
    connection = Connection()
    (old,) = rig.fetch(connection)
    rig.now += 1
    rig.restart()
    (new,) = rig.fetch(connection)
    assert new.tag > old.tag
    with pytest.raises(BadRequest, match="tag"):
        rig.ack(old)
    assert rig.info().messages_unacked == 1


def test_time_goes_on_while_the_broker_is_down() -> None:
    rig = Rig()
    rig.queue(ttl_ms=60_000)
    rig.publish()
    rig.publish(expires_ms=rig.now + 10_000)
    rig.now += 30_000
    rig.restart()
    rig.advance(0)
    assert rig.waiting() == [(1, 1)]
    assert rig.dead() == [(2, 1, "expired")]
    rig.advance(31)
    assert rig.dead() == [(2, 1, "expired"), (1, 1, "expired")]


def test_a_copy_overrides_earlier_records_and_later_records_override_it() -> None:
    rig = Rig()
    rig.queue(max_tries=9)
    rig.queue("other")
    rig.publish(count=5)
    connection = Connection()
    (held,) = rig.fetch(connection)
    rig.ack(held, 0)
    rig.nack(held, 1)
    rig.nack(held, 2, requeue=False)
    (batch,) = rig.broker.state.batches.values()
    before = rig.log.last_lsn
    rig.broker.copy(batch, bytes(batch.size))
    rig.ack(held, 3)
    for keep in (None, before):  # with the original record, and after its segment was dropped
        rig.log.records = [
            each
            for each in rig.log.records
            if keep is None
            or each[0] > before
            or each[1] in (RecordKind.SNAPSHOT, RecordKind.DECLARE_QUEUE)
        ]
        rig.restart()
        assert rig.waiting() == [(1, 0b10010)]
        assert rig.dead() == [(1, 0b00100, "rejected")]
        (entry,) = rig.broker.peek("q", 1)
        assert entry.delivery_count(0b00010) == 1
        assert entry.delivery_count(0b10000) == 0


def test_recovery_uses_a_batchs_last_copy_and_releases_the_others() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    (batch,) = rig.broker.state.batches.values()
    lsn = rig.broker.copy(batch, bytes(batch.size))
    rig.sync()
    rig.restart()
    (batch,) = rig.broker.state.batches.values()
    assert batch.place == lsn
    assert batch.seq == rig.log.finished_places[0]
    rig.ack(rig.fetch(Connection())[0])
    assert rig.log.finished_places == [batch.seq, lsn]


def test_a_batch_whose_queues_are_all_gone_is_released() -> None:
    rig = Rig()
    rig.queue()
    rig.publish()
    lsn = rig.log.last_lsn
    rig.broker.topology.delete_queue("q", if_empty=False, if_unused=False)
    rig.restart()
    assert rig.log.finished_places == [lsn]
    assert rig.broker.counts()["batches"] == 0


def test_a_snapshot_alone_brings_the_topology_back() -> None:
    rig = Rig()
    rig.broker.state.fingerprint_key = b"k" * 16
    rig.queue("q", ttl_ms=7)
    rig.broker.topology.declare_exchange(ExchangeSpec("e"))
    rig.broker.topology.bind(Binding("e", "q", "k"))
    kind, meta = rig.broker.topology.snapshot()
    log = ListLog()
    again = Broker(log)
    again.recovery.begin(START)
    again.recovery.replay(50, kind, meta, 0, 0)
    again.recovery.done(START)
    assert again.state.fingerprint_key == b"k" * 16
    assert [info.spec for info in again.topology.queues()] == [QueueSpec("q", ttl_ms=7)]
    assert again.topology.bindings() == [Binding("e", "q", "k")]
    assert again.topology.snapshot() == (kind, meta)


def test_a_snapshot_sets_right_what_a_salvaged_log_says_wrong() -> None:
    rig = Rig()
    rig.queue("kept")
    rig.publish("kept")
    rig.queue("deleted")
    rig.publish("deleted")
    rig.broker.topology.declare_exchange(ExchangeSpec("e"))
    start = rig.log.last_lsn
    rig.broker.topology.delete_queue("deleted", if_empty=False, if_unused=False)
    rig.queue("new")
    rig.broker.topology.delete_exchange("e", if_unused=False)
    lost = rig.log.last_lsn
    rig.log.append(*rig.broker.topology.snapshot())
    rig.publish("new")
    rig.log.records = [each for each in rig.log.records if not start < each[0] <= lost]
    rig.restart()
    assert [info.spec.name for info in rig.broker.topology.queues()] == ["kept", "new"]
    assert rig.broker.topology.exchanges() == []
    assert rig.waiting("kept") == [(1, 1)]
    assert rig.waiting("new") == [(3, 1)]
    assert rig.broker.counts()["batches"] == 2


def test_records_that_name_what_is_gone_say_nothing() -> None:
    from ciphermq.protocol.topology import DeadInfo
    from ciphermq.server.broker.records import (
        AckRecord,
        AttemptRecord,
        DeadRecord,
        PurgeRecord,
        RedriveRecord,
    )

    rig = Rig()
    rig.queue()
    rig.publish()
    for kind, body in (
        (RecordKind.ACK, AckRecord(99, 1, b"")),
        (RecordKind.ACK, AckRecord(2, 99, b"")),
        (RecordKind.ATTEMPT, AttemptRecord(99, 1, b"")),
        (RecordKind.DEAD, DeadRecord(99, 1, b"", [98], DeadInfo("x", "y"))),
        (RecordKind.REDRIVE, RedriveRecord(99, 1, b"", 98, 5)),
        (RecordKind.PURGE, PurgeRecord(99, [])),
        (RecordKind.DELETE_QUEUE, 99),
        (RecordKind.DELETE_EXCHANGE, "x"),
        (RecordKind.BIND, Binding("x", "q")),
        (RecordKind.UNBIND, Binding("x", "q")),
    ):
        rig.log.append(kind, encode(body))
    rig.restart()
    assert rig.waiting() == [(1, 1)]


def test_a_record_from_the_future_stops_the_start() -> None:
    rig = Rig()
    rig.log.append(200, b"")
    with pytest.raises(JournalDamaged, match=r"\b200\b.*newer"):
        rig.restart()


def test_a_record_of_another_layout_stops_the_start() -> None:
    rig = Rig()
    rig.log.append(RecordKind.ACK, encode(["what", "is", "this"]))
    with pytest.raises(JournalDamaged, match=r"kind 10\b"):
        rig.restart()
