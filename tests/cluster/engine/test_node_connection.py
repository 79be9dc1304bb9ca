"""The connection that carries messages past aiormq, with a real node and with bytes cut anyhow."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count, product
from typing import Any

import pamqp.frame
import pytest
import uvloop
from aiormq import Channel
from aiormq.abc import DeliveredMessage
from aiormq.exceptions import AMQPError, InvalidFrameError, PublishError
from pamqp.body import ContentBody
from pamqp.commands import Basic, Connection
from pamqp.header import ContentHeader

from ciphermq.cluster.engine.nodes.connections import (
    FAILURES,
    ClusterConnection,
    ClusterOptions,
    close_channel,
)
from ciphermq.cluster.engine.nodes.node_connection import READ_TIMEOUT, NodeConnection, NodeSocket
from ciphermq.errors import ClusterError, ResourceLimit, Unavailable
from cluster.helpers.rabbitmq_kit import options
from support.machine.lossy_proxy import LossyProxy
from support.rabbit.rabbitmq import Vhost
from support.waiting import TIMEOUT, scaled, until_async

pytestmark = pytest.mark.extended

MIB = 1 << 20


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("encrypted", [False, True])
def test_messages_of_any_size_go_to_rabbitmq_and_come_back(
    vhost: Vhost, loop: Callable[[], asyncio.AbstractEventLoop], encrypted: bool
) -> None:
    node = vhost.node
    context = ssl.create_default_context(cafile=node.ca_file) if encrypted else None
    port = node.tls_port if encrypted else node.port
    where = options(vhost, nodes=(("localhost", port),), tls=context)
    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(send_and_receive(ClusterConnection(where, "test")))


@pytest.mark.parametrize("greeting", [b"", b"\x01\x00", b"AMQP\x00\x01\x00\x00", b"HTTP/1.1 503"])
@pytest.mark.parametrize("ends_first", [False, True])
async def test_a_peer_that_closes_before_the_login_counts_as_an_unreachable_node(
    greeting: bytes, ends_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A load balancer without backends does so. `ends_first`: before aiormq's first read."""
    open_socket = NodeConnection.open_socket

    async def open_until_ended(*arguments: Any) -> Any:
        reader, writer = await open_socket(*arguments)
        await until_async(lambda: reader._eof)
        return reader, writer

    def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(greeting)
        writer.close()

    if ends_first:
        monkeypatch.setattr(NodeConnection, "open_socket", open_until_ended)
    async with await asyncio.start_server(greet, "127.0.0.1", 0) as peer:
        node = peer.sockets[0].getsockname()
        with pytest.raises(ClusterError, match=str(node[1])):
            await ClusterConnection(ClusterOptions(nodes=(node,)), "test").open()


@pytest.mark.parametrize("loss", ["silence", "reset", "leave"])
async def test_a_lost_connection_fails_its_waiters_and_cancels_none(
    vhost: Vhost, loss: str
) -> None:
    """A cancelled task, such as the one that listens for notices, is never restarted."""
    async with LossyProxy(vhost.node.port) as link:
        connection = ClusterConnection(options(vhost, nodes=(("127.0.0.1", link.port),)), "test")
        channel = await connection.channel(confirms=True)
        node = await connection.open()
        link.answers = False
        waiters = asyncio.gather(
            channel.basic_qos(prefetch_count=1),
            channel.basic_qos(prefetch_count=2),  # waits for the channel's lock
            node.channel(),
            node.publish(channel, b"body", Basic.Properties(message_id="1"), "", "nowhere"),
            channel.closing,
            return_exceptions=True,
        )
        await until_async(lambda: len(node.channels) == 2)

        if loss == "silence":
            node.heard -= READ_TIMEOUT
        elif loss == "reset":
            link.cut()
        else:
            connection.leave()

        assert [each for each in await waiters if not isinstance(each, FAILURES)] == []


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_closing_an_unanswered_channel_fails_its_waiters_and_cancels_none(
    vhost: Vhost, is_interrupted: bool
) -> None:
    async with LossyProxy(vhost.node.port) as link:
        connection = ClusterConnection(options(vhost, nodes=(("127.0.0.1", link.port),)), "test")
        channel = await connection.channel(confirms=True)
        node = await connection.open()
        node.connection_tune.heartbeat = 1  # aiormq's timeout for closing a channel
        link.answers = False
        call = asyncio.ensure_future(channel.basic_qos(prefetch_count=1))
        waiters = [
            node.publish(channel, b"body", Basic.Properties(message_id="1"), "", "nowhere"),
            channel.closing,
        ]
        await until_async(channel._Channel__lock.locked)
        if is_interrupted:
            call.cancel()
            await asyncio.wait([call])
        else:
            waiters.append(call)

        await close_channel(channel)

        results = await asyncio.gather(*waiters, return_exceptions=True)
        link.cut()
        await connection.close()
        assert [each for each in results if not isinstance(each, FAILURES)] == []


