"""What becomes of a journal's messages when they move to RabbitMQ."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.move.contents import count_messages, is_empty
from ciphermq.cluster.move.incoming import IncomingQueues
from ciphermq.cluster.move.outgoing import ClusterQueues
from ciphermq.cluster.move.to_cluster import MoveToCluster
from ciphermq.cluster.move.to_journal import MoveToJournal
from ciphermq.errors import ConflictingDuplicate, PreconditionFailed, ResourceLimit, Unavailable
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec
from ciphermq.server.broker.queues import QueueEntry
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.engine.embedded.outgoing import OutgoingQueues
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep
from cluster.helpers.rabbitmq_kit import options
from support.queues.engine_kit import (
    SMALL,
    Payload,
    batch,
    fetch,
    fetch_soon,
    publish,
    publish_at_last,
    receive,
)
from support.rabbit.rabbitmq import Vhost
from support.waiting import until_async

pytestmark = pytest.mark.extended


class Moves:
    """A journal and a cluster, and moves between them."""

    def __init__(self, directory: Path, vhost: Vhost, topology: PostgresTopology) -> None:
        self.journal = directory / "journal"
        self.file = MoveFile(directory / "engine-move.json")
        self.file.write(MoveNote(target="rabbitmq"))
        self.failures: list[Exception] = []
        self.move: MoveToCluster
        self._vhost = vhost
        self._topology = topology

    def embedded(self) -> EmbeddedEngine:
        return EmbeddedEngine(self.journal, options=SMALL)

    @property
    def note(self) -> MoveNote:
        note = self.file.read()
        assert note is not None
        return note

    @asynccontextmanager
    async def filled(self) -> AsyncIterator[EmbeddedEngine]:
        engine = self.embedded()
        await engine.start()
        yield engine
        await engine.stop()

    @asynccontextmanager
    async def moving(self) -> AsyncIterator[RabbitEngine]:
        """The cluster's engine while messages come."""
        engine = RabbitEngine(options(self._vhost), self._topology)
        await engine.start()
        try:
            move = self.move = MoveToCluster(
                self.file, self.note, self.journal, self.embedded(), engine, catalogs=None
            )
            try:
                await move.start(self.failures.append)
                yield engine
            finally:
                await move.stop()
        finally:
            await engine.stop()
        assert self.failures == []

    @asynccontextmanager
    async def partly_moved(self) -> AsyncIterator[RabbitEngine]:
        """The cluster's engine, while each queue that has begun waits after its first window."""
        move_entries = MoveToCluster._move_entries

        async def move_and_wait(move: MoveToCluster, entries: list[QueueEntry]) -> None:
            await move_entries(move, entries)
            await until_async(lambda: move._stopping or move._progress.finishing, "the stop")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MoveToCluster, "_move_entries", move_and_wait)
            async with self.moving() as engine:
                await until_async(lambda: self.note.moved > 0, "some messages")
                yield engine

    async def done(self) -> MoveNote:
        await until_async(lambda: self.note.step is MoveStep.DONE, "the end of the move")
        return self.note


@pytest.fixture
def moves(tmp_path: Path, vhost: Vhost, topology: PostgresTopology) -> Moves:
    return Moves(tmp_path, vhost, topology)


async def test_everything_moves_as_it_is(moves: Moves) -> None:
    sent = [batch(count=3) for _ in range(30)]
    lasting = batch("short", expires_ms=now_ms() + 3_600_000)
    async with moves.filled() as engine:
        await engine.declare_queue(QueueSpec("q", owner="ann", max_tries=7))
        await engine.declare_queue(QueueSpec("short", ttl_ms=7_200_000))
        await engine.declare_exchange(ExchangeSpec("e", ExchangeType.TOPIC, "ann"))
        await engine.bind(Binding("e", "q", "a.#"))
        await publish(engine, *sent, lasting)
        first, second, third = await engine.fetch("q", client="r", owner=moves, messages=9)
        await engine.ack(moves, first.tag, 0b101)
        await engine.nack(moves, second.tag, None, requeue=True, delay_ms=0)
        await engine.nack(moves, third.tag, None, requeue=False, reason="rejected", detail="why")
    assert await count_messages(moves.journal) == 3 * 30 + 1 - 2
    async with moves.moving() as engine:
        note = await moves.done()
        assert (note.moved, note.left, note.kept) == (3 * 30 + 1 - 2, 0, {})
        assert engine.queue("q").spec == QueueSpec("q", owner="ann", max_tries=7)
        assert engine.exchange("e") == ExchangeSpec("e", ExchangeType.TOPIC, "ann")
        assert engine.bindings() == [Binding("e", "q", "a.#")]
        consumer = await receive(engine, 29)
        assert consumer.ids() == [each.header.batch_id for each in [*sent[:2], *sent[3:]]]
        assert consumer.got[0].live == 0b010
        assert consumer.got[1].redeliveries == 1
        assert all(each.redelivered for each in consumer.got)
        dead = await fetch_soon(engine, "dead.q")
        assert (dead.batch_id, dead.dead.reason, dead.dead.detail) == (
            sent[2].header.batch_id,
            "rejected",
            "why",
        )
        (kept,) = await fetch(engine, "short")
        assert bytes(kept.sealed) == bytes(lasting.sealed)
        # What was published before the move is deduplicated.
        assert (await publish(engine, sent[5]))[0].duplicate
        with pytest.raises(ConflictingDuplicate):
            await publish(engine, batch(batch_id=sent[5].header.batch_id, filler=9))
    assert is_empty(moves.journal)


