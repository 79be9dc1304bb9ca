"""The engine on a cluster of three nodes, of which one or two are killed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack

import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import ClusterOptions, RabbitEngine
from ciphermq.cluster.engine.nodes import connections
from ciphermq.errors import Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.testing.rabbitmq import USER, RabbitNode
from support.queues.engine_kit import batch, consume, publish
from support.rabbit.rabbitmq import disable_republishing, require_rabbitmq
from support.waiting import TIMEOUT, until_async

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.extended]


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[RabbitNode]]:
    require_rabbitmq()
    directory = tmp_path_factory.mktemp("nodes")
    with ExitStack() as stack:
        first = stack.enter_context(RabbitNode(directory / "one", "one"))
        others = [RabbitNode(directory / name, name, beside=first) for name in ("two", "three")]
        for node in others:
            stack.callback(node.stop)
            node.launch()
        for node in others:
            node.wait_until_ready()
        yield [first, *others]


@pytest.fixture
def nodes(started: list[RabbitNode]) -> list[RabbitNode]:
    """The module's nodes, all running again."""
    start_again([node for node in started if not node.running])
    return started


def start_again(nodes: list[RabbitNode]) -> None:
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_until_ready()


@pytest.fixture
async def engine(
    nodes: list[RabbitNode], topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[RabbitEngine]:
    """An engine that declares at the first node, its queues' leader, and reads at the second."""
    where = tuple(("127.0.0.1", node.port) for node in nodes)
    found = RabbitEngine(ClusterOptions(where, user=USER, password=nodes[0].password), topology)
    monkeypatch.setattr(connections.random, "randrange", lambda _: 0)
    disable_republishing(monkeypatch)
    await found.start()
    # The second node may just have restarted. If it has failed the check at the engine's start, or
    # is slow to answer, the engine would read at another node.
    found._pool.avoided.clear()
    monkeypatch.setattr(connections, "_HEAD_START", 60.0)
    for connection in found._pool._users:
        connection._next = 1
    yield found
    await found.stop()


async def test_nothing_is_confirmed_without_a_majority_and_nothing_is_lost(
    nodes: list[RabbitNode], topology: PostgresTopology
) -> None:
    timeout, loop = 5.0, asyncio.get_running_loop()
    where = ClusterOptions(
        (("127.0.0.1", nodes[0].port),), user=USER, password=nodes[0].password, timeout=timeout
    )
    before, doubtful, after = [batch() for _ in range(5)], batch(), batch()
    async with AsyncExitStack() as stack:
        engine = RabbitEngine(where, topology)
        await engine.start()
        stack.push_async_callback(engine.stop)
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, *before)
        for node in nodes[1:]:
            await asyncio.to_thread(node.kill)

        began = loop.time()
        with pytest.raises(Unavailable, match=r"confirmed.* 5 s"):
            await publish(engine, doubtful)
        assert loop.time() - began > timeout - 0.1

        for node in nodes[1:]:
            node.launch()
        for node in nodes[1:]:
            await asyncio.to_thread(node.wait_until_ready)
        async with asyncio.timeout(TIMEOUT):
            while True:  # as a client does, until the queue has a leader
                try:
                    await publish(engine, after)
                except Unavailable:
                    await asyncio.sleep(0.1)
                else:
                    break
        _, consumer = await consume(engine)
        await until_async(lambda: after.header.batch_id in consumer.ids(), "the last batch")
    # What was not confirmed may be stored all the same, also several times.
    got = [each for each in dict.fromkeys(consumer.ids()) if each != doubtful.header.batch_id]
    assert got == [each.header.batch_id for each in [*before, after]]


async def test_what_stopped_receivers_have_comes_again_when_their_node_is_killed(
    engine: RabbitEngine, nodes: list[RabbitNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    """RabbitMQ forgets both the batches that a client still has and those about to be requeued."""
    sent = {name: [batch(name) for _ in range(5)] for name in ("working", "gone")}
    stopped = {}
    for name, batches in sent.items():
        await engine.declare_queue(QueueSpec(name))
        await publish(engine, *batches)
        stopped[name] = await consume(engine, name)
        await until_async(lambda: len(stopped[name][1].got) == 5, "all of them")  # noqa: B023
        await engine.ack(stopped[name][1], stopped[name][1].got[0].tag, None)
    (working,), (gone,) = map(engine._readers.of, sent)
    assert working.connection.node == gone.connection.node == ("127.0.0.1", nodes[1].port)
    killed, requeue = asyncio.Event(), gone.requeue

    async def kill_first(tags: list[int], channel: object) -> None:
        if not killed.is_set():
            await asyncio.to_thread(nodes[1].kill)
            killed.set()
        await requeue(tags, channel)

    await engine.cancel(stopped["working"][0])
    await until_async(lambda: not working.consumers, "the end of RabbitMQ's consumer")
    await working.flush()
    monkeypatch.setattr(gone, "requeue", kill_first)
    engine.release(stopped["gone"][1])
    await killed.wait()

    for name, batches in sent.items():
        _, other = await consume(engine, name, client="other")
        await until_async(lambda: len(other.got) >= 4, "what was not acknowledged")  # noqa: B023
        assert other.ids() == [each.header.batch_id for each in batches[1:]]
        assert all(each.redelivered for each in other.got)
