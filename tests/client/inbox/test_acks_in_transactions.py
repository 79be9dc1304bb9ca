"""An `ack()` inside `inbox.transaction` waits for the end of that transaction."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

from ciphermq import Client, Inbox
from ciphermq.client.receiving import acks
from support.queues.broker import Broker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("how", ["fetch", "receiver"])
async def test_a_message_that_came_through_no_inbox_outlives_a_rollback(
    broker: Broker, alice: Client, bob: Client, tmp_path: Path, how: str
) -> None:
    await bob.register_key()
    await alice.sender("bob").send("x")
    receiver = bob.receiver(timeout=TIMEOUT)
    with Inbox(tmp_path / "inbox") as inbox:
        message = (await bob.fetch())[0] if how == "fetch" else await anext(receiver)
        with suppress(ZeroDivisionError), inbox.transaction(message):
            message.ack()
            raise ZeroDivisionError
        assert not message.settled
        message.release()
        again = await anext(receiver)
        with inbox.transaction(again):
            again.ack()
        assert again.id == message.id
        await broker.reaches("bob", 0, 0)
    await receiver.close()


async def test_an_ack_does_not_commit_earlier_ones_inside_the_transaction(
    broker: Broker, alice: Client, bob: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite can't begin that commit there: `ack` would raise, and roll the effect back."""
    monkeypatch.setattr(acks, "_FLUSHED_TOGETHER", 2)
    await bob.register_key()
    for text in ("ignored", "handled"):
        await alice.sender("bob").send(text)
    with Inbox(tmp_path / "inbox") as inbox:
        async with bob.receiver(inbox=inbox, timeout=TIMEOUT) as receiver:
            ignored, handled = await receiver.next(), await receiver.next()
            assert ignored is not None
            assert handled is not None
            ignored.ack()
            with inbox.transaction(handled):
                handled.ack()
            await broker.reaches("bob", 0, 0)
