"""The queues that a move back leaves in RabbitMQ, and the messages that turn up in them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiormq
import pytest

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.move.check import check_alone, check_cluster, count_batches
from ciphermq.cluster.move.contents import JournalContents, read_topology
from ciphermq.cluster.move.outgoing import ClusterQueues
from ciphermq.cluster.move.payloads import PayloadsToCluster
from ciphermq.cluster.move.to_cluster import MoveToCluster
from ciphermq.cluster.move.to_journal import MoveToJournal
from ciphermq.errors import ClusterError, PreconditionFailed
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec
from ciphermq.server.broker.queues import QueueEntry
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.settings import DatabaseSection
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep
from cluster.helpers.rabbitmq_kit import options
from support.queues.engine_kit import SMALL, Payload, batch, publish, receive
from support.rabbit.rabbitmq import Vhost, wait_until
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended


class Engines:
    """A cluster and a journal, and whole moves between them."""

    def __init__(
        self, directory: Path, vhost: Vhost, topology: PostgresTopology, database: DatabaseSection
    ) -> None:
        self.options = options(vhost)
        self.database = database
        self._journal = directory / "journal"
        self._file = MoveFile(directory / "engine-move.json")
        self._url = vhost.node.url(vhost.name)
        self._topology = topology

    @asynccontextmanager
    async def cluster(self) -> AsyncIterator[RabbitEngine]:
        engine = RabbitEngine(self.options, self._topology)
        await engine.start()
        try:
            yield engine
        finally:
            await engine.stop()

    @asynccontextmanager
    async def embedded(self) -> AsyncIterator[EmbeddedEngine]:
        engine = EmbeddedEngine(self._journal, options=SMALL)
        await engine.start()
        try:
            yield engine
        finally:
            await engine.stop()

    @asynccontextmanager
    async def holding(self, *queues: str) -> AsyncIterator[None]:
        """Have a batch of each queue unacknowledged, which no count over AMQP shows."""
        async with aiormq.Connection(self._url) as connection:
            channel = await connection.channel()
            for name in queues:
                assert (await channel.basic_get(name)).body
            yield
        async with asyncio.timeout(TIMEOUT):
            while await count_batches(self.options, self.database) < len(queues):
                await asyncio.sleep(0.02)

    async def remove(self, *queues: str) -> None:
        """Delete queues in RabbitMQ, as an operator does."""
        async with aiormq.Connection(self._url) as connection:
            channel = await connection.channel()
            for name in queues:
                await channel.queue_delete(name)

    async def move_back(self) -> int:
        """Do what the command does; return how many messages have moved."""
        assert await check_alone(self.options, self.database)
        note, source = MoveNote(target="embedded"), ClusterQueues(self.options, self._topology)
        async with self.embedded() as engine:
            return await self._run(note, MoveToJournal(self._file, note, source, engine))

    async def move_to_cluster(self) -> int:
        """Move to RabbitMQ as the command does; return how many messages have moved."""
        await check_cluster(self.options, self.database, read_topology(self._journal))
        note, source = MoveNote(target="rabbitmq"), EmbeddedEngine(self._journal, options=SMALL)
        async with self.cluster() as engine:
            move = MoveToCluster(self._file, note, self._journal, source, engine, catalogs=None)
            return await self._run(note, move)

    async def move_back_only(self, queue: str) -> None:
        """Begin a move back, and stop it when one queue has moved, as reversing it does."""
        moved = asyncio.Event()

        class OneQueue(MoveToJournal):
            async def _move(self) -> None:
                await self._move_queue(queue)
                moved.set()

        note, source = MoveNote(target="embedded"), ClusterQueues(self.options, self._topology)
        async with self.embedded() as engine:
            move = OneQueue(self._file, note, source, engine)
            try:
                await move.start(lambda _: moved.set())
                await asyncio.wait_for(moved.wait(), TIMEOUT)
            finally:
                await move.stop()
            assert engine.queue(queue).messages_ready

    @asynccontextmanager
    async def moving_to_cluster(self) -> AsyncIterator[RabbitEngine]:
        """The cluster's engine while messages come."""
        note, source = MoveNote(target="rabbitmq"), EmbeddedEngine(self._journal, options=SMALL)
        failures: list[Exception] = []
        self._file.write(note)
        async with self.cluster() as engine:
            move = MoveToCluster(self._file, note, self._journal, source, engine, catalogs=None)
            try:
                await move.start(failures.append)
                yield engine
            finally:
                await move.stop()
        assert failures == []

    async def done(self) -> None:
        await until_async(
            lambda: (note := self._file.read()) is not None and note.complete, "the end"
        )

    async def _run(self, note: MoveNote, move: MoveToJournal | MoveToCluster) -> int:
        def now() -> MoveNote:
            return self._file.read() or note

        failures: list[Exception] = []
        self._file.write(note)
        try:
            await move.start(failures.append)
            await until_async(
                lambda: bool(failures) or now().step is MoveStep.DONE, "the move's end"
            )
        finally:
            await move.stop()
        assert failures == []
        return now().moved