async def test_a_move_resumes(moves: Moves) -> None:
    sent = [batch() for _ in range(40)]
    async with moves.filled() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await engine.declare_queue(QueueSpec("gone"))
        await publish(engine, *sent)
    async with moves.partly_moved() as engine:
        await engine.delete_queue("gone")
        with pytest.raises(Unavailable, match="'q'"):
            await engine.delete_queue("q")
    assert moves.note.step is MoveStep.MOVING
    assert moves.note.left + moves.note.moved == len(sent)
    assert moves.note.left > 0
    async with moves.moving() as engine:
        newest = batch()
        await publish_at_last(engine, newest)
        await moves.done()
        assert engine.queue("gone") is None
        consumer = await receive(engine, len(sent) + 1)
        assert consumer.ids() == [each.header.batch_id for each in [*sent, newest]]


async def test_large_payloads_and_delayed_messages_follow(moves: Moves) -> None:
    whole, unfinished, later = Payload(), Payload(), batch()
    async with moves.filled() as engine:
        await engine.declare_exchange(ExchangeSpec("e", ExchangeType.FANOUT))
        for name in "p", "q":
            await engine.declare_queue(QueueSpec(name))
            await engine.bind(Binding("e", name))
        parts = await whole.store(engine, 3)
        await unfinished.store(engine, 2)
        due = type(later)(later.client, later.header, later.sealed, now_ms() + 4000)
        await publish(engine, whole.part(0, exchange="e"), due, batch())
    async with moves.moving() as engine:
        await moves.done()
        await publish_at_last(engine, unfinished.part(3))
        assert await unfinished.chunks(engine) == 3
        for name in "p", "q":
            owner = object()
            (got,) = await engine.fetch(name, client="r", owner=owner, messages=1)
            for number, part in enumerate(parts, 1):
                assert bytes(await engine.read(owner, got.tag, number)) == bytes(part.sealed)
            await engine.ack(owner, got.tag, None)
        await whole.gone(engine)
        assert (await moves.done()).kept == {}
        consumer = await receive(engine, 2)
        assert consumer.ids()[1] == later.header.batch_id
    assert is_empty(moves.journal)


@pytest.mark.parametrize("delayed", [False, True])
async def test_a_moved_queue_keeps_its_pause_and_its_keys(moves: Moves, delayed: bool) -> None:
    async with moves.filled() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await engine.set_paused("q", paused=True)
        await publish(engine, sent := batch(due_ms=now_ms() + 600_000 if delayed else 0))
    async with moves.moving() as engine:
        assert engine.queue("q").spec.paused
        await moves.done()
        if delayed:  # it waits in a delay queue, which a survey doesn't inspect
            assert not (await engine.oldest_sealed(["q"], 0))[0].complete
        else:
            assert (await engine.oldest_sealed(["q"], 0))[0].complete
            await engine.set_paused("q", paused=False)
            assert (await receive(engine, 1)).ids() == [sent.header.batch_id]


async def test_delayed_messages_move_at_once_and_none_comes_early(
    moves: Moves, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.cluster.move.to_cluster._WINDOW", 8)
    next_week = now_ms() + 7 * 86_400_000
    async with moves.filled() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, *(batch(due_ms=next_week) for _ in range(150)))
        await publish(engine, soon := batch(due_ms=now_ms() + 3000))
    async with moves.moving() as engine:
        assert (await moves.done()).moved == 151
        assert is_empty(moves.journal)
        assert (await receive(engine, 1)).ids() == [soon.header.batch_id]
        assert now_ms() >= soon.due_ms
        assert (await engine._declarations.exact_counts(f"ciphermq.delay.{2**19}")).batches == 150


async def test_a_queue_may_change_while_its_delayed_messages_wait(moves: Moves) -> None:
    async with moves.filled() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, batch(due_ms=now_ms() + 600_000))
    with pytest.MonkeyPatch.context() as patch:
        # Earlier releases leave delayed messages in the journal.
        patch.setattr(OutgoingQueues, "release_delayed", lambda _: False)
        async with moves.moving() as engine:
            await engine.delete_queue("q")
            await engine.declare_queue(QueueSpec("q", max_tries=3))
    async with moves.moving() as engine:
        assert engine.queue("q").spec.max_tries == 3
        assert (await moves.done()).moved == 1


