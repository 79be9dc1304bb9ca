"""An attacker between client and broker reads, changes, drops and replays packets."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from ciphermq import Client
from ciphermq.errors import CipherMQError, TlsFailed, TransportError
from ciphermq.identity import files
from ciphermq.transport import tls
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment
from support.security.adversary_kit import FROM_ALICE, SECRET, Join, flipped, raw, received, shows
from system.helpers.recorder import Recorder

pytestmark = pytest.mark.extended


class Tamperer(Recorder):
    """Changes one bit in the next TLS record of one direction."""

    target: bytearray | None = None

    async def _pass_on(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, tape: bytearray
    ) -> None:
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                head = await source.readexactly(5)
                record = await source.readexactly(int.from_bytes(head[3:]))
                if tape is self.target:
                    record, self.target = flipped(record, len(record) // 2), None
                sink.write(head + record)
                await sink.drain()
        sink.close()


@asynccontextmanager
async def listening(context: ssl.SSLContext) -> AsyncIterator[tuple[str, bytearray]]:
    """A server of the attacker: its URL, and what clients have told it inside TLS."""
    heard = bytearray()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            heard.extend(await reader.read(1000))
        writer.transport.abort()

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    try:
        yield f"cmq://127.0.0.1:{server.sockets[0].getsockname()[1]}", heard
    finally:
        server.close()


def context_of(side: int, certificate: Path | None, key: Path | None) -> ssl.SSLContext:
    """The attacker checks nothing."""
    context = ssl.SSLContext(side)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols([tls.ALPN])
    if certificate is not None:
        context.load_cert_chain(certificate, key)
    return context


def as_client(identity: Path) -> ssl.SSLContext:
    return context_of(ssl.PROTOCOL_TLS_CLIENT, identity / files.CERTIFICATE, identity / files.KEY)


def as_broker(broker: Broker) -> ssl.SSLContext:
    settings = broker.settings.tls
    return context_of(ssl.PROTOCOL_TLS_SERVER, settings.cert_path, settings.key_path)


async def test_cant_read_a_frame(broker: Broker, join: Join) -> None:
    queue = "a-name-that-only-frames-have"
    async with Recorder(broker.port).recording() as wire:
        alice, bob = [await join(name, f"cmq://127.0.0.1:{wire.port}") for name in ("alice", "bob")]
        await bob.register_key()
        await bob.declare_queue(queue)
        await alice.sender("bob", queue=queue).send(SECRET)
        assert await received(broker, bob, queue) == FROM_ALICE
        await asyncio.gather(alice.close(), bob.close())
    assert shows(wire.seen, tls.ALPN.encode())  # the handshake has that in the clear
    for inside in (SECRET.encode(), queue.encode(), alice.identity.signer.chain[0][-40:]):
        assert not shows(wire.seen, inside)


@pytest.mark.parametrize("direction", ["to_broker", "to_client"])
async def test_cant_change_a_frame(broker: Broker, join: Join, bob: Client, direction: str) -> None:
    async with Tamperer(broker.port).recording() as wire:
        alice = await join("alice", f"cmq://127.0.0.1:{wire.port}")
        await alice.key_record("bob")
        assert alice.connections == 1
        wire.target = getattr(wire, direction)
        await alice.sender("bob").send(SECRET)
        assert (wire.target, alice.connections) == (None, 2)
        await alice.close()
    assert await received(broker, bob) == FROM_ALICE
    await broker.until(lambda broker: broker.queue("bob") == (0, 0))


async def test_cant_pass_for_the_broker(
    deployment: Deployment, broker: Broker, join: Join, tmp_path: Path
) -> None:
    of_own_ca = Broker(make_deployment(tmp_path / "attacker"))
    client = deployment.identity("mallory")
    a_clients = context_of(ssl.PROTOCOL_TLS_SERVER, client / files.CERTIFICATE, client / files.KEY)
    for context in (as_broker(of_own_ca), a_clients):
        async with listening(context) as (url, heard):
            with pytest.raises(TlsFailed):
                await join("alice", url)
        assert not heard
    async with listening(as_broker(broker)) as (url, heard):
        with pytest.raises(CipherMQError):  # it has the broker's key, but doesn't answer
            await join("alice", url)
    assert heard


async def test_cant_pass_for_a_client(
    deployment: Deployment, broker: Broker, tmp_path: Path
) -> None:
    of_own_ca = make_deployment(tmp_path / "attacker", ["alice"]).identity("alice")
    for context in (as_client(of_own_ca), context_of(ssl.PROTOCOL_TLS_CLIENT, None, None)):
        with pytest.raises(TransportError):  # the broker's alert, or its reset before that
            async with raw(broker.url, context, client="alice"):
                pass
    assert not broker.server.context.sessions
    async with raw(broker.url, as_client(deployment.identity("alice"))):
        assert [session.client for session in broker.server.context.sessions] == ["alice"]


async def test_cant_replay_a_batch(broker: Broker, join: Join, bob: Client) -> None:
    async with Recorder(broker.port).recording() as wire:
        alice = await join("alice", f"cmq://127.0.0.1:{wire.port}")
        await alice.sender("bob").send(SECRET)
        await alice.close()
    assert await received(broker, bob) == FROM_ALICE
    reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
    hello_end = 5 + int.from_bytes(wire.to_broker[3:5])
    writer.write(wire.to_broker[:hello_end])
    assert await reader.readexactly(1) == b"\x16"  # the broker goes on with the handshake
    writer.write(wire.to_broker[hello_end:])
    with suppress(ConnectionError):
        await reader.read()
    writer.close()
    assert broker.counter("publishes") == 1
    assert await bob.fetch() == []


def only_tls_1_2(context: ssl.SSLContext) -> None:
    context.maximum_version = ssl.TLSVersion.TLSv1_2


def another_protocol(context: ssl.SSLContext) -> None:
    context.set_alpn_protocols(["cmq/1"])


@pytest.mark.parametrize("downgrade", [only_tls_1_2, another_protocol])
async def test_cant_downgrade_tls_or_the_protocol(
    deployment: Deployment, broker: Broker, join: Join, downgrade: Callable[[ssl.SSLContext], None]
) -> None:
    """Neither side accepts less, even from a peer with the right key."""
    context = as_broker(broker)
    downgrade(context)
    async with listening(context) as (url, heard):
        with pytest.raises(CipherMQError):
            await join("alice", url)
    assert not heard
    context = as_client(deployment.identity("alice"))
    async with raw(broker.url, context):
        pass
    downgrade(context)
    with pytest.raises(TransportError):
        async with raw(broker.url, context):
            pass
