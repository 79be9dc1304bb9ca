"""Clients keep their promises beside a hostile sender, or with a broker that lies."""

from __future__ import annotations

import asyncio
import io
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciphermq import Client, Inbox
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import MIB
from ciphermq.client.payloads.record import FileRecord
from ciphermq.client.peer_keys import key_cache
from ciphermq.client.receiving.consuming.deliveries import BrokerDelivery, ConsumerDeliveries
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.sealing.seal import ReceiverKey, seal
from ciphermq.errors import InternalError, NotFound, RemoteProtocolError, WaitTimeout
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.protocol.suites import Suite
from support.queues.broker import Broker
from support.queues.clients import Join
from support.security.adversary_kit import batch, enqueue, key_of
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

GROUP = "bob/jobs"


async def test_a_member_seals_to_the_key_that_it_has_seen_as_a_receiver(
    alice: Client, bob: Client
) -> None:
    await alice.register_key()
    await bob.groups.create(GROUP, ["alice"])
    (former,) = await alice._key_cache.keys([GROUP])
    await bob.groups.remove(GROUP, "alice")
    newest = await bob.groups.add(GROUP, "alice")
    await bob.sender(GROUP).send("to the new key")
    assert len(await alice.fetch(GROUP)) == 1
    (key,) = await alice._key_cache.keys([GROUP])
    assert key.key_id == newest.key_id != former.key_id


