"""What becomes of a cluster's messages when they move to a journal."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from ciphermq._common import extensions
from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.move import to_journal
from ciphermq.cluster.move.outgoing import ClusterQueues
from ciphermq.cluster.move.queue_reading import QueueReading
from ciphermq.cluster.move.to_journal import MoveToJournal
from ciphermq.errors import NoSpace, NotInstalled, PreconditionFailed
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep
from cluster.helpers.rabbitmq_kit import options
from support.queues.engine_kit import (
    SMALL,
    Payload,
    batch,
    consume,
    fetch,
    fetch_soon,
    publish,
    publish_at_last,
    receive,
    v1_message,
)
from support.rabbit.rabbitmq import Vhost
from support.waiting import until_async

pytestmark = pytest.mark.extended


class Moves:
    """A cluster and a journal, and moves between them."""

    def __init__(self, directory: Path, vhost: Vhost, topology: PostgresTopology) -> None:
        self.journal = directory / "journal"
        self.file = MoveFile(directory / "engine-move.json")
        self.file.write(MoveNote(target="embedded"))
        self.failures: list[Exception] = []
        self._vhost = vhost
        self._topology = topology

    @property
    def note(self) -> MoveNote:
        note = self.file.read()
        assert note is not None
        return note

    @asynccontextmanager
    async def cluster(self) -> AsyncIterator[RabbitEngine]:
        engine = RabbitEngine(options(self._vhost), self._topology)
        await engine.start()
        yield engine
        await engine.stop()

    @asynccontextmanager
    async def embedded(self, *, moving: bool = True) -> AsyncIterator[EmbeddedEngine]:
        """The embedded engine, while messages come."""
        engine = EmbeddedEngine(self.journal, options=SMALL)
        await engine.start()
        try:
            if not moving:
                yield engine
                return
            source = ClusterQueues(options(self._vhost), self._topology)
            move = MoveToJournal(self.file, self.note, source, engine)
            try:
                await move.start(self.failures.append)
                yield engine
            finally:
                await move.stop()
        finally:
            await engine.stop()
        assert self.failures == []

    async def done(self) -> None:
        await until_async(lambda: self.note.step is MoveStep.DONE, "the end of the move")


@pytest.fixture
def moves(tmp_path: Path, vhost: Vhost, topology: PostgresTopology) -> Moves:
    return Moves(tmp_path, vhost, topology)


async def test_everything_moves_back_as_it_is(moves: Moves, vhost: Vhost) -> None:
    sent = [batch(count=3) for _ in range(30)]
    lasting = batch("short", expires_ms=now_ms() + 3_600_000)
    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q", owner="ann", max_tries=7))
        await engine.declare_queue(QueueSpec("short", ttl_ms=7_200_000))
        await engine.declare_exchange(ExchangeSpec("e", ExchangeType.TOPIC, "ann"))
        await engine.bind(Binding("e", "q", "a.#"))
        await publish(engine, *sent, lasting)
        (first,) = await engine.fetch("q", client="r", owner=moves, messages=3)
        await engine.nack(moves, first.tag, None, requeue=False, reason="rejected", detail="why")
    async with moves.embedded() as engine:
        await moves.done()
        assert (moves.note.moved, moves.note.left) == (3 * 30 + 1, 0)
        assert engine.queue("q").spec == QueueSpec("q", owner="ann", max_tries=7)
        assert engine.exchange("e") == ExchangeSpec("e", ExchangeType.TOPIC, "ann")
        assert engine.bindings() == [Binding("e", "q", "a.#")]
        assert (await publish(engine, sent[5]))[0].duplicate
    assert not any(vhost.counts().values())
    async with moves.embedded(moving=False) as engine:  # all of it is on the disk
        assert engine.queue("q").messages_ready == 3 * 29
        consumer = await receive(engine, 29)
        assert consumer.ids() == [each.header.batch_id for each in sent[1:]]
        dead = await fetch_soon(engine, "dead.q")
        assert (dead.batch_id, dead.dead.detail) == (sent[0].header.batch_id, "why")
        (kept,) = await fetch(engine, "short")
        assert bytes(kept.sealed) == bytes(lasting.sealed)


async def test_delayed_messages_move_back_before_they_are_due(moves: Moves, vhost: Vhost) -> None:
    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, batch(due_ms=now_ms() + 600_000), batch(due_ms=now_ms() + 9000))
        await engine.set_paused("q", paused=True)
    async with moves.embedded() as engine:
        assert not (await engine.oldest_sealed(["q"], 0))[0].complete
        await moves.done()
        assert (await engine.oldest_sealed(["q"], 0))[0].complete
        assert engine.queue("q").spec.paused
        assert engine.outgoing.delayed() == 2
    assert not any(vhost.counts().values())


async def test_large_payloads_move_back(
    moves: Moves, vhost: Vhost, topology: PostgresTopology
) -> None:
    whole, unfinished, owner = Payload(), Payload(), object()
    async with moves.cluster() as engine:
        await engine.declare_exchange(ExchangeSpec("e", ExchangeType.FANOUT))
        for name in "p", "q":
            await engine.declare_queue(QueueSpec(name))
            await engine.bind(Binding("e", name))
        parts = await whole.store(engine, 3)
        await unfinished.store(engine, 2)
        await publish(engine, whole.part(0, exchange="e"))
    async with moves.embedded() as engine:
        await publish_at_last(engine, unfinished.part(3))
        await moves.done()
        assert await unfinished.chunks(engine) == 3
        assert await topology.payloads.live() == []
        (got,) = await engine.fetch("p", client="r", owner=owner, messages=1)
        await engine.ack(owner, got.tag, None)
    async with moves.embedded(moving=False) as engine:  # all of it is on the disk
        (got,) = await engine.fetch("q", client="r", owner=owner, messages=1)
        for number, part in enumerate(parts, 1):
            assert bytes(await engine.read(owner, got.tag, number)) == bytes(part.sealed)
        await engine.ack(owner, got.tag, None)
        await whole.gone(engine)


async def test_a_move_back_resumes(moves: Moves) -> None:
    store, stored = MoveToJournal._store, asyncio.Event()

    async def store_and_wait(self: MoveToJournal, name: str, found: list[Any]) -> None:
        await store(self, name, found)
        stored.set()
        await until_async(lambda: self._stopping, "the stop")

    sent = [batch() for _ in range(40)]
    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, *sent)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MoveToJournal, "_store", store_and_wait)
        async with moves.embedded():  # stopped before anything has moved
            pass
        stored.clear()
        async with moves.embedded():
            await stored.wait()
    assert moves.note.step is MoveStep.MOVING
    assert 0 < moves.note.moved < len(sent)
    async with moves.embedded() as engine:
        newest = batch()
        await publish_at_last(engine, newest)
        await moves.done()
        consumer = await receive(engine, len(sent) + 1)
        assert consumer.ids() == [each.header.batch_id for each in [*sent, newest]]


async def test_rabbitmq_keeps_what_the_journal_could_not_store(
    moves: Moves, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, errors = MoveToJournal._store, [NoSpace("the disk is full")]

    async def fail_once(self: MoveToJournal, name: str, found: list[Any]) -> None:
        if errors:
            raise errors.pop()
        await store(self, name, found)

    monkeypatch.setattr(MoveToJournal, "_store", fail_once)
    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, batch(), batch(), batch())
    async with moves.embedded() as engine:
        await moves.done()
        assert (errors, engine.queue("q").messages_ready) == ([], 3)


async def test_what_expires_meanwhile_is_not_lost(
    moves: Moves, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(to_journal, "_SETTLE_TIME", 1.0)
    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q"))
        expires_ms, sent = now_ms() + 3000, 0
        while not sent or (sent < 1000 and now_ms() < expires_ms - 1500):
            await publish(engine, *(batch(expires_ms=expires_ms) for _ in range(250)))
            sent += 250
    await asyncio.sleep((expires_ms - now_ms()) / 1000 - 0.3)
    async with moves.embedded() as engine:
        await moves.done()
        assert moves.note.left == 0
        await until_async(lambda: engine.queue("dead.q") is not None, "dead letters")
        await until_async(lambda: engine.queue("dead.q").messages_ready >= sent, "all of them")


async def test_other_servers_must_have_stopped(
    moves: Moves, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(to_journal, "_DISCONNECT_TIMEOUT", 0.1)
    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q"))
        with pytest.raises(PreconditionFailed, match=r"^1 other"):
            async with moves.embedded():
                pass
        assert moves.note.step is MoveStep.ASKED


async def test_a_queue_may_change_before_a_move_back_resumes(moves: Moves) -> None:
    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, batch())
    async with moves.embedded(moving=False) as engine:
        await engine.declare_queue(QueueSpec("q", max_tries=3))
    moves.file.write(MoveNote(target="embedded", step=MoveStep.MOVING))
    async with moves.embedded() as engine:
        await receive(engine, 1)
        assert engine.queue("q").spec.max_tries == 3


async def test_a_move_that_has_begun_waits_for_other_servers(
    moves: Moves, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(to_journal, "_DISCONNECT_TIMEOUT", 0.1)
    moves.file.write(MoveNote(target="embedded", step=MoveStep.MOVING))
    async with moves.cluster() as other:
        await other.declare_queue(QueueSpec("q"))
        await publish(other, batch())
        async with moves.embedded():
            await until_async(lambda: "1 other" in moves.note.reason, "the reason")
    async with moves.embedded() as engine:
        await moves.done()
        await receive(engine, 1)


async def test_a_server_that_is_started_meanwhile_loses_nothing(
    moves: Moves, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(to_journal, "_DISCONNECT_TIMEOUT", 0.1)
    monkeypatch.setattr(to_journal, "_SETTLE_TIME", 3600.0)
    read_expired, emptied, started = MoveToJournal._read_expired, asyncio.Event(), asyncio.Event()

    async def wait_for_the_other(self: MoveToJournal) -> None:
        """A server that starts during a reading takes its mark, which gives another refusal."""
        emptied.set()
        await started.wait()
        await read_expired(self)

    monkeypatch.setattr(MoveToJournal, "_read_expired", wait_for_the_other)
    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q"))
    async with moves.embedded() as engine:
        await emptied.wait()
        async with moves.cluster() as other:
            started.set()
            await publish(other, batch())
            await consume(other)
            await until_async(lambda: "1 other" in moves.note.reason, "a refusal")
        monkeypatch.setattr(to_journal, "_SETTLE_TIME", 0.0)
        await moves.done()
        await receive(engine, 1)


async def test_an_update_and_the_reasons_of_dead_letters_move_along(moves: Moves) -> None:
    declared = QueueSpec("q", max_messages=50)
    async with moves.cluster() as engine:
        await engine.declare_queue(declared)
        await engine.update_queue("q", {"max_messages": 30})
        await publish(engine, batch(count=20))
        (got,) = await engine.fetch("q", client="r", owner=moves, messages=1)
        for index in range(20):
            await engine.nack(moves, got.tag, 1 << index, requeue=False, detail=str(index))
    async with moves.embedded() as engine:
        await moves.done()
        assert (await engine.declare_queue(declared)).spec.max_messages == 30
        assert len(await engine.peek("dead.q", batches=20)) == 1
        dead = await fetch(engine, "dead.q", 20)
        assert [(each.live, each.dead.detail) for each in dead] == [
            (1 << index, str(index)) for index in range(20)
        ]


@pytest.mark.needs("v1")
async def test_without_its_extension_a_message_of_1x_stays_and_duplicates_nothing(
    moves: Moves, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent, read = [batch(), v1_message("m-1")], QueueReading.next

    async def read_both(self: QueueReading) -> object:
        await until_async(lambda: self._queue != "q" or len(self._arrived) >= len(sent), "both")
        return await read(self)

    async with moves.cluster() as engine:
        await engine.declare_queue(QueueSpec("q"))
        for each in sent:
            await publish(engine, each)
    with monkeypatch.context() as patch:
        patch.setattr(extensions, "registrations", dict)
        patch.setattr(QueueReading, "next", read_both)
        async with moves.embedded() as engine:
            await until_async(lambda: bool(moves.failures), "the failure")
            assert isinstance(moves.failures.pop(), NotInstalled)
    async with moves.embedded() as engine:
        await moves.done()
        assert engine.queue("q").messages_ready == len(sent)