async def test_the_waiters_of_a_channel_whose_closing_was_given_up_fail_with_its_connection(
    vhost: Vhost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the usual heartbeat, the timeout of `close_channel` comes before aiormq's."""
    monkeypatch.setattr("ciphermq.cluster.engine.nodes.connections._CLOSE_TIMEOUT", 0.05)
    async with LossyProxy(vhost.node.port) as link:
        connection = ClusterConnection(options(vhost, nodes=(("127.0.0.1", link.port),)), "test")
        channel = await connection.channel(confirms=True)
        node = await connection.open()
        link.answers = False
        confirm = node.publish(channel, b"body", Basic.Properties(message_id="1"), "", "nowhere")
        waiters = asyncio.gather(confirm, channel.closing, return_exceptions=True)

        await close_channel(channel)
        link.cut()

        assert [each for each in await waiters if not isinstance(each, FAILURES)] == []


async def test_a_silent_node_is_named_as_the_reason_of_a_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ciphermq.cluster.engine.nodes.connections._CONNECT_TIMEOUT", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        where = ClusterOptions(nodes=(silent.getsockname(),), timeout=0)
        with pytest.raises(Unavailable, match="RabbitMQ does not answer"):
            await ClusterConnection(where, "test").channel()
        with pytest.raises(ClusterError, match="did not answer within"):
            await ClusterConnection(where, "test").open()


@pytest.mark.parametrize("reason", ["cancelled", "timed out", "closed"])
async def test_a_login_that_is_interrupted_at_any_moment_leaves_no_connection(
    vhost: Vhost, reason: str
) -> None:
    # The node answers three times: with Start, Tune and OpenOk.
    for last_answer, iterations in product((1, 2, 3), range(6)):
        connection = ClusterConnection(options(vhost), "test")
        await interrupt_login(connection, reason, last_answer, iterations)
        await until_async(
            lambda: len(asyncio.all_tasks()) == 1,
            f"no task is left, {iterations} iterations after answer {last_answer}",
            seconds=scaled(30),
        )


async def interrupt_login(
    connection: ClusterConnection, reason: str, last_answer: int, iterations: int
) -> None:
    """Interrupt a login some loop iterations after an answer, and close the connection once."""
    data_received = NodeSocket.data_received
    timeout = asyncio.timeout(None)
    answers = count(1)
    is_due = asyncio.Event()

    def interrupt(after: int) -> None:
        if after:
            asyncio.get_running_loop().call_soon(interrupt, after - 1)
            return
        is_due.set()
        if reason == "cancelled":
            opening.cancel()
        elif reason == "timed out":
            with suppress(RuntimeError):  # the login has ended already
                timeout.reschedule(0)

    def receive(node_socket: NodeSocket, data: bytes) -> None:
        if next(answers) == last_answer:
            interrupt(iterations)
        data_received(node_socket, data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeSocket, "data_received", receive)
        if reason == "timed out":
            patch.setattr(asyncio, "timeout", lambda _: timeout)
        opening = asyncio.create_task(connection.open())
        if reason == "closed":
            await asyncio.wait_for(is_due.wait(), TIMEOUT)
            await connection.close()
        with suppress(asyncio.CancelledError, ClusterError):
            await opening
    assert next(answers) > last_answer, "the login has not reached that answer"
    if reason != "closed":
        await connection.close()


async def send_and_receive(connection: ClusterConnection) -> None:
    channel = await connection.channel(confirms=True)
    through = await connection.open()
    most = channel.max_content_size
    sizes = [0, 1, most - 1, most, most + 1, 2 * most, MIB, 5 * MIB]
    sent = [random.randbytes(size) for size in sizes]
    got: asyncio.Queue[DeliveredMessage] = asyncio.Queue()
    await channel.queue_declare("q")
    await channel.basic_consume("q", got.put, no_ack=True)
    confirms = [
        through.publish(channel, memoryview(body), identified(number), "", "q")
        for number, body in enumerate(sent)
    ]
    await asyncio.gather(*confirms)
    received = [await got.get() for _ in sent]
    assert [each.body for each in received] == sent
    assert [each.header.properties.message_id for each in received] == list(map(str, range(8)))

    with pytest.raises(PublishError):  # RabbitMQ sends all of it back
        await through.publish(channel, sent[-2], identified(8), "", "no such queue")
    await through.publish(channel, sent[-2], identified(9), "", "q")
    assert (await got.get()).body == sent[-2]
    assert not channel.confirmations
    assert not channel.message_id_delivery_tag

    with pytest.raises(TypeError):  # it must not count for the confirms of others
        through.publish(channel, b"", Basic.Properties(message_id="x", headers={"a": {1}}), "", "q")
    large = {"a": "x" * through.connection_tune.frame_max}
    with pytest.raises(ResourceLimit):  # RabbitMQ would close the connection
        through.publish(channel, b"", Basic.Properties(message_id="x", headers=large), "", "q")
    with pytest.raises(PublishError):
        await through.publish(channel, b"", identified(8), "", "no such queue")
    channel.max_content_size = -8  # as without a limit of RabbitMQ's
    await through.publish(channel, sent[3], identified(9), "", "q")
    assert (await got.get()).body == sent[3]

    lost = through.publish(channel, sent[-1], identified(10), "no such exchange", "q")
    with pytest.raises(AMQPError):  # it closes the channel
        await lost
    await connection.close()


def identified(number: int) -> Basic.Properties:
    return Basic.Properties(message_id=str(number))


class Wire:
    """What a node could send, and what becomes of it, on two channels without a socket."""

    def __init__(self) -> None:
        self.connection = NodeConnection("amqp://guest@localhost", tls=None, name="test")
        self.connection.connection_tune = Connection.Tune(frame_max=131072, heartbeat=5)
        self.connection.server_properties = {"capabilities": {"publisher_confirms": True}}
        self.reader = asyncio.StreamReader()
        self.socket = NodeSocket(self.reader, self.connection)
        self.got: list[tuple[int, int | None, bytes]] = []
        for number in 1, 2:
            channel = Channel(self.connection, number)
            channel.consumers["tag"] = self.take
            self.connection.channels[number] = channel

    async def take(self, message: DeliveredMessage) -> None:
        assert isinstance(message.channel, Channel)
        self.got.append((message.channel.number, message.delivery_tag, message.body))


def frames(number: int, method: Any, *parts: bytes) -> list[bytes]:
    """A message in frames."""
    header = ContentHeader(body_size=sum(map(len, parts)), properties=identified(1))
    bodies = [ContentBody(part) for part in parts]
    return [pamqp.frame.marshal(each, number) for each in (method, header, *bodies)]


def delivered(number: int, tag: int, *parts: bytes) -> list[bytes]:
    return frames(number, Basic.Deliver("tag", tag, False, "", "q"), *parts)


@pytest.mark.parametrize("cut", ["whole", "bytes", "anyhow"])
async def test_deliveries_are_found_however_the_bytes_come(cut: str) -> None:
    one, two = delivered(1, 1, b"a" * 50, b"b" * 9), delivered(2, 1, b"c", b"\xce" * 7, b"d")
    asked = frames(1, Basic.GetOk(2, False, "", "q", 0), b"for aiormq", b"too")
    beat = pamqp.frame.marshal(pamqp.heartbeat.Heartbeat(), 0)
    between = [each for pair in zip(one, two, strict=False) for each in pair] + two[len(one) :]
    sent = b"".join([beat, *between, *asked, *delivered(1, 3), beat, *delivered(2, 2, b"e")])
    wire, at = Wire(), 0
    while at < len(sent):
        size = {"whole": len(sent), "bytes": 1, "anyhow": random.randint(1, 40)}[cut]
        wire.socket.data_received(sent[at : at + size])
        at += size
    wire.reader.feed_eof()
    assert await wire.reader.read() == b"".join([beat, *asked, beat])
    await asyncio.sleep(0)
    assert wire.got == [
        (1, 1, b"a" * 50 + b"b" * 9),
        (2, 1, b"c" + b"\xce" * 7 + b"d"),
        (1, 3, b""),
        (2, 2, b"e"),
    ]


async def test_a_message_that_is_cut_off_is_not_delivered() -> None:
    wire = Wire()
    sent = b"".join(delivered(1, 1, b"whole") + delivered(1, 2, b"all but its last byte"))
    wire.socket.data_received(sent[:-1])
    wire.socket.connection_lost(None)
    await asyncio.sleep(0)
    assert [tag for _, tag, _ in wire.got] == [1]


async def test_a_message_without_its_end_is_an_error() -> None:
    method, header, body = delivered(1, 1, b"body")
    for wrong in body[:-1] + b"x", pamqp.frame.marshal(ContentBody(b"longer than said"), 1):
        wire = Wire()
        with pytest.raises(InvalidFrameError):
            wire.socket.data_received(method + header + wrong)
        await asyncio.sleep(0)
        assert wire.got == []


async def test_a_node_that_only_delivers_is_alive() -> None:
    """aiormq gives up a connection on which it has seen nothing for long."""
    wire = Wire()
    wire.connection.heard -= 60
    assert wire.connection.is_connection_was_stuck
    wire.socket.data_received(b"".join(delivered(1, 1, b"body")))
    assert not wire.connection.is_connection_was_stuck


async def test_a_message_is_delivered_though_its_properties_cannot_be_read() -> None:
    wire = Wire()
    method, header, body = delivered(1, 1, b"body")
    late = Basic.Properties(timestamp=datetime(2026, 1, 1, tzinfo=UTC))
    header = pamqp.frame.marshal(ContentHeader(body_size=4, properties=late), 1)
    header = header[:-9] + b"\x7f" * 8 + header[-1:]
    wire.socket.data_received(method + header + body)
    await asyncio.sleep(0)
    assert wire.got == [(1, 1, b"body")]
