"""A server whose node has lost the majority, but keeps its connections open.

One node behind two links stands for a cluster. `make faults` partitions real nodes.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import suppress

import msgspec
import pytest
from pamqp.commands import Channel

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.engine.nodes import connections, node_check
from ciphermq.cluster.engine.peers import roll_call
from ciphermq.errors import ClusterError, Unavailable
from ciphermq.protocol.topology import ExchangeSpec, QueueSpec
from cluster.helpers.servers_kit import running
from support.machine.lossy_proxy import LossyProxy
from support.queues.engine_kit import batch, consume, publish
from support.rabbit.rabbitmq import Vhost
from support.waiting import until_async

pytestmark = pytest.mark.extended

HEAD = struct.Struct(">BHI")
CHANNEL_OPENED = struct.pack(">I", Channel.OpenOk.index)


class Link(LossyProxy):
    """A link to a node. Without a majority, only logins, heartbeats and new channels work."""

    has_majority = True

    async def _pass(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, from_broker: bool
    ) -> None:
        if not from_broker:
            await super()._pass(reader, writer, from_broker=False)
            return
        try:
            with suppress(OSError, EOFError):
                while True:
                    head = await reader.readexactly(HEAD.size)
                    _, channel, size = HEAD.unpack(head)
                    rest = await reader.readexactly(size + 1)
                    if self.has_majority or not channel or rest.startswith(CHANNEL_OPENED):
                        writer.write(head + rest)
        finally:
            writer.transport.abort()


@pytest.fixture
async def links(vhost: Vhost) -> AsyncIterator[tuple[Link, Link]]:
    async with Link(vhost.node.port) as one, Link(vhost.node.port) as two:
        yield one, two


@pytest.fixture
async def engine(
    vhost: Vhost,
    topology: PostgresTopology,
    links: tuple[Link, Link],
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[RabbitEngine]:
    """An engine that has all its connections at the first link."""
    monkeypatch.setattr(node_check, "_INTERVAL", 1.0)
    monkeypatch.setattr(connections.random, "randrange", lambda _: 0)
    monkeypatch.setattr(connections, "_HEAD_START", 60.0)
    nodes = tuple(("127.0.0.1", link.port) for link in links)
    async with running(vhost, topology, nodes=nodes) as found:
        await found.declare_queue(QueueSpec("q"))
        await until_async(lambda: "ciphermq.check" in vhost.counts(), "the queue for the check")
        yield found
        for link in links:
            link.has_majority = True


async def test_all_connections_leave_the_node_even_while_a_job_waits_for_its_retry(
    engine: RabbitEngine, links: tuple[Link, Link]
) -> None:
    _, consumer = await consume(engine)
    await publish(engine, paused := batch())
    await until_async(lambda: len(consumer.got) == 1, "the first batch")
    await engine.nack(consumer, consumer.got[0].tag, None, requeue=True, delay_ms=300_000)
    links[0].has_majority = False
    await publish(engine, *(sent := [batch() for _ in range(5)]))
    ids = [each.header.batch_id for each in (paused, *sent)]
    await until_async(lambda: ids[-1] in consumer.ids(), "the last batch")
    assert list(dict.fromkeys(consumer.ids())) == ids
    await engine.declare_queue(QueueSpec("other"))
    used = {each.node[1] for each in (engine._reading, engine._writing, *engine._pool.in_use())}
    assert used == {links[1].port}


async def test_a_server_starts_although_its_first_node_has_no_majority(
    engine: RabbitEngine,
    vhost: Vhost,
    topology: PostgresTopology,
    links: tuple[Link, Link],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await engine.stop()
    monkeypatch.setattr(node_check, "_INTERVAL", 5.0)  # a loaded machine must pass this one check
    links[0].has_majority = False
    async with running(vhost, topology, nodes=engine._options.nodes) as started:
        assert started._reading.node[1] == links[1].port


@pytest.mark.parametrize("outage", ["no majority anywhere", "no further logins"])
async def test_a_node_is_kept_unless_it_fails_where_another_passes(
    engine: RabbitEngine, links: tuple[Link, Link], outage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = await engine._reading.open()
    judge, rounds = node_check.NodeCheck._judge, []

    def note(check: node_check.NodeCheck, results: node_check._Results) -> None:
        if not rounds:  # on a loaded machine, a link may have failed checks before the outage
            check._failures.clear()
        rounds.append(results)
        judge(check, results)

    monkeypatch.setattr(node_check.NodeCheck, "_judge", note)
    links[0].has_majority = False
    if outage == "no further logins":
        links[0].open = False
    else:
        links[1].has_majority = False
    await until_async(lambda: len(rounds) > node_check._MAX_FAILURES + 1, "some checks")
    assert not connection.is_closed
    links[0].open = True
    links[0].cut()  # the link has dropped answers for which the engine still waits


async def test_requests_and_warnings_name_a_lost_majority_until_it_is_back(
    engine: RabbitEngine, links: tuple[Link, Link], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_check, "_REQUEST_TIMEOUT", 0.1)
    for link in links:
        link.has_majority = False
    await until_async(lambda: node_check.NO_MAJORITY in engine.node_warnings(), "the warning")
    requests = (
        engine.declare_queue(QueueSpec("other")),
        engine.declare_exchange(ExchangeSpec("events")),
        engine.set_paused("q", paused=True),
        engine.peek("q", batches=1),
        engine.purge("q"),
        engine.delete_queue("q", if_empty=True),
    )
    for error in await asyncio.gather(*requests, return_exceptions=True):
        assert isinstance(error, Unavailable)
        assert str(error) == node_check.NO_MAJORITY
    # A pause's roll call can end before the request's timeout. It must not blame an old server.
    monkeypatch.setattr(node_check, "_REQUEST_TIMEOUT", 60.0)
    monkeypatch.setattr(roll_call, "_ANSWER_TIMEOUT", 0.3)
    with pytest.raises(Unavailable, match="most of RabbitMQ's nodes seem"):
        await engine.set_paused("q", paused=True)
    for link in links:
        link.has_majority = True
        link.cut()  # the link has dropped answers for which the engine still waits
    await until_async(lambda: not engine.node_warnings(), "the end of the warning")
    await engine.declare_queue(QueueSpec("other"))


async def test_a_start_without_a_majority_fails_with_the_cause(
    engine: RabbitEngine,
    topology: PostgresTopology,
    links: tuple[Link, Link],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await engine.stop()
    monkeypatch.setattr(node_check, "_INTERVAL", 5.0)  # a loaded machine must log in for this check
    for link in links:
        link.has_majority = False
    late = RabbitEngine(msgspec.structs.replace(engine._options, timeout=1.0), topology)
    with pytest.raises(ClusterError, match="most of RabbitMQ's nodes") as raised:
        await late.start()
    assert raised.value.is_outage


async def test_an_unreachable_node_is_named_until_it_is_back(
    engine: RabbitEngine, links: tuple[Link, Link]
) -> None:
    links[1].open = False
    links[1].cut()
    named = f"the node 127.0.0.1:{links[1].port} of engine.addresses can't be reached: "
    await until_async(
        lambda: any(each.startswith(named) for each in engine.node_warnings()), "the warning"
    )
    assert engine.unavailable() is None
    links[1].open = True
    await until_async(lambda: not engine.node_warnings(), "the end of the warning")
