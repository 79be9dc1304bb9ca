"""A delayed message that was added while its sender's clock was far ahead doesn't fail."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from ciphermq import Outbox
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import DAY, MAX_DELAY
from ciphermq.client.outbox.relay import postdated_delays
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import ClockWrong, WaitTimeout
from support.machine.passing_days import calendar
from support.sql.outboxes import Worker, make_outbox
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["calendar", "make_outbox"]


def days_until_due(stored):
    rows = stored.sql("SELECT due_ms FROM @waiting ORDER BY seq")
    return [round((due_ms - now_ms()) / DAY_MS) for (due_ms,) in rows]


async def test_only_the_delays_that_the_broker_would_refuse_begin_again(
    calendar, alice, bob, make_outbox, caplog
):
    stored = make_outbox(receipts=True)
    calendar.set_clocks(clients=200)
    # These are more rows than the relay reads at once, and each needs a batch of its own.
    delays = [100, *range(166, 246), 365]
    for days in delays:
        stored.add(b"later", delay=days * DAY)
    calendar.set_clocks()
    stored.add(b"now")
    async with Worker(bob, None) as worker, alice.relay(stored.outbox):
        await until_async(lambda: worker.payloads)
    assert days_until_due(stored)[: len(delays)] == [300, *delays[1:]]
    assert (await bob.queue_info("bob"))["messages_delayed"] == len(delays)
    assert (worker.payloads, stored.codes()) == ([b"now"], [])
    assert "their delays begin now" in caplog.text


async def test_a_short_delay_from_a_clock_that_was_years_ahead_ends_soon(
    calendar, alice, bob, tmp_path
):
    # An Outbox with an identity would refuse the message, because its certificate looks expired.
    with Outbox(tmp_path / "outbox.db", plaintext=True) as outbox:
        outbox.add(b"before", to="bob")
        calendar.set_clocks(clients=3000)
        outbox.add(b"delayed", to="bob", delay=0.05)
        calendar.set_clocks()
        async with Worker(bob, None) as worker:
            await alice.drain(outbox, limit=TIMEOUT)
            await until_async(lambda: len(worker.payloads) == 2)
    assert worker.payloads == [b"before", b"delayed"]


async def test_a_relay_whose_own_clock_is_behind_moves_no_due_time(
    calendar, alice, bob, make_outbox
):
    stored = make_outbox(receipts=True)
    calendar.wait(1)
    stored.add(b"next year", delay=MAX_DELAY)
    calendar.set_clocks(clients=-0.4)
    (due_ms,) = stored.sql("SELECT due_ms FROM @waiting")
    with pytest.raises(ClockWrong):
        await alice.drain(stored.outbox, limit=TIMEOUT)
    alice._context.connection.broker_clock = None  # as between two connections
    with pytest.raises(WaitTimeout):
        await alice.drain(stored.outbox, limit=0.3)
    assert (stored.sql("SELECT due_ms FROM @waiting"), stored.codes()) == ([due_ms], [])


async def test_a_damaged_row_that_is_due_too_late_holds_up_only_its_route(alice, bob, tmp_path):
    with (
        closing(sqlite3.connect(tmp_path / "outbox.db")) as db,
        Outbox(db, plaintext=True) as outbox,
    ):
        with db:
            outbox.add(b"damaged", to="bob", queue="other", delay=DAY)
            db.execute("UPDATE ciphermq_outbox_waiting SET body = x'00', due_ms = 2 * due_ms")
            outbox.add(b"whole", to="bob")
        async with Worker(bob, None) as worker, alice.relay(outbox):
            await until_async(lambda: worker.payloads == [b"whole"])


def test_a_row_that_was_encrypted_meanwhile_keeps_its_body_and_its_due_time(make_outbox):
    stored = make_outbox()
    stored.add(b"later", delay=DAY)
    before = stored.sql("SELECT seq, due_ms, body FROM @waiting")
    stale = postdated_delays.RestartedRow(1, b"plaintext", is_encrypted=False)
    stored.outbox._store.write(postdated_delays.store({before[0][0]: stale}))
    assert stored.sql("SELECT seq, due_ms, body FROM @waiting") == before
