"""How the tasks of an async `run` share their event loop."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq import Client, Message

pytestmark = pytest.mark.extended


async def test_more_slots_do_not_block_the_event_loop_for_longer(
    bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.client.receiving.calls.handler_tasks._LONGEST_BLOCK", -1)
    calls_per_pass = [0]

    async def handle(_message: Message) -> None:
        calls_per_pass[-1] += 1
        asyncio.get_running_loop().call_soon(calls_per_pass.append, 0)

    receiver = bob.receiver(limit=17)
    await bob.sender("bob").send_many(["x"] * 17)
    first = await receiver.next()  # the others are in the buffer now
    assert first is not None
    first.ack()
    await receiver.run(handle, concurrency=8)
    assert (max(calls_per_pass), sum(calls_per_pass)) == (1, 16)
