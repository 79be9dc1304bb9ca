"""An ended connection frees its buffers at once, without the garbage collector.

The collector counts objects and not bytes, so a busy broker may not run it for hours. These tests
keep each ended session alive, as its reference cycles would.
"""

from __future__ import annotations

import gc
import ssl
import tracemalloc
import weakref

import pytest

from ciphermq._common import limits
from ciphermq.errors import CipherMQError, TlsFailed
from ciphermq.protocol.cmq2.codec import encode
from ciphermq.protocol.cmq2.frames import DeliverFrame, Hello, PublishFrame
from ciphermq.transport.dialler import dial
from ciphermq.transport.message_connection import ignore
from support.queues.server_rig import batch
from support.waiting import scaled, until_async

pytestmark = [
    pytest.mark.extended,
    pytest.mark.parametrize(
        "zmq",
        [
            pytest.param(False, id="tcp"),
            pytest.param(True, id="zmq", marks=pytest.mark.needs("zmq")),
        ],
    ),
]

SIZE = limits.MIB


@pytest.fixture
async def rig(start, zmq):
    return await start(zmq=zmq)


@pytest.fixture
def openssl_objects(monkeypatch):
    """The objects that hold the keys and the buffers of TLS connections, as long as they exist.

    The garbage collector is off during the test.
    """
    alive = weakref.WeakSet()
    wrap_bio = ssl.SSLContext.wrap_bio

    def watched(context, incoming, outgoing, **options):
        made = wrap_bio(context, incoming, outgoing, **options)
        alive.add(made)
        return made

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", watched)
    gc.disable()
    yield alive
    gc.enable()


async def connected(rig, zmq):
    """Return a new client, and the broker's session for that client."""
    client = await rig.client(zmq=zmq, hello=Hello(takes_repeats=True))
    return client, list(rig.broker.server.context.sessions)[-1]


async def wait_for_end(client, session):
    await client.ended()
    await session.connection.wait_closed()


@pytest.mark.parametrize("side", ["client", "broker"])
@pytest.mark.parametrize("ending", ["close", "abort"])
async def test_the_tls_state_is_freed(rig, zmq, openssl_objects, side, ending):
    client, session = await connected(rig, zmq)
    assert len(openssl_objects) == 2
    getattr(client.link if side == "client" else session.connection, ending)()
    await wait_for_end(client, session)
    assert not openssl_objects

    # A session may still finish its work after its connection's end, so no method may raise.
    for connection in (client.link, session.connection):
        connection.close()
        connection.fail(CipherMQError("too late"))
        connection.pause_reading()
        connection.resume_reading()
        connection.abort()
    assert session.connection.peer_certificate


async def test_the_tls_state_of_a_refused_handshake_is_freed(rig, zmq, openssl_objects):
    without_certificate = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for authority in rig.deployment.load("alice").ssl_context().get_ca_certs(binary_form=True):
        without_certificate.load_verify_locations(cadata=authority)
    without_certificate.set_alpn_protocols(["cmq/2"])
    url = rig.broker.zmq_url if zmq else rig.broker.url
    with pytest.raises(TlsFailed):
        await dial(url, without_certificate, hello=Hello(), on_frame=ignore, on_lost=ignore)
    await until_async(lambda: not openssl_objects, seconds=scaled(30))


async def test_an_incomplete_frame_is_freed(rig, zmq):
    client, session = await connected(rig, zmq)
    start = b"".join(encode(PublishFrame(1, restart=False, sealed=batch(size=SIZE))))[:1000]
    tracemalloc.start()
    try:
        client.link._write([start], len(start))
        await until_async(lambda: session.connection._machine.mid_frame)
        before, _ = tracemalloc.get_traced_memory()
        client.link.abort()
        await wait_for_end(client, session)
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert before - after > SIZE // 2


async def test_a_frame_that_broke_the_protocol_is_freed(rig, zmq):
    client, session = await connected(rig, zmq)
    misnumbered = b"".join(encode(PublishFrame(7, restart=False, sealed=batch(size=SIZE))))
    tracemalloc.start()
    try:
        client.link._write([misnumbered], len(misnumbered))
        await wait_for_end(client, session)
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert "number 7" in str(await client.ended())
    assert kept < SIZE // 2


async def test_a_batch_that_was_cached_for_further_deliveries_is_freed(rig, zmq):
    class Batch(bytearray):
        """A batch's bytes that can have a weak reference."""

    client, session = await connected(rig, zmq)
    sealed = Batch(batch(count=2))
    cached = weakref.ref(sealed)
    session.connection.send(DeliverFrame(1, 1, 0, False, 0, bitmap=b"\1", dead=b"", sealed=sealed))
    del sealed
    await client.until(lambda: client.deliveries)
    assert cached() is not None
    client.link.abort()
    await wait_for_end(client, session)
    assert cached() is None
