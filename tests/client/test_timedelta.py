"""A `timedelta` has the effect of its seconds."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

import ciphermq
from ciphermq import Client, Outbox
from ciphermq.client.sending.outgoing import due_ms, expiry_ms
from ciphermq.errors import UsageError, WaitTimeout

HOUR = timedelta(hours=1)
MOMENT = timedelta(milliseconds=1)


def test_ttl_and_delay_take_a_timedelta() -> None:
    assert (expiry_ms(5, HOUR), due_ms(5, HOUR, None)) == (3_600_005, 3_600_005)
    with pytest.raises(UsageError):
        expiry_ms(5, timedelta())
    with pytest.raises(UsageError):
        due_ms(5, -HOUR, None)


@pytest.mark.needs("zmq")
def test_zeromq_timeouts_take_a_timedelta() -> None:
    from ciphermq.zmq import Timeouts

    assert Timeouts(idle=HOUR, handshake=MOMENT) == Timeouts(idle=3600, handshake=0.001)


@pytest.mark.extended
async def test_a_client_takes_a_timedelta_for_its_durations(
    alice: Client, bob: Client, tmp_path: Path
) -> None:
    times = dict.fromkeys(
        ("wait", "connect_timeout", "request_timeout", "send_timeout", "close_timeout"), HOUR
    )
    async with ciphermq.connect(alice.url, identity=alice.identity, **times) as client:
        sender = client.sender("bob", ttl=2 * HOUR, timeout=HOUR)
        await sender.send("later", delay=HOUR)
        await sender.send(bytes(2 << 20))
        await sender.send_many(["many"], ttl=HOUR, delay=timedelta())
        with Outbox(tmp_path / "outbox", timeout=HOUR, plaintext=True) as outbox:
            outbox.add("stored", to="bob", ttl=HOUR)
            await client.drain(outbox, limit=HOUR)
        async with bob.receiver(limit=3, timeout=HOUR) as messages:
            assert [len(message.payload) async for message in messages] == [2 << 20, 4, 6]
        with pytest.raises(WaitTimeout):
            await client.request("bob", "anyone?", timeout=50 * MOMENT)
