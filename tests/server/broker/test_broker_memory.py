"""What waits must be small: the numbers are bytes, measured, not seconds."""

from __future__ import annotations

import gc
import tracemalloc

import pytest

from support.queues.broker_rig import START, Connection, Rig, header

pytestmark = pytest.mark.extended


def measure(batches: int, count: int) -> float:
    """Bytes of a waiting batch, all included: entry, order, dedup."""
    rig = Rig()
    rig.queue()
    headers = [header(number, count=count) for number in range(1, batches + 1)]
    sealed = bytes(1400)
    rig.log.append = forget(rig)  # type: ignore[method-assign]
    gc.collect()
    tracemalloc.start()
    for at, each in enumerate(headers):
        rig.broker.publish("sender", each, at.to_bytes(16, "big"), sealed, START)
        if at % 100 == 0:
            rig.sync()
    rig.sync()
    for batch in rig.broker.state.batches.values():
        batch.place = batch.seq << 70  # as large as real ones
    gc.collect()
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert rig.info().messages_ready == batches * count
    return used / batches


def forget(rig: Rig):  # type: ignore[no-untyped-def]
    """Records go to a disk, not into this process's memory."""

    def append(kind: int, meta: bytes, payload: bytes | None = None) -> int:
        rig.log.last_lsn += 1
        return rig.log.last_lsn

    return append


@pytest.mark.parametrize("count", [1, 256])
def test_a_waiting_batch_takes_less_than_half_a_kilobyte(count: int) -> None:
    # Dictionaries grow by doubling: measure where they are fullest and where they just grew.
    assert max(measure(n, count) for n in (2700, 2750)) < 450


@pytest.mark.long
def test_nothing_is_left_when_all_is_acked() -> None:
    """No cycle keeps an entry alive: they are not for the garbage collector to find."""
    rig = Rig()
    rig.queue()
    rig.queue("p", ttl_ms=1000)
    rig.log.append = forget(rig)  # type: ignore[method-assign]

    def round_(first: int) -> None:
        for number in range(first, first + 1000):
            rig.publish_again(number, "q" if number % 2 else "p", count=3)
        rig.now += 1500
        rig.sweep()
        for queue in ("q", "dead.p"):
            connection = Connection()
            for held in rig.fetch(connection, queue, messages=10**6):
                rig.nack(held, 1)
                rig.ack(held)
            rig.broker.release(connection, rig.now)
            rig.advance(2)
            for held in rig.fetch(connection, queue, messages=10**6):
                rig.ack(held)
        rig.advance(700)
        rig.log.events.clear()
        rig.log.finished_places.clear()
        assert rig.broker.counts()["batches"] == 0

    gc.disable()
    try:
        round_(1)
        tracemalloc.start()
        # Python keeps up to 2,000 freed tuples of each length, and two rounds fill those lists.
        round_(5001)
        round_(10_001)
        before, _ = tracemalloc.get_traced_memory()
        round_(20_001)
        after, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    finally:
        gc.enable()
    assert after - before < 50_000


def test_no_timer_is_left_of_what_was_delayed_and_removed() -> None:
    """Millions of stale timers could pile up during a delay of a day."""
    rig = Rig()
    rig.queue()
    rig.consume(credit=10**6)
    for _ in range(500):
        rig.publish()
        (held,) = rig.deliveries()
        rig.nack(held, delay=86_400, tried=False)
        rig.broker.purge("q")
    assert rig.broker.counts()["timers"] < 200


def test_receivers_that_never_come_back_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory stays bounded, however many consumers a client names, after their messages are
    gone."""
    monkeypatch.setattr("ciphermq.server.broker.retries.MISSING_DELIVERIES", 100, raising=False)
    rig = Rig()
    rig.queue()

    def lose(times: int) -> None:
        for life in range(times):
            connection = Connection()
            for _ in range(32):
                rig.consume(credit=32, connection=connection, instance=str(life))
            for _ in range(32 * 32):
                rig.publish()
            assert len(rig.deliveries()) == 32 * 32
            rig.broker.release(connection, rig.now, lost=True)
            rig.broker.purge("q")
            rig.log.records.clear()
            rig.log.events.clear()
            rig.log.finished_places.clear()
            rig.advance(700)

    lose(1)
    gc.collect()
    tracemalloc.start()
    lose(3)
    gc.collect()
    after, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert after < 500_000
