"""`mallory` is a client of the same CA, at an honest broker without access rules."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from ciphermq import Client
from ciphermq.errors import AccessRefused, BadRequest
from ciphermq.protocol.cmq2 import frames
from ciphermq.server.storage.names import begin_recovery, write_names
from support.queues.broker import Broker
from support.security.adversary_kit import (
    FROM_ALICE,
    SECRET,
    Impostor,
    batch,
    key_of,
    key_record,
    publish,
    raw,
    received,
)
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


async def test_cant_read_anothers_inbox(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    for _ in range(2):
        await alice.sender("bob").send(SECRET)
    (message,) = await bob.fetch()
    message.reject("to the dead letters")
    await broker.until(lambda broker: broker.queue("dead.bob") == (1, 0))
    for queue in ("bob", "dead.bob"):
        async with asyncio.timeout(TIMEOUT):
            while not await bob.peek(queue):  # a dead letter shows once it is on the disk
                pass
        with pytest.raises(AccessRefused):
            await mallory.peek(queue)
    with pytest.raises(AccessRefused):  # it would get a copy of all that goes to Bob
        await mallory.bind("", "mallory", "bob")


async def test_cant_take_anothers_names_after_a_start_from_nothing(
    broker: Broker, bob: Client, mallory: Client, tmp_path: Path
) -> None:
    await bob.declare_queue("jobs")
    await bob.close()
    write_names([tmp_path / "names"], broker.server.context.lost_names.all_names())
    await broker.crash()
    shutil.rmtree(broker.settings.storage.directory)
    begin_recovery(broker.settings.storage.directory, [tmp_path / "names"])
    await broker.start()
    for name in ("bob", "jobs"):
        with pytest.raises(AccessRefused):
            await mallory.declare_queue(name)


async def test_cant_take_messages_out_of_anothers_inbox(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    await alice.sender("bob").send(SECRET)
    with pytest.raises(AccessRefused):
        await mallory.fetch("bob")
    with pytest.raises(AccessRefused):
        async with mallory.receiver("bob") as messages:
            await messages.next()
    with pytest.raises(AccessRefused):
        await mallory.declare_queue(
            "bob", ttl_ms=1, dead_letter_exchange="", dead_letter_key="mallory"
        )
    with pytest.raises(AccessRefused):
        await mallory.declare_queue("dead.bob")
    assert await received(broker, bob) == FROM_ALICE


async def test_cant_register_a_key_for_another(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    own, genuine = mallory.identity.signer, await bob.register_key()
    for record in (
        key_record("bob", own),
        key_record("bob", Impostor(bob.identity.signer, own)),
        key_record("bob", bob.identity.signer),  # signed by Bob, and never published
    ):
        for group in ("", "bob"):
            with pytest.raises((AccessRefused, BadRequest)):
                await mallory.ask(frames.KeyPut, record=record, group=group)
    assert await alice.ask(frames.KeyGet, client="bob") == genuine
    await mallory.ask(frames.KeyPut, record=key_record("mallory", own))


async def test_cant_publish_in_anothers_name(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    to = key_of(bob.identity)
    genuine = batch("alice", alice.identity.signer, to)
    for sealed in (batch("alice", mallory.identity.signer, to), genuine):
        assert await publish(broker, mallory.identity, sealed) == AccessRefused.code
    async with raw(broker.url, mallory.identity.ssl_context(), client="alice") as connection:
        answer = await connection.ask(frames.PublishFrame(1, True, genuine))
    assert (answer.code, broker.queue("bob")) == (AccessRefused.code, (0, 0))
    assert await publish(broker, alice.identity, genuine) == "confirmed"
    assert await received(broker, bob) == FROM_ALICE


async def test_cant_delete_or_purge_what_it_does_not_own(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    await bob.declare_queue("orders")
    await bob.declare_exchange("news")
    await bob.bind("news", "orders")
    await bob.groups.create("bob/jobs", ["mallory"])
    for to, queue in (("bob", "bob"), ("bob", "orders"), ("bob/jobs", "bob/jobs")):
        await alice.sender(to, queue=queue).send(SECRET)
        for attempt in (mallory.purge, mallory.delete_queue):
            with pytest.raises(AccessRefused):
                await attempt(queue)
        assert await bob.purge(queue) == 1
    with pytest.raises(AccessRefused):
        await mallory.delete_exchange("news")
    with pytest.raises(AccessRefused):
        await mallory.unbind("news", "orders")
    await bob.unbind("news", "orders")
    await bob.delete_exchange("news")
    await bob.delete_queue("orders")


async def test_cant_acknowledge_deliveries_of_another_connection(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    await alice.sender("bob").send(SECRET)
    async with raw(broker.url, bob.identity.ssl_context()) as holder:
        delivery = await holder.ask(frames.Fetch(request=1, queue="bob", messages=1))
        for frame in (
            frames.AckFrame(1, delivery.tag, b""),
            frames.Nack(request=1, tag=delivery.tag, bitmap=b"", requeue=False),
        ):
            async with raw(broker.url, mallory.identity.ssl_context()) as connection:
                await connection.ask(frame)
            assert broker.queue("bob") == (0, 1)
        assert (broker.counter("acks"), broker.counter("nacks")) == (1, 1)
        holder.transport.send(frames.AckFrame(1, delivery.tag, b""))
        await broker.until(lambda broker: broker.queue("bob") == (0, 0))


async def test_cant_send_its_dead_letters_into_anothers_queue(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    """Bob would get Alice's message a second time, with her signature."""
    assert broker.settings.access.foreign_dead_letters == "refuse"  # as `ciphermq init` writes it
    for target, ends_in in (("bob", "dead.to-bob"), ("mallory", "mallory")):
        queue = f"to-{target}"
        await mallory.declare_queue(queue, dead_letter_exchange="", dead_letter_key=target)
        await alice.sender(["bob", "mallory"], queue=queue).send(SECRET)
        (message,) = await mallory.fetch(queue)
        message.reject("to the dead letters")
        await broker.until(lambda broker, name=ends_in: broker.queue(name) == (1, 0))
    assert broker.queue("bob") == (0, 0)