async def test_a_removal_counts_while_another_receivers_key_is_fetched(
    alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await alice.register_key()
    await bob.groups.create(GROUP, ["alice"])
    await bob._key_cache.keys([GROUP])
    fetch, removals = key_cache.client_record, []

    async def slow(*arguments: Any, **options: Any) -> Any:
        if not removals:
            removals.append(await bob.groups.remove(GROUP, "alice"))
        return await fetch(*arguments, **options)

    monkeypatch.setattr(key_cache, "client_record", slow)
    key, _ = await bob._key_cache.keys([GROUP, "alice"])
    assert key.key_id == removals[0].key_id


async def test_a_removed_member_speaks_for_no_group_once_the_new_record_was_seen(
    alice: Client, bob: Client, join: Join
) -> None:
    await (await join("admin")).register_key()
    await alice.register_key()
    await bob.groups.create(GROUP, ["admin", "alice"])
    assert await alice._key_cache.speaks_for("admin", GROUP)
    await bob.groups.remove(GROUP, "admin")
    await bob.sender(GROUP).send("to the new key")
    assert len(await alice.fetch(GROUP)) == 1
    assert not await alice._key_cache.speaks_for("admin", GROUP)


@pytest.mark.parametrize("kind", [WaitTimeout, InternalError])
async def test_an_invented_key_stops_no_receiver_that_cant_ask_its_broker(
    broker: Broker,
    alice: Client,
    bob: Client,
    monkeypatch: pytest.MonkeyPatch,
    kind: type[Exception],
) -> None:
    public = keys.public_bytes(Suite.X25519, keys.generate(Suite.X25519))
    invented = ReceiverKey("bob", keys.key_id(Suite.X25519, public), Suite.X25519, public)
    await enqueue(broker, "bob", batch("alice", alice.identity.signer, invented))

    async def unanswered(*_arguments: Any) -> None:
        monkeypatch.undo()
        raise kind("no answer")

    monkeypatch.setattr(key_cache.KeyCache, "record", unanswered)
    async with asyncio.timeout(TIMEOUT):
        while broker.engine.queue("dead.bob") is None:
            assert await bob.fetch() == []
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("contents", [(["one"], ["one"]), (["one"], ["other", "another"])])
async def test_two_batches_of_one_id_in_one_read_dont_both_pass_an_inbox(
    broker: Broker, alice: Client, bob: Client, tmp_path: Path, contents: tuple[list[str], ...]
) -> None:
    """A sender can use an id again once the broker has forgotten it, after ten minutes."""
    batch_id = ids.new_batch_id(now_ms())
    for texts in contents:
        sealed = seal(
            [OutgoingMessage(each.encode()) for each in texts],
            sender="alice",
            signer=alice.identity.signer,
            receivers=[key_of(bob.identity)],
            exchange="",
            routing_key="",
            batch_id=batch_id,
            created_ms=now_ms(),
        )
        await enqueue(broker, "bob", sealed)
    await alice.sender("bob").send("behind")
    with Inbox(tmp_path / "inbox") as inbox:
        async with bob.receiver(inbox=inbox, timeout=TIMEOUT) as receiver:
            got = [await receiver.next(), await receiver.next()]
            assert [each.text for each in got] == ["one", "behind"]
            for each in got:
                each.ack()


async def test_two_receivers_of_one_inbox_outlast_two_batches_of_one_id(
    broker: Broker, alice: Client, bob: Client, tmp_path: Path
) -> None:
    batch_id, key = ids.new_batch_id(now_ms()), key_of(bob.identity)
    with Inbox(tmp_path / "inbox") as inbox:
        receivers, got = [bob.receiver(inbox=inbox, limit=1, timeout=TIMEOUT) for _ in range(2)], []
        for receiver in receivers:
            await enqueue(
                broker, "bob", batch("alice", alice.identity.signer, key, batch_id=batch_id)
            )
            got.append(await receiver.next())
        for receiver, message in zip(receivers, got, strict=True):
            message.ack()
            await receiver.close()
    await broker.until(lambda _: broker.queue("bob") == (0, 0))


async def test_a_broker_may_give_two_deliveries_one_tag(alice: Client) -> None:
    ignored = dict.fromkeys(("ack", "requeue_later"), lambda *_arguments, **_options: None)
    got: list[BrokerDelivery] = []
    consumer = ConsumerDeliveries(SimpleNamespace(**ignored), on_delivery=got.append)
    one, other = (batch("alice", alice.identity.signer, key_of(alice.identity)) for _ in range(2))
    for sealed in (one, other):
        consumer.deliver(frames.DeliverFrame(1, 7, 0, False, 0, b"", b"", sealed))
    got[1].ack(1)
    consumer.deliver(frames.DeliverFrame(1, 8, 1, True, 0, b"", b"", one))
    assert consumer.held == {8: got[0]}


@pytest.mark.parametrize("result", [7, {}])
async def test_a_success_after_a_refusal_starts_no_consumer(alice: Client, result: object) -> None:
    connection = alice._context.connection.current
    started: list[object] = []
    sink = SimpleNamespace(started=lambda *arguments: started.append(arguments))
    consuming = asyncio.create_task(connection.consume("missing", "", 1, sink))
    await asyncio.sleep(0)
    (number,) = connection._consuming
    connection.on_frame(frames.Error(request=number, code=NotFound.code, message=""))
    connection.on_frame(frames.Ok(request=number, result=result))
    with pytest.raises(NotFound):
        await consuming
    assert not started


async def test_a_refused_payload_leaves_no_file(
    broker: Broker, alice: Client, bob: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await alice.sender("bob").send(bytes(2 * MIB))
    await alice.sender("bob").send("behind")
    read = broker.engine.read
    monkeypatch.setattr(broker.engine, "read", lambda owner, tag, _chunk: read(owner, tag, 1))
    async with bob.receiver(limit=1, max_payload=0, directory=tmp_path / "files") as messages:
        assert [message.text async for message in messages] == ["behind"]
    await broker.until(lambda _: not any((tmp_path / "files").iterdir()))


@pytest.mark.parametrize("row", [{}, {"messages_ready": -1}, {"messages_ready": 2**62}])
async def test_a_resumed_upload_checks_the_brokers_count_of_chunks(
    alice: Client, bob: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, row: dict[str, int]
) -> None:
    (file := tmp_path / "file").write_bytes(bytes(2 * MIB))
    close, request = FileRecord.close, alice._context.request
    monkeypatch.setattr(FileRecord, "close", lambda record, done: close(record, done=False))
    await alice.sender("bob").send_file(file)

    async def lie(kind: type[frames.Request], **members: Any) -> Any:
        return [row] if kind is frames.List else await request(kind, **members)

    monkeypatch.setattr(alice._context, "request", lie)
    with pytest.raises(RemoteProtocolError):
        await alice.sender("bob").send_file(file)


@pytest.mark.usefixtures("virtual_time")
async def test_a_failed_upload_does_not_wait_long_for_a_broker_that_ignores_its_deletion(
    alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    transport = type(alice._context.connection.current.transport)
    send, now, ignored_at = transport.send, asyncio.get_running_loop().time, []

    def drop_deletions(self: Any, frame: frames.Frame, **options: Any) -> None:
        if isinstance(frame, frames.Delete):
            ignored_at.append(now())
        else:
            send(self, frame, **options)

    class BrokenStream(io.BytesIO):
        def read(self, size: int) -> bytes:
            if self.tell() >= 3 * MIB:
                raise EOFError
            return super().read(size)

    monkeypatch.setattr(transport, "send", drop_deletions)
    with pytest.raises(EOFError):
        await alice.sender("bob").send_file(BrokenStream(bytes(5 * MIB)))
    assert now() - ignored_at[0] < alice._context.timeouts.request / 2
