"""The manual's tables of failures hold when a second receiver consumes the same queue."""

from __future__ import annotations

import asyncio
import errno
import os
from contextlib import suppress
from pathlib import Path

import pytest

from ciphermq import Client, Receiver
from ciphermq.errors import StoreError
from support.queues.broker import Broker
from support.queues.clients import Join

pytestmark = pytest.mark.extended

MIB = 1 << 20


@pytest.mark.usefixtures("short_backoff")
@pytest.mark.parametrize(
    ("end", "fate"),
    [
        ("exception", "attempt"),
        ("cancellation", "requeued"),
        ("break", "attempt"),
        ("ack and break", "acked"),
        ("stop", "acked"),
    ],
)
async def test_the_other_receiver_gets_what_a_block_leaves(
    broker: Broker, alice: Client, bob: Client, join: Join, end: str, fate: str
) -> None:
    """The queue allows one attempt, so a counted attempt makes a dead letter."""
    await bob.declare_queue("work", max_tries=1)
    await bob.sender("bob", queue="work").send_many([b"current", b"prefetched"])
    has_message, may_end = asyncio.Event(), asyncio.Event()

    async def work() -> None:
        async with bob.receiver("work") as messages:
            async for message in messages:
                has_message.set()
                await may_end.wait()
                if end == "exception":
                    raise ValueError("fails")
                if end == "ack and break":
                    message.ack()
                if end != "stop":
                    break
                messages.stop()

    first = asyncio.create_task(work())
    await has_message.wait()
    expected = [b"current", b"prefetched"] if fate == "requeued" else [b"prefetched"]
    async with (await join("bob")).receiver("work", limit=len(expected)) as other:
        await broker.until(lambda _: broker.consumers == 2)
        _ = first.cancel() if end == "cancellation" else may_end.set()
        with suppress(ValueError, asyncio.CancelledError):
            await first
        assert [message.payload async for message in other] == expected
    await broker.holds("work", 0, 0)
    if fate == "attempt":
        await broker.holds("dead.work", 1, 0)


@pytest.mark.parametrize("fault", ["cut", "restart", "full disk"])
async def test_one_of_two_receivers_gets_a_large_payload_whole(
    broker: Broker,
    alice: Client,
    bob: Client,
    join: Join,
    fault: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The receivers share their directory. The fault strikes during the third chunk."""
    data, writes, pwrite = os.urandom(24 * MIB), [], os.pwrite

    def write(descriptor: int, chunk: bytes, at: int) -> int:
        if any(os.path.samestat(os.fstat(descriptor), each.stat()) for each in to.glob("*")):
            writes.append(at)
            if fault == "full disk" and len(writes) == 3:
                raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, chunk, at)

    async def take(receiver: Receiver) -> bytes | None:
        async with receiver:
            if (message := await receiver.next()) is None:
                return None
            content = message.file.read_bytes()
            message.ack()
            for each in receivers:
                each.stop()
            return content

    to = tmp_path / "to"
    monkeypatch.setattr(os, "pwrite", write)
    receivers = [each.receiver(max_payload=0, directory=to) for each in (bob, await join("bob"))]
    taking = asyncio.gather(*map(take, receivers), return_exceptions=True)
    await broker.until(lambda _: broker.consumers == 2)
    await alice.sender("bob").send(data)
    await broker.until(lambda _: len(writes) >= 3)
    if fault == "cut":
        broker.cut()
    elif fault == "restart":
        await broker.restart()
    results = await taking
    assert sum(each == data for each in results) == 1
    assert any(isinstance(each, StoreError) for each in results) == (fault == "full disk")
