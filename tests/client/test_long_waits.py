"""What takes long ends nothing: messages that wait, receivers that are offline, clocks that
jump."""

from __future__ import annotations

import sqlite3
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from ciphermq import Client, Inbox, Message, Outbox
from ciphermq._common import limits
from ciphermq.client.receiving.opening import unseal
from ciphermq.errors import ClockWrong, WaitTimeout
from ciphermq.identity.identity import KEY_RECORD_LIFETIME
from support.queues.broker import Broker
from support.queues.deployment import Deployment, now_ms
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

Join = Callable[..., Awaitable[Client]]
DAY_MS = limits.DAY * 1000


async def test_an_offline_receiver_can_be_sent_to(
    monkeypatch: pytest.MonkeyPatch, alice: Client, bob: Client
) -> None:
    """This holds as long as the receiver's certificate lasts, but for the days of the last
    renewal."""
    record = await bob.register_key()
    last = min(limits.CERTIFICATE_LIFETIME, KEY_RECORD_LIFETIME) - limits.DAY
    alice.identity.verifier.use_crl = lambda *_, **__: None  # type: ignore[method-assign]
    monkeypatch.setattr("ciphermq.crypto.pki.crl.RevocationList.check_current", lambda *_: None)
    verified = alice.identity.accept(record, "bob", now_ms() + last * 1000)
    assert verified.key_id == bob.identity.current_key.key_id


async def test_a_sender_is_warned_before_a_key_expires(
    monkeypatch: pytest.MonkeyPatch, alice: Client, bob: Client, caplog: pytest.LogCaptureFixture
) -> None:
    made_ms = now_ms() - 60 * DAY_MS  # senders warn in the last quarter of a record's life
    bob.identity.keys.new_record(bob.identity.signer, "bob", made_ms, now_ms() + 10 * DAY_MS)
    monkeypatch.setattr("ciphermq.identity.sealing_keys.KEY_RECORD_RENEWAL", 0)
    monkeypatch.setattr(bob.identity, "key_record", lambda _: _newest(bob))
    await bob.register_key()
    await alice.sender("bob").send(b"x")
    assert any("'bob'" in line and "9 days" in line for line in caplog.messages)


def _newest(client: Client) -> bytes:
    from ciphermq.identity.sealing_keys import read_record

    record = read_record(client.identity.keys.directory)
    assert record is not None
    return record


@pytest.mark.parametrize("off_ms", [-3_600_000, 3_600_000])
async def test_a_clock_that_jumps_sends_nothing_to_the_dead_letters(
    monkeypatch: pytest.MonkeyPatch,
    broker: Broker,
    deployment: Deployment,
    join: Join,
    alice: Client,
    bob: Client,
    tmp_path: Path,
    off_ms: int,
) -> None:
    """A new batch looks postdated if the clock jumps an hour back, and expired if it jumps
    ahead."""
    await alice.sender("bob", ttl=600).send(b"x")
    with monkeypatch.context() as patch, Inbox(tmp_path / "inbox.db") as inbox:
        for module in ("receiving.opening.unseal", "connection.broker_connection"):
            patch.setattr(f"ciphermq.client.{module}.now_ms", lambda: now_ms() + off_ms)
        receiver = await join("bob")
        with pytest.raises(ClockWrong):
            async with receiver.receiver(inbox=inbox, timeout=TIMEOUT) as messages:
                await messages.next()
        await receiver.close()
    assert unseal.now_ms() <= now_ms()
    async with bob.receiver(limit=1, timeout=TIMEOUT) as messages:
        assert [message.payload async for message in messages] == [b"x"]


async def test_a_full_disk_costs_no_delivery_attempts(
    monkeypatch: pytest.MonkeyPatch, alice: Client, bob: Client, tmp_path: Path
) -> None:
    monkeypatch.setattr("ciphermq.client.receiving.calls.handling.REQUEUE_PAUSE_INITIAL", 0.01)
    monkeypatch.setattr("ciphermq.client.receiving.calls.handling.REQUEUE_PAUSE_MAX", 0.01)
    own = sqlite3.connect(tmp_path / "app.db")
    own.execute("CREATE TABLE effects (x)")
    inbox, calls = Inbox(own), 0
    (pages,) = own.execute("PRAGMA page_count").fetchone()
    own.execute(f"PRAGMA max_page_count = {pages}")

    def work(message: Message) -> None:
        nonlocal calls
        calls += 1
        if calls == 2 * limits.MAX_TRIES:
            own.execute("PRAGMA max_page_count = 100000")
        with inbox.transaction(message) as db:
            db.execute("INSERT INTO effects VALUES (zeroblob(1000000))")
        receiver.stop()

    await alice.sender("bob").send(b"x")
    receiver = bob.receiver(inbox=inbox, timeout=TIMEOUT)
    await receiver.run(work)
    assert calls == 2 * limits.MAX_TRIES
    assert own.execute("SELECT count(*) FROM effects").fetchone() == (1,)
    own.close()


async def test_a_clock_that_jumps_loses_nothing_from_an_outbox(
    monkeypatch: pytest.MonkeyPatch, alice: Client, bob: Client, tmp_path: Path
) -> None:
    """The broker would permanently refuse a batch that was sealed with a future date."""
    monkeypatch.setattr("ciphermq.client.outbox.relay.relay.OUTBOX_HOLD", 0.05)
    await alice.sender("bob").send(b"while they agree")
    with Outbox(tmp_path / "outbox.db", plaintext=True) as outbox:
        async with alice.relay(outbox) as relay:
            with monkeypatch.context() as patch:
                for module in ("sending.sealing", "connection.broker_connection"):
                    patch.setattr(f"ciphermq.client.{module}.now_ms", lambda: now_ms() + 3_600_000)
                outbox.add(b"x", to="bob", ttl=600)
                await until_async(lambda: relay._active.paused.errors)
                with pytest.raises(WaitTimeout, match="3600 s ahead"):
                    await relay.drained(0.3)
                assert outbox.promised == 1
            await relay.drained(TIMEOUT)
        assert outbox.failed() == []