@pytest.fixture
def engines(
    tmp_path: Path, vhost: Vhost, topology: PostgresTopology, database: DatabaseSection
) -> Engines:
    return Engines(tmp_path, vhost, topology, database)


async def test_what_rabbitmq_holds_comes_with_the_next_move(engines: Engines) -> None:
    """Also if its queue has changed meanwhile. A deleted queue comes back only for messages."""
    held, free = batch(), batch()
    async with engines.cluster() as cluster:
        for name in "q", "deleted", "empty":
            await cluster.declare_queue(QueueSpec(name, owner="ann"))
        await publish(cluster, held, free, batch("deleted"))
    async with engines.holding("q", "deleted"):
        assert await engines.move_back() == 1
        assert await count_batches(engines.options, engines.database) == 0
    async with engines.embedded() as engine:
        assert (await receive(engine, 1)).ids() == [free.header.batch_id]
        for name in "q", "deleted", "empty":
            await engine.delete_queue(name)
        await engine.declare_queue(QueueSpec("q", max_tries=3))
    assert await engines.move_back() == 2
    async with engines.embedded() as engine:
        assert (await receive(engine, 1)).ids() == [held.header.batch_id]
        assert {each.spec for each in engine.queues()} == {
            QueueSpec("q", max_tries=3),
            QueueSpec("deleted", owner="ann"),
        }


async def test_a_large_payload_waits_for_its_message(
    engines: Engines, topology: PostgresTopology
) -> None:
    payload, owner = Payload(), object()
    async with engines.cluster() as cluster:
        await cluster.declare_queue(QueueSpec("q"))
        parts = await payload.store(cluster, 2)
        await publish(cluster, payload.part(0, "q"))
    async with engines.holding("q"):
        assert await engines.move_back() == 0
    with pytest.raises(PreconditionFailed, match=r"'q'.*payload"):
        await engines.move_to_cluster()
    assert await engines.move_back() == 1
    assert await topology.payloads.read(payload.queue, 1) is None
    async with engines.embedded() as engine:
        (got,) = await engine.fetch("q", client="r", owner=owner, messages=1)
        for number, part in enumerate(parts, 1):
            assert bytes(await engine.read(owner, got.tag, number)) == bytes(part.sealed)


async def test_a_move_to_the_cluster_uses_leftovers_or_says_what_to_do(
    engines: Engines, topology: PostgresTopology
) -> None:
    held, free, changed = batch(), batch(), QueueSpec("changed", ttl_ms=60_000)
    async with engines.cluster() as cluster:
        await cluster.declare_exchange(ExchangeSpec("e", ExchangeType.FANOUT))
        for name in "q", "deleted", "changed":
            await cluster.declare_queue(QueueSpec(name))
            await cluster.bind(Binding("e", name))
        await publish(cluster, held, free)
    async with engines.holding("q"):
        await engines.move_back()
    async with engines.embedded() as engine:
        await engine.delete_queue("deleted")
        await engine.delete_queue("changed")
        await engine.declare_queue(changed)
    said = r"'changed'.*settings.*'deleted'.*deleted.*list_queues.*delete_queue"
    with pytest.raises(PreconditionFailed, match=said):
        await engines.move_to_cluster()
    await engines.remove("deleted", "changed")
    assert await engines.move_to_cluster() == 1
    assert await topology.leftovers() == set()
    async with engines.cluster() as cluster:
        assert {each.spec for each in cluster.queues()} == {QueueSpec("q"), changed}
        assert cluster.bindings() == [Binding("e", "q")]
        assert (await receive(cluster, 2)).ids() == [held.header.batch_id, free.header.batch_id]