async def test_a_full_queue_changes_no_order(
    moves: Moves, vhost: Vhost, topology: PostgresTopology
) -> None:
    spec = QueueSpec("q", max_messages=50)
    before, sent = [batch() for _ in range(45)], [batch() for _ in range(45)]
    cluster = RabbitEngine(options(vhost), topology)
    await cluster.start()
    await cluster.declare_queue(spec)
    await publish(cluster, *before)
    await cluster.stop()
    async with moves.filled() as engine:
        await engine.declare_queue(spec)
        await publish(engine, *sent)
    async with moves.moving() as engine:
        await until_async(lambda: "full" in moves.note.reason, "a full queue")
        consumer = await receive(engine, len(before) + len(sent))
        assert consumer.ids() == [each.header.batch_id for each in [*before, *sent]]


async def test_a_queue_with_few_bytes_moves_on_together_after_a_restart(moves: Moves) -> None:
    spec = QueueSpec("q", max_bytes=100_000_000)
    async with moves.filled() as engine:
        await engine.declare_queue(spec)
        await publish(engine, *(batch() for _ in range(40)))
    async with moves.partly_moved():
        assert 0 < moves.note.left < 40
    assert moves.note.roomy == ["q"]
    before = moves.note.moved
    async with moves.moving() as engine:
        await until_async(lambda: moves.note.moved > before, "some more")
        assert await engine.incoming.capacity(spec, 256) == 256
        assert (await moves.done()).roomy == []


async def test_a_move_is_reversed_between_queues(
    moves: Moves, vhost: Vhost, topology: PostgresTopology
) -> None:
    names = [f"q{number:02}" for number in range(6)]
    sent = {name: [batch(name) for _ in range(20)] for name in names}
    async with moves.filled() as engine:
        for name in names:
            await engine.declare_queue(QueueSpec(name))
            await publish(engine, *sent[name])
    async with moves.partly_moved():
        await moves.move.finish_queues()
    moves.file.write(MoveNote(target="embedded"))
    over = {name: count for name, count in vhost.counts().items() if name in names and count}
    assert set(over.values()) == {20}
    assert len(over) < len(names)
    async with moves.filled() as engine:
        back = MoveToJournal(
            moves.file, moves.note, ClusterQueues(options(vhost), topology), engine
        )
        await back.start(moves.failures.append)
        await moves.done()
        for name in names:
            consumer = await receive(engine, 20, queue=name)
            assert consumer.ids() == [each.header.batch_id for each in sent[name]]
        await back.stop()


async def test_a_queue_of_somebody_else_is_not_taken(
    moves: Moves, topology: PostgresTopology
) -> None:
    async with moves.filled() as engine:
        await engine.declare_queue(QueueSpec("q", owner="ann"))
        await publish(engine, batch())
    await topology.start()
    await topology.add(QueueSpec("q", owner="bob"))
    with pytest.raises(PreconditionFailed, match=r"'q'.*'bob'"):
        async with moves.moving():
            pass
    assert moves.note.step is MoveStep.ASKED
    assert await count_messages(moves.journal) == 1


async def test_an_update_and_the_reasons_of_dead_letters_move_along(moves: Moves) -> None:
    declared = QueueSpec("q", max_messages=50)
    async with moves.filled() as engine:
        await engine.declare_queue(declared)
        await engine.update_queue("q", {"max_messages": 99})
        await publish(engine, batch(count=20))
        (got,) = await engine.fetch("q", client="r", owner=moves, messages=1)
        for index in range(20):
            await engine.nack(moves, got.tag, 1 << index, requeue=False, detail=str(index))
    async with moves.moving() as engine:
        await moves.done()
        assert (await engine.declare_queue(declared)).spec.max_messages == 99
        assert len(await engine.peek("dead.q", batches=20)) == 1
        dead = await fetch(engine, "dead.q", 20)
        assert [(each.live, each.dead.detail) for each in dead] == [
            (1 << index, str(index)) for index in range(20)
        ]


async def test_a_batch_that_cannot_move_is_reported_as_a_loss_even_after_a_stop(
    moves: Moves, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def too_large(*_: object) -> None:
        raise ResourceLimit("the batch is too large")

    async def database_down() -> None:
        raise Unavailable("the database is down")

    async with moves.filled() as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, batch(count=3))
    monkeypatch.setattr(IncomingQueues, "put", too_large)
    with monkeypatch.context() as patch:
        patch.setattr(topology.losses, "add", database_down)
        async with moves.moving():
            await until_async(lambda: "the database is down" in moves.note.reason)
    assert moves.note.step is MoveStep.MOVING
    assert not await topology.losses.last()
    async with moves.moving():
        assert (await moves.done()).kept == {"q": 3}
    assert await topology.losses.last()
