"""A receiver whose certificate key was replaced leaves the new key's messages to the new copy.

The conformance suite in `support.key_changes` has the usual deploy. These are the other routes.
"""

from __future__ import annotations

import asyncio

import pytest

from ciphermq import connect
from ciphermq._common import limits
from ciphermq.client.receiving.opening import unseal
from ciphermq.errors import KeyMissing
from support.queues.deployment import now_ms
from support.security.replaced_keys import change_key, copy_of
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

MAX_TRIES = 2


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(unseal, "GROUP_KEY_PAUSE", 0.01)


async def check_left_to_new_copy(url, old, new, queue):
    """Check that the old copy gets the queue's message more often than attempts are allowed."""
    async with connect(url, identity=new) as new_client:
        async with connect(url, identity=old) as old_client, old_client.receiver(queue) as receiver:
            receiving = asyncio.create_task(receiver.next())
            async with asyncio.timeout(TIMEOUT):
                while (await new_client.peek(queue))[0]["redeliveries"] <= 3 * MAX_TRIES:
                    await asyncio.sleep(0.01)
            assert not receiving.done()
            receiving.cancel()
            await asyncio.wait([receiving])
        async with new_client.receiver(queue) as receiver:
            assert (await asyncio.wait_for(anext(receiver), TIMEOUT)).text == "job"


@pytest.mark.parametrize("to", ["bob", "bob/team", "alice/team"])
async def test_waiting_for_the_new_copy_costs_no_attempt(
    broker, deployment, alice, tmp_path, caplog, to
):
    old, new = change_key(deployment, tmp_path)
    async with connect(broker.url, identity=new) as client:
        await client.register_key()
        await client.groups.create("bob/team", ["bob"])
        await alice.groups.create("alice/team", ["bob"])
        await client.declare_queue("bob/work", max_tries=MAX_TRIES)
        await client.sender(to, queue="bob/work").send("job")
    # The broker's record, and not the batch's signer, must tell the old copy of the new key.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(unseal.KeyReplacement, "note_signer", lambda *_: None)
        await check_left_to_new_copy(broker.url, old, new, "bob/work")
    assert "reject" not in caplog.text


async def test_an_own_job_waits_although_the_broker_has_the_old_record(
    broker, deployment, tmp_path, monkeypatch
):
    """A broker of an older release lets an old worker of such a release overwrite the record."""
    old, new = change_key(deployment, tmp_path)
    async with connect(broker.url, identity=new) as client:
        await client.register_key()
        await client.declare_queue("bob/work", max_tries=MAX_TRIES)
        await client.sender("bob", queue="bob/work").send("job")

    keys, record = broker.server.context.keys, old.make_key_record(now_ms() + 1000)
    with monkeypatch.context() as patch:
        patch.setattr(type(keys), "_has_later_key", lambda *_: False)
        await keys.put("bob", record, now_ms())
    assert await broker.catalog.get_key("bob") == record
    await check_left_to_new_copy(broker.url, old, new, "bob/work")


async def test_a_copy_that_lacks_only_a_newer_sealing_key_still_stops(broker, deployment, tmp_path):
    old = copy_of(deployment.identity("bob"), tmp_path / "old")
    async with connect(broker.url, identity=old) as old_client:
        await old_client._context.be_registered()
        async with connect(broker.url, identity=deployment.load("bob")) as client:
            await client.rotate_key()
            await client.sender("bob").send("job")
        with pytest.raises(KeyMissing) as raised:
            async with old_client.receiver() as receiver:
                await asyncio.wait_for(anext(receiver), TIMEOUT)
    assert "reject" not in str(raised.value)


@pytest.mark.parametrize("to", ["bob", "bob/team", "alice/team"])
async def test_an_exclusive_old_copy_keeps_the_order_for_its_standby(
    broker, deployment, alice, tmp_path, monkeypatch, caplog, to
):
    """A requeue with a delay would let the second message overtake the first."""
    monkeypatch.setattr(unseal, "GROUP_KEY_PAUSE", 3600)
    monkeypatch.setattr(unseal, "GROUP_RECORD_FRESH", 3600)
    old, new = change_key(deployment, tmp_path)
    async with connect(broker.url, identity=new) as new_client:
        await new_client.register_key()
        await new_client.groups.create("bob/team", ["bob"])
        await alice.groups.create("alice/team", ["bob"])
        await new_client.declare_queue("bob/work", max_tries=1)
        sender = new_client.sender(to, queue="bob/work")
        await sender.send("first")
        async with (
            connect(broker.url, identity=old) as old_client,
            old_client.receiver("bob/work", exclusive=True) as receiver,
        ):
            receiving = asyncio.create_task(receiver.next())
            await until_async(lambda: receiver.source.feed.buffered and not receiver.source.ready)
            assert "leaves the messages for that key" in caplog.text
            await sender.send("second")
            assert not receiving.done()
            receiving.cancel()
            await asyncio.wait([receiving])
        await sender.send("third")
        async with new_client.receiver("bob/work", exclusive=True) as receiver:
            for text in ("first", "second", "third"):
                assert (await asyncio.wait_for(anext(receiver), TIMEOUT)).text == text


async def test_a_kept_batch_is_renewed_before_its_ack_timeout(
    broker, deployment, tmp_path, monkeypatch
):
    """Each ack timeout would count as an attempt, and the last would make a dead letter."""
    monkeypatch.setattr(limits, "TOKEN_POLL", 3600)
    old, new = change_key(deployment, tmp_path)
    async with connect(broker.url, identity=new) as client:
        await client.register_key()
        await client.declare_queue("bob/work", ack_timeout_ms=1000)
        await client.sender("bob", queue="bob/work").send("job")
    async with (
        connect(broker.url, identity=old) as client,
        client.receiver("bob/work", exclusive=True) as receiver,
    ):
        feed, renewals = receiver.source.feed, []
        renew = feed.renew
        monkeypatch.setattr(feed, "renew", lambda: renewals.append(renew()))
        receiving = asyncio.create_task(receiver.next())
        await until_async(lambda: len(renewals) >= 4)
        assert not receiving.done()
        receiving.cancel()
        await asyncio.wait([receiving])