async def test_a_delayed_message_outlasts_the_removal_of_its_queue(engines: Engines) -> None:
    async with engines.cluster() as cluster:
        await cluster.declare_queue(QueueSpec("q"))
        await publish(cluster, batch(due_ms=now_ms() + 600_000))
    async with engines.holding("ciphermq.delay.512"):
        assert await engines.move_back() == 0
    await engines.remove("q")
    assert await engines.move_back() == 1
    assert not await check_alone(engines.options, engines.database)


@pytest.mark.parametrize("ack_first", [False, True])
async def test_a_payload_of_two_queues_outlasts_a_reversal(
    engines: Engines, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch, ack_first: bool
) -> None:
    """`ack_first`: the message that stayed is acknowledged before the other one has returned."""
    payload, owner, may_return = Payload(), object(), asyncio.Event()
    before = PayloadsToCluster.before

    async def later(self: PayloadsToCluster, entry: QueueEntry, placed_ms: int) -> None:
        await may_return.wait()
        await before(self, entry, placed_ms)

    async def receive_whole(cluster: RabbitEngine, queue: str) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not (got := await cluster.fetch(queue, client="r", owner=owner, messages=1)):
                await asyncio.sleep(0.02)
            for number, part in enumerate(parts, 1):
                assert bytes(await cluster.read(owner, got[0].tag, number)) == bytes(part.sealed)
            await cluster.ack(owner, got[0].tag, None)
            while await topology.payloads.has_manifest(queue):
                await asyncio.sleep(0.02)
        await topology.payloads.clean(now_ms(), 0)

    monkeypatch.setattr(PayloadsToCluster, "before", later)
    async with engines.cluster() as cluster:
        await cluster.declare_exchange(ExchangeSpec("e", ExchangeType.FANOUT))
        for name in "moves", "stays":
            await cluster.declare_queue(QueueSpec(name))
            await cluster.bind(Binding("e", name))
        parts = await payload.store(cluster, 2)
        await publish(cluster, payload.part(0, exchange="e"))
    await engines.move_back_only("moves")
    async with engines.moving_to_cluster() as cluster:
        if ack_first:
            await receive_whole(cluster, "stays")
        may_return.set()
        await engines.done()
        if not ack_first:
            await receive_whole(cluster, "stays")
        await receive_whole(cluster, "moves")
        assert await topology.payloads.live() == []


async def test_the_check_finds_a_missing_permission_and_leaves_nothing(
    engines: Engines, vhost: Vhost
) -> None:
    user, nothing = f"user-of-{vhost.name}", JournalContents([], [], [])
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    as_user = options(vhost, user=user, password="secret")
    vhost.node.api("PUT", f"users/{user}", {"password": "secret", "tags": ""})
    for lacking in {"configure": ""}, {"write": ""}, {"read": ""}, {"write": "^(amq|ciphermq)"}:
        vhost.node.api("PUT", f"permissions/{vhost.quoted}/{user}", everything | lacking)
        with pytest.raises(ClusterError, match=f"set_permissions .*{user}"):
            await check_cluster(as_user, engines.database, nothing)
    vhost.node.api("PUT", f"permissions/{vhost.quoted}/{user}", everything)
    await check_cluster(as_user, engines.database, nothing)
    await asyncio.to_thread(wait_until, lambda: not vhost.counts())
