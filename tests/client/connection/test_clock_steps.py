"""A client compares the clocks again after a step of its own clock, before it refuses to work."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq._common.limits import DAY, MIB
from ciphermq.client.connection import reconnect
from ciphermq.client.receiving.opening.unseal import Unsealer
from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import ClockWrong, ConnectFailed
from support.machine.passing_days import calendar
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

__all__ = ["calendar"]

MINUTE = 60 / DAY


@pytest.mark.parametrize(("skew", "step"), [(0, 10), (0, -10), (0, 600), (3, 3), (-3, -3)])
async def test_no_message_fails_when_both_clocks_step(calendar, bob, join, skew, step):
    calendar.wait(60 * MINUTE)  # so that Bob's key record is older than any step backwards
    calendar.set_clocks(clients=skew * MINUTE)
    alice = await join("alice")
    await alice.sender("bob").send("before")

    calendar.set_clocks(clients=(skew + step) * MINUTE, broker=step * MINUTE)
    await asyncio.gather(*(alice.sender("bob").send("after") for _ in range(5)))
    assert alice._context.connection.connections_made == 2
    async with bob.receiver(limit=6, timeout=TIMEOUT) as messages:
        assert sorted([each.text async for each in messages]) == [*["after"] * 5, "before"]


async def test_a_running_receiver_opens_a_message_from_before_a_step_backwards(
    calendar, alice, bob
):
    calendar.wait(60 * MINUTE)
    await alice.sender("bob").send("first")
    async with bob.receiver(prefetch=1, limit=2, timeout=TIMEOUT) as messages:
        first = await messages.next()
        await alice.sender("bob").send("second")
        calendar.set_clocks(clients=-10 * MINUTE, broker=-10 * MINUTE)
        first.ack()
        assert (await messages.next()).text == "second"


@pytest.mark.parametrize("step", [-10, 10])
async def test_a_clock_that_is_corrected_during_the_comparison_makes_no_dead_letter(
    calendar, alice, bob, monkeypatch, step
):
    async def refuse():
        calendar.set_clocks()
        raise ConnectFailed("as when the CRL is not valid by the wrong clock")

    calendar.wait(60 * MINUTE)
    async with bob.receiver(prefetch=1, limit=2, timeout=TIMEOUT) as messages:
        await alice.sender("bob").send("first")
        first = await messages.next()
        await alice.sender("bob").send("second", ttl=300)
        monkeypatch.setattr(bob._context.connection, "_opener", refuse)
        calendar.set_clocks(clients=step * MINUTE)
        first.ack()
        assert (await messages.next()).text == "second"


async def test_a_false_key_is_refused_although_the_batch_opens_only_at_the_second_attempt(
    calendar, alice, bob, monkeypatch
):
    async def correct_the_clock(_limit):
        calendar.set_clocks()

    calendar.wait(60 * MINUTE)
    (key,) = await alice._key_cache.keys(["bob"])
    async with bob.receiver(prefetch=1, limit=2, timeout=TIMEOUT) as messages:
        await alice.sender("bob").send("first")
        first = await messages.next()
        with monkeypatch.context() as patch:
            false_key = ReceiverKey("bob", bytes(len(key.key_id)), key.suite, key.public_key)
            cached = alice._key_cache._cache.get("bob")._replace(key=false_key)
            patch.setattr(alice._key_cache, "_cached", lambda _: cached)
            await alice.sender("bob").send("to a key that bob never had")
        await alice.sender("bob").send("second")
        monkeypatch.setattr(bob._context.connection, "compare_clocks", correct_the_clock)
        calendar.set_clocks(clients=-10 * MINUTE)
        first.ack()
        assert (await messages.next()).text == "second"


async def test_a_clock_that_steps_back_during_a_large_payload_makes_no_dead_letter(
    broker, calendar, alice, bob, monkeypatch
):
    open_chunk = Unsealer.open_chunk

    def step_and_open(*arguments):
        calendar.set_clocks(clients=-10 * MINUTE)
        return open_chunk(*arguments)

    calendar.wait(60 * MINUTE)
    await alice.sender("bob").send(bytes(5 * MIB))
    with monkeypatch.context() as patch, pytest.raises(ClockWrong):
        patch.setattr(Unsealer, "open_chunk", step_and_open)
        async with bob.receiver(timeout=TIMEOUT) as messages:
            await messages.next()
    await broker.reaches("bob", 1, 0)


@pytest.mark.parametrize("can_reconnect", [True, False])
async def test_a_clock_that_steps_alone_is_refused_after_one_comparison(
    calendar, alice, bob, monkeypatch, can_reconnect
):
    async def refuse():
        raise ConnectFailed("the broker accepts no further connection")

    link = alice._context.connection
    if not can_reconnect:
        monkeypatch.setattr(link, "_opener", refuse)
    calendar.set_clocks(clients=10 * MINUTE)
    for _ in range(5):
        with pytest.raises(ClockWrong):
            await alice.sender("bob").send("too early")
    assert link.connections_made == 1 + can_reconnect

    calendar.set_clocks()
    await alice.sender("bob").send("on time")


async def test_a_clock_that_keeps_stepping_causes_no_flood_of_connections(
    calendar, alice, bob, monkeypatch
):
    monkeypatch.setattr(reconnect, "_CLOCK_READING_INTERVAL", 3600)
    link = alice._context.connection
    calendar.set_clocks(clients=10 * MINUTE, broker=10 * MINUTE)
    assert await link.compare_clocks(30)
    calendar.set_clocks()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(link.compare_clocks(30), 0.2)
    assert not link.current.replacing
    assert link.connections_made == 2
