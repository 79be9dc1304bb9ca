"""``cmq/2``: a conversation between a client's and a server's machine.

The first part has the sizes of the reads. Each other part is a byte of flags, then a frame's type
and body, whose length is filled in unless the flags say otherwise. The same frames and the same
fault must come out however the stream is split, and each frame must survive a round trip.
Then the broker decodes the declarations among them. A client takes each OK as the answer to a call,
which its request number chooses, and each DROPPED while a transient request is open.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace

import msgspec

from ciphermq.client.administration import Administration
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.receiving.consuming.queue_evidence import QueueEvidence
from ciphermq.client.transient_requests import TransientRequests
from ciphermq.errors import CipherMQError, LocalProtocolError
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import codec, frames
from ciphermq.protocol.cmq2.machine import Cmq2Machine, new_scratch
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.protocol.topology import ExchangeSpec, QueueSpec
from ciphermq.server.broker import records
from ciphermq.server.broker.state import BrokerLimits, BrokerState
from ciphermq.server.broker.topology import Topology
from ciphermq.server.requests import topology
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets._frames import ANSWERS, REQUESTS, body

COVERS = (
    "ciphermq.protocol.cmq2",
    "ciphermq.client.queue_properties",
    "ciphermq.client.receiving.consuming.queue_evidence",
    "ciphermq.client.transient_requests",
    "ciphermq.server.broker.topology",
)

WORDS = (b"\x81\xa7version\x03",)  # encoders leave out the usual version

_FROM_SERVER, _RAW = 1, 2
_SCRATCH = new_scratch()


def run(data: bytes) -> None:
    sizes, *parts = inputs.split(data)
    received, outcome = _converse(parts, sizes)
    assert outcome == _converse(parts, b"")[1]
    for frame in received:
        with suppress(CipherMQError):
            if isinstance(frame, frames.Declare):
                _declare(frame)
            elif isinstance(frame, frames.Ok) and frame.result is not None:
                asyncio.run(_answer(frame))
            elif isinstance(frame, frames.Dropped):
                asyncio.run(_drop(frame))


def _converse(parts: list[bytes], sizes: bytes) -> tuple[list[frames.Frame], list[object]]:
    client, server = Cmq2Machine(Role.CLIENT, _SCRATCH), Cmq2Machine(Role.SERVER, _SCRATCH)
    received: list[frames.Frame] = []
    for part in filter(None, parts):
        sender, receiver = (server, client) if part[0] & _FROM_SERVER else (client, server)
        stream = part[1:] if part[0] & _RAW else (len(part) - 1).to_bytes(4) + part[1:]
        for piece in inputs.pieces(stream, sizes):
            receiver.receive_data(piece)
        for frame in receiver.events():
            received.append(frame)
            with suppress(LocalProtocolError):
                sender.send(frame)  # so that the sender expects its answers
    # Only now, when later reads have overwritten the shared buffer.
    encoded = [body(frame) for frame in received]
    for each in encoded:
        with no_refusal():
            assert body(codec.decode(each[0], memoryview(each)[1:])) == each
    return received, [*encoded, *((repr(side.fault), side.mid_frame) for side in (client, server))]


def _declare(frame: frames.Declare) -> None:
    port = SimpleNamespace(append=lambda *_: 1)
    broker = Topology(BrokerState(port, BrokerLimits()))
    if frame.queue is not None:
        decided = frozenset({"owner", "inbox"})
        broker.declare_queue(topology._spec(QueueSpec, "queue", frame.queue, "alice", decided))
    if frame.exchange is not None:
        decided = frozenset({"owner"})
        spec = topology._spec(ExchangeSpec, "exchange", frame.exchange, "alice", decided)
        broker.declare_exchange(spec)
    with no_refusal():
        records.decode_snapshot(broker.snapshot()[1])


async def _answer(ok: frames.Ok) -> None:
    """Make a call on a connection whose broker answers each request with the result of `ok`."""
    connection = BrokerConnection(SimpleNamespace(ended=lambda *_: None), request_timeout=60)
    loop = asyncio.get_running_loop()

    def send(request: frames.Request) -> None:
        loop.call_soon(connection.on_frame, msgspec.structs.replace(ok, request=request.request))

    connection.transport = SimpleNamespace(open=True, peer="peer", send=send, fail=lambda _: None)
    client = Administration()
    client._context = SimpleNamespace(
        request=lambda kind, again=False, **members: connection.request(kind, **members)
    )
    match ok.request % 6:
        case 0:
            assert (await client.queue_info("orders"))["name"] == "orders"
        case 1:
            assert all(isinstance(row, dict) for row in await client.peek("orders"))
        case 2:
            assert all(isinstance(part, dict) for part in (await client.status()).values())
        case 3:
            assert isinstance(await client.purge("orders"), int)
        case 4:
            assert isinstance(await client.trace("id"), dict)
        case _:
            await _look(connection, ok.switches)


async def _look(connection: BrokerConnection, switches: int | None) -> None:
    """Ask about a queue, as a receiver does that misses a message."""
    hello = frames.Hello(guarantees={"counts": True})
    link = SimpleNamespace(alive=True, skew_ms=0, hello=hello, request=connection.request)
    evidence = QueueEvidence("orders")
    for _ in range(2):
        evidence.follow(
            SimpleNamespace(
                connection=link, switches=switches, consumed_ms=0, started_ms=0, had_delivery=False
            )
        )
        assert all(isinstance(each, bool) for each in await evidence.look())


async def _drop(frame: frames.Dropped) -> None:
    requests, connection = TransientRequests(), SimpleNamespace()
    requests.attach(connection)
    with requests.watching(connection) as early, requests.watching(connection) as late:
        requests.confirmed(early, ids.message_id(bytes(16), 0))
        connection.on_dropped(frame)
        requests.confirmed(late, ids.message_id(bytes(16), 1))
    for each in (early, late):
        assert not each.failure.done() or str(each.failure.result()).isprintable()


def seeds() -> Iterator[bytes]:
    hellos = b"\0" + body(frames.Hello(takes_repeats=True)), b"\1" + body(ANSWERS[0])
    publish, ack = (b"\0" + body(frame) for frame in REQUESTS[:2])
    for frame in REQUESTS:
        yield inputs.join(b"\3\1", *hellos, b"\0" + body(frame))
    for frame in ANSWERS[1:]:
        yield inputs.join(b"\7", *hellos, publish, ack, b"\1" + body(frame))
    row = {"name": "orders", "queue": "orders", "exchange": "events", "routing_key": "#"}
    for request, result in enumerate([[row], [row], {"server": row}, 7, row]):
        yield inputs.join(b"", *hellos, b"\1" + body(frames.Ok(request, result)))
    counts = {
        "messages_ready": 0,
        "messages_unacked": 0,
        "consumers": 1,
        "ttl_ms": 5,
        "switches": 2,
    }
    for switches in (None, 1):
        looked = frames.Ok(5, [row | counts], switches=switches)
        yield inputs.join(b"", *hellos, b"\1" + body(looked))
    part = frames.DeliverFrame(1, 2, 0, False, 3, b"\1", b"\x80", b"sealed")
    first, again = (b"".join(codec.encode_deliver(part, flags)) for flags in (0, codec.REPEAT))
    yield inputs.join(b"\x20", *hellos, b"\3" + first + again, b"\0" + body(frames.Close()))
