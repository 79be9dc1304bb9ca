"""A client waits for a redrive for as long as the redrive makes progress."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from ciphermq.errors import WaitTimeout
from ciphermq.server.engine.embedded import engine
from support.waiting import TIMEOUT

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("virtual_time")]

BATCHES = 5
REQUEST_TIMEOUT = 3.0


@pytest.mark.parametrize("stalls_at", [None, 0, 2])
async def test_a_slow_redrive_times_out_only_if_it_stalls(
    stalls_at, broker, alice, bob, monkeypatch
):
    async with bob.receiver() as messages:
        for _ in range(BATCHES):
            await alice.sender("bob").send("an order")
            (await messages.next()).reject("not-yet")
    steps, synced = itertools.count(), broker.engine._synced
    recovered = asyncio.Event()

    async def sync_slowly():
        if next(steps) == stalls_at:
            await recovered.wait()
        if not recovered.is_set():
            await asyncio.sleep(REQUEST_TIMEOUT / 3)
        await synced()

    connection = await bob._context.connection.wait_connected(TIMEOUT)
    monkeypatch.setattr(connection, "_timeout", REQUEST_TIMEOUT)
    monkeypatch.setattr(engine, "_REDRIVE_STEP", 1)
    monkeypatch.setattr(broker.engine, "_synced", sync_slowly)
    try:
        if stalls_at is None:
            assert await bob.redrive("dead.bob") == BATCHES
            assert broker.queue("bob") == (BATCHES, 0)
        else:
            with pytest.raises(WaitTimeout, match="REDRIVE"):
                await bob.redrive("dead.bob")
    finally:
        recovered.set()


async def test_new_dead_letters_do_not_prolong_a_stalled_redrive(broker, alice, bob, monkeypatch):
    recovered = asyncio.Event()

    async def stall(*_, **__):
        await recovered.wait()
        return 0

    connection = await bob._context.connection.wait_connected(TIMEOUT)
    monkeypatch.setattr(broker.engine, "redrive", stall)
    async with bob.receiver() as messages:

        async def add_dead_letter():
            await alice.sender("bob").send("an order")
            (await messages.next()).reject("not-yet")
            await asyncio.sleep(REQUEST_TIMEOUT / 3)

        await add_dead_letter()
        monkeypatch.setattr(connection, "_timeout", REQUEST_TIMEOUT)
        redrive = asyncio.create_task(bob.redrive("dead.bob"))
        for _ in range(BATCHES):
            await add_dead_letter()
        recovered.set()
        with pytest.raises(WaitTimeout, match="REDRIVE"):
            await redrive
