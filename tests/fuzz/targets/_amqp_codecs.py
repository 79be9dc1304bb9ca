"""The AMQP codecs outside a sealing session: properties, the handshake's methods, the fragmenter,
and the connections of a move and of a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace

import msgspec
import pamqp.frame
from aiormq.abc import DeliveredMessage
from aiormq.exceptions import InvalidFrameError
from pamqp.header import ContentHeader

from ciphermq.amqp import property_list
from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.nodes.node_connection import NodeSocket
from ciphermq.errors import AmqpFault, BodyRefused, CipherMQError, MoveError
from ciphermq.protocol.topology import DeadInfo
from ciphermq.proxy.amqp import methods, properties, tuning
from ciphermq.proxy.amqp.frames import Fragmenter, FrameReader
from ciphermq.proxy.migration.amqp_client import AmqpAddress, AmqpClient
from ciphermq.proxy.migration.message import MovedMessage
from fuzz.targets import _steps as steps
from fuzz.targets._steps import CONTENT, FRAME, RAW, START_OK, script

Steps = list[tuple[int, bytes]]

_ADDED = property_list.text_field(property_list.SENDER, "shop")
_DELIVER = FRAME, b"\0\1\0\x3c\0\x3c\1t" + bytes(7) + b"\1\0\1x\1k"


def _own_headers(encoded: bytes) -> list[bytes]:
    names = (f.name for f in property_list._fields(property_list.split(encoded)[0x2000][4:]))
    return [name for name in names if name.lower().startswith(b"x-ciphermq-")]


def property_lists(_options: bytes, described: Steps) -> None:
    """A sender's properties and RabbitMQ's."""
    texts = [argument for _, argument in described] + [b"", b""]
    sealed, outer = map(steps.property_list, texts[:2])
    property_list.split(property_list.with_reason(outer, "code", "q", 400))
    with suppress(BodyRefused):
        property_list.split(property_list.plain(outer))
    try:
        readable = property_list.outside(sealed)
    except ValueError:  # it is raised for all that a consumer would refuse
        with suppress(BodyRefused):
            property_list.delivered(sealed, b"\0\0", _ADDED)
            raise AssertionError("a consumer accepts what a publisher refuses") from None
        return
    property_list.copied_to(sealed, b"q")
    for encoded in (sealed, readable, property_list.delivered(sealed, readable, _ADDED)):
        values = property_list.decode(encoded)
        with suppress(BodyRefused):  # AMQP has values that Python can't write again
            property_list.decode(property_list.encode_delivered(values))
    given = property_list.delivered(sealed, outer, _ADDED)
    property_list.decode(given)
    assert set(_own_headers(given)) <= {property_list.SENDER, property_list.UNPROVED}
    assert _own_headers(given).count(property_list.SENDER) == 1


def handshake_methods(_options: bytes, described: Steps) -> None:
    """A method's payload, read as each method of a handshake."""
    payload = steps.amqp_stream(described)[7:-1]
    for read in (properties.read_open, properties.read_start_fields, tuning.read_tune):
        with suppress(AmqpFault):
            read(payload)
    with suppress(AmqpFault):
        methods.close(*properties.read_close(payload))
    login = properties.read_start_ok(payload)
    properties.user_name(login.mechanism, login.response)
    name = properties.text_field(login.fields, b"connection_name")
    kept = login._replace(properties=properties.without(login.properties, {b"a", b"added"}))
    again = properties.read_start_ok(properties.write_start_ok(kept, {"added": name})[7:-1])
    assert again.response == login.response
    assert again.fields.keys() == login.fields.keys() - {b"a"} | {b"added"}
    properties.capability(login.fields, b"a")


def _frames(stream: bytes) -> list:
    reader = FrameReader(1 << 20)
    reader.feed(stream)
    return list(iter(reader.next, None))


def fragments(options: bytes, described: Steps) -> None:
    """Frames that are split to a smaller frame-max."""
    found = _frames(steps.amqp_stream(described)[:20_000])
    stream, most = b"".join(each.raw for each in found), 24 + options[1]
    fragmenter = Fragmenter(most)
    written = b"".join(map(fragmenter.feed, steps.reads(stream, options[2:])))
    assert written == Fragmenter(most).feed(stream)
    smaller = _frames(written)
    assert all(len(each.raw) <= most for each in smaller if each.type == 3)
    assert b"".join(each.payload for each in smaller) == b"".join(each.payload for each in found)


def move(options: bytes, described: Steps) -> None:
    """A broker's frames, as a move reads them."""

    async def read(sizes: bytes) -> list[object]:
        client, heard = AmqpClient(AmqpAddress("broker", 5672, "", "")), []
        client.on_message = client.on_return = heard.append
        client.on_confirm = lambda *confirm: heard.append(confirm)
        for data in steps.reads(stream, sizes):
            if client.failure is None:
                client.data_received(data)
        if client.failure is not None and not isinstance(client.failure, CipherMQError):
            raise client.failure
        return [*heard, client.blocked, str(client.failure)]

    stream = steps.amqp_stream(described)[:20_000]
    heard = steps.loop().run_until_complete(read(b"\0"))
    assert steps.loop().run_until_complete(read(options[2:])) == heard
    for message in heard[:8]:
        if isinstance(message, MovedMessage):
            _ = message.size, message.expires, message.has_copies
            with suppress(AmqpFault):
                _ = message.user_id
            with suppress(MoveError):
                message.unwrapped()
            assert message.wrapped(1 << 20).unwrapped()[:4] == message[:4]


def cluster(options: bytes, described: Steps) -> None:
    """A node's frames, as a cluster's server reads them, and the state in a message's headers."""

    def read(sizes: bytes) -> tuple[list[DeliveredMessage], bytes | None]:
        delivered: list[DeliveredMessage] = []
        channel = SimpleNamespace(
            is_closed=False, consumers={"t": delivered.append}, create_task=lambda _: None
        )
        others = asyncio.StreamReader(loop=steps.loop())
        node = NodeSocket(others, SimpleNamespace(loop=steps.loop(), channels={1: channel}))
        try:
            for data in steps.reads(stream, sizes):
                node.data_received(data)
        except InvalidFrameError:  # aiormq's error for this, which ends the connection
            return delivered, None
        return delivered, bytes(others._buffer)

    if options[1] & 1 and described:  # the first step is a state's JSON, which `mutate` can change
        headers = steps.long(b"\x08ciphermqS" + steps.long(described[0][1]))
        stream = steps.amqp_stream([_DELIVER]) + steps.content(1, b"\x20\0" + headers, b"body")
    else:
        stream = steps.amqp_stream(described)[:20_000]
    (delivered, others), (split, split_others) = read(b"\0"), read(options[2:])
    assert [each.body for each in delivered] == [each.body for each in split]
    assert others == split_others
    for message in delivered[:8]:
        found = message.header.properties
        _ = messages.sent_after(message), messages.bound_for(found), messages.expired_in(found)
        if (state := messages.read(found)) is None:
            kept = messages.foreign_properties(found, "id")
        else:
            messages.stored_fields(state, len(message.body))
            messages.history_of(state, redelivered=messages.was_delivered(message))
            kept = messages.properties(state, "id", expires_in_ms=None, copies=[])
        pamqp.frame.marshal(ContentHeader(properties=kept), 1)


PARTS = (property_lists, handshake_methods, fragments, move, cluster)


def seeds() -> Iterator[bytes]:
    every = b",".join(b"%c=%c1" % (kind, kind) for kind in b"tbBsUuIifDlLdTVSx")
    sealed = b"atext;cCC=A,=Sq,,BCC=A,,x-death=F,a=I1,,%b;d\2;e\1;gamq.rabbitmq.reply-to;h9;j1;lu"
    outer = b"cx-delivery-count=I1,timestamp_in_ms=l1,X-CipherMQ-id=S1;gamq.rabbitmq.reply-to.a;j1"
    yield script((0, sealed % every), (0, outer))
    yield script((0, b"atext;ca=S1"), (0, b"!\0\0"))
    login = b"\0a=S1,capabilities=F,a=t\1,,connection_name=Sme|%b|%b|en"
    yield script((START_OK, login % (b"PLAIN", b"\0a\0b")), options=b"\1")
    yield script((START_OK, login % (b"AMQPLAIN", b"\5LOGINS\0\0\0\1a")), options=b"\1")
    message = CONTENT, b"\1\x10" + sealed % every + b"|" + 40 * b"b"
    yield script(_DELIVER, message, (CONTENT, b"\1\0|" + 100 * b"b"), options=b"\2\0\5\x30")
    returned, got = b"\0\1\0\x3c\0\x32\1\x38\2no\1x\1k", b"\0\1\0\x3c\0\x47" + bytes(15)
    blocked, confirm = b"\0\0\0\x0a\0\x3c\3why", b"\0\1\0\x3c\0\x50" + bytes(9)
    plain = CONTENT, b"\1\0atext;ca=S1,x-death=A,=F,queue=Sq,,,ciphermq-to=A,=Sq;lu;j1|body"
    for part in (b"\3\0\5\x30", b"\4\0\5\x30"):
        yield script(_DELIVER, plain, (FRAME, confirm), (FRAME, blocked), options=part)
        yield script((FRAME, returned), plain, (RAW, methods.close(320, "bye")), options=part)
        yield script((FRAME, got), plain, options=part)
    for dead in (None, DeadInfo("q", "rejected", "why", 5)):
        state = messages.BatchState(
            "0" * 32, "alice", 3, 1, "k", 2, b"\5", 3, {1: b"\1"}, {1: b"\4"}, dead, 4
        )
        yield script((RAW, msgspec.json.encode(state)), options=b"\4\1")
