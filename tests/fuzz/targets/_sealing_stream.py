"""A session through a sealing proxy, with an application, a hostile broker, and a sender that has
a valid key and seals whatever it likes.

Each script runs twice: in whole steps without the fast paths, and split into reads with them. Both
peers must get the same either way.
"""

from __future__ import annotations

import atexit
import functools
import re
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from ciphermq._common.clock import now_ms
from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.amqp.sealer import AmqpSealer
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.seal import seal
from ciphermq.errors import BodyRefused
from ciphermq.protocol import ids
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.proxy.amqp.frames import FrameReader
from ciphermq.proxy.model import ConsumeRule, PublishRule
from ciphermq.proxy.sealing import broker_methods, frames, stream
from fuzz.outcome import no_refusal
from fuzz.targets import _steps as steps
from fuzz.targets._steps import content, frame, heads, parts, script, short
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import Session

(
    CLIENT_RAW, CLIENT_METHOD, CONSUME, GET, PUBLISH,
    BROKER_RAW, BROKER_METHOD, DELIVER, GET_OK, RETURN, REPEAT,
) = range(11)  # fmt: skip
SEALED, SIGNED, PLAIN, ANY_PLAINTEXT, OTHER_TIME, CHANGED, OTHER_KEY, FOREIGN = range(8)
"""How the body of a broker's message is made."""

_CHANNELS = (1, 2, 3, 0)
"""The proxy takes the highest free one of 1 to 3 for itself."""
_PUBLISH_RULES = (
    PublishRule(name="free", vhost="/", exchange="free", routing_key="#", plain=True),
    PublishRule(
        name="orders", vhost="/", exchange="s", routing_key="#", receivers=("shop",), signed=True
    ),
    PublishRule(name="orders", vhost="/", exchange="x*", routing_key="#", receivers=("shop",)),
    PublishRule(name="orders", vhost="/", exchange="", routing_key="#", receivers=("shop",)),
)
_CONSUME_RULES = [
    ConsumeRule(vhost="/", queue=queue, rules=("orders",), senders=("shop",), **options)
    for queue, options in (
        ("q", {"required": True}),
        ("s", {"required": True, "signed": True}),
        ("u", {"required": True, "unchanged": True}),
        ("amq.*", {"required": True}),
        ("m", {"required": False, "unchanged": False}),
    )
]
_CHOSEN_TAG = re.compile(rb"ciphermq-[\w-]{22}")


class _Parties(NamedTuple):
    lenient: Session
    strict: Session
    """Has only queues that require sealed messages."""
    sealers: tuple[AmqpSealer, AmqpSealer, AmqpSealer]
    """The proxy's own without and with signatures, and that of a client that may not send."""


@functools.cache
def _parties() -> _Parties:
    home = Path(tempfile.mkdtemp(prefix="ciphermq-fuzz-"))
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    company = Company(home)
    options = {"publish": _PUBLISH_RULES, "channel_max": 3}
    lenient = Session(company, "shop", consume=_CONSUME_RULES, **options)
    strict = Session(company, "shop", consume=_CONSUME_RULES[:-1], strict=True, **options)
    own = [lenient.rules.publish(amqp_format.route(exchange, b"")) for exchange in (b"x", b"s")]
    return _Parties(lenient, strict, (*own, company.sealer("eve", "shop")))


def _other_key(argument: bytes) -> amqp_format.DataKey:
    """A data key with any rule, virtual host and time."""
    directory = _parties().lenient.directory
    hours, text = heads(argument, 1)
    created, session_key = now_ms() + (hours - 128) ** 3 * 10_000, secrets.token_bytes(32)
    rule, vhost = (each.decode(errors="replace") for each in parts(text[:600], 2))
    batch = seal(
        [OutgoingMessage(b"", {"rule": rule, "vhost": vhost}, sent_ms=created)],
        sender="shop", signer=directory.identity.signer, receivers=directory.keys(["shop"]),
        exchange="", routing_key="", batch_id=ids.new_batch_id(created), created_ms=created,
        session_key=session_key, label=derivation.AMQP_KEY_LABEL,
    )  # fmt: skip
    return amqp_format.DataKey(batch, session_key, created)


def _body(how: int, route: bytes, inner: bytes, text: bytes, genuine: list[bytes]) -> bytes:
    """A message's body. `genuine` gets each plaintext that an allowed sender has sealed."""
    if how == PLAIN:
        return text
    sealer = _parties().sealers[{SIGNED: 1, FOREIGN: 2}.get(how, 0)]
    key, properties = sealer.renew(), steps.property_list(inner)
    if how != FOREIGN:
        genuine.append(text)
    if how == ANY_PLAINTEXT:
        nonce = secrets.token_bytes(12)
        plaintext = now_ms().to_bytes(8, "big") + text
        return key.head + nonce + key._cipher.encrypt(nonce, plaintext, key.head[:6])
    if how == OTHER_TIME:  # never near a limit, which could pass between the two runs
        return key.seal(now_ms() + (heads(text, 1)[0] - 128) * 10**8, route, properties, text)
    if how == OTHER_KEY:
        key = _other_key(text)
        return key.seal(key.created_ms, route, properties, text)
    sealed = bytearray(sealer.seal_encoded(key, route, properties, text))
    if how == CHANGED:
        high, low, value, _ = heads(text, 3)
        at = (high << 8 | low) % len(sealed)
        sealed[at:] = bytes([sealed[at] ^ value]) + sealed[at + 1 :] if value else b""
    return bytes(sealed)


def _sent(operation: int, argument: bytes, genuine: list[bytes]) -> bytes:
    """The bytes of a step."""
    channel, rest = heads(argument, 1)
    channel = _CHANNELS[channel % 4]
    if operation in (CLIENT_RAW, BROKER_RAW):
        return steps.amqp_stream([heads(argument, 1)])[:20_000]
    if operation in (CLIENT_METHOD, BROKER_METHOD):
        of, number, rest = heads(rest, 2)
        return frame(1, channel, bytes([0, of, 0, number]) + rest)
    how, rest = heads(rest, 1)
    if operation == CONSUME:
        queue, tag = map(short, parts(rest, 2))
        return frames.method(channel, frames.CONSUME, b"\0\0%b%b%c\0\0\0\0" % (queue, tag, how))
    if operation == GET:
        return frames.method(channel, frames.GET, b"\0\0%b%c" % (short(rest), how))
    exchange, key, other_key, outer, inner, text = parts(rest, 6)
    route, text = short(exchange) + short(key), text * (300 if how & 64 else 1)
    if operation == PUBLISH:
        method, body = frames.PUBLISH + b"\0\0" + route + b"\1", text
    else:
        sealed_route = short(exchange) + short(other_key or key)
        body, tag = _body(how % 8, sealed_route, inner, text[:20_000], genuine), how >> 3 & 7
        method = {
            DELIVER: b"%b\1t%b\0%b" % (frames.DELIVER, tag.to_bytes(8, "big"), route),
            GET_OK: b"%b%b\0%b\0\0\0\0" % (frames.GET_OK, tag.to_bytes(8, "big"), route),
            RETURN: b"%b\1\x38\0%b" % (frames.RETURN, route),
        }[operation]
    return frame(1, channel, method) + content(channel, steps.property_list(outer), body)


class _Seen(NamedTuple):
    """A method with its content, or a heartbeat."""

    channel: int
    method: bytes
    properties: bytes = b""
    body: object = None


def _parse(data: bytes, with_content: tuple[bytes, ...]) -> Iterator[_Seen]:
    """What the proxy has sent. It must be whole frames, and each message must be in one piece."""
    reader = FrameReader(1 << 21)
    reader.feed(data)
    for first in iter(reader.next, None):
        assert first.type in (1, 8), "content without a method"
        if first.payload[:4] not in with_content:
            yield _Seen(first.channel, first.payload)
            continue
        header, body = reader.next(), b""
        assert (header.type, header.channel) == (2, first.channel)
        while len(body) != int.from_bytes(header.payload[4:12], "big"):
            piece = reader.next()
            assert (piece.type, piece.channel) == (3, first.channel)
            assert 8 < len(piece.raw) <= 4096
            body += piece.payload
        yield _Seen(first.channel, first.payload, header.payload[12:], body)
    assert not reader.held


def _by_broker(session: Session, data: bytes) -> Iterator[_Seen]:
    """What the broker got, without what is random in it."""
    for seen in _parse(_CHOSEN_TAG.sub(b"ciphermq-" + 22 * b"t", data), (frames.PUBLISH,)):
        route = seen.method[6:-1]
        if (
            seen.body is None
            or route.startswith(b"\4free")
            or property_list.REASON in seen.properties
        ):
            yield seen
            continue
        plain = session.rules.publish(route).open_own(seen.body)
        assert plain is not None, "a message has passed without a seal"
        assert plain.route == route
        property_list.delivered(plain.properties, seen.properties, b"")
        yield seen._replace(body=(plain.properties, plain.content))


def _by_client(data: bytes, genuine: list[bytes], *, strict: bool) -> Iterator[_Seen]:
    """What the application got."""
    for seen in _parse(data, (frames.DELIVER, frames.GET_OK, frames.RETURN)):
        yield seen
        if seen.method and seen.channel:
            broker_methods.check(seen.channel, seen.method)
        if seen.body is None or seen.method[:4] == frames.RETURN:
            continue
        start, end = property_list._layout(seen.properties)
        if strict or property_list.SENDER in _names(seen.properties[start + 4 : end]):
            assert property_list.decode(seen.properties)["headers"]["x-ciphermq-sender"] == "shop"
            assert any(text.endswith(seen.body) for text in genuine), "a forged message"


def _names(table: bytes) -> list[bytes]:
    try:
        return [field.name for field in property_list._fields(table)]
    except ValueError:  # a message without a seal keeps its headers, whatever they are
        return []


def _play(session: Session, sent: list[tuple[bool, bytes]], sizes: bytes | None) -> tuple:
    """Return what broker and application get, and the fault. `sizes` None: no fast paths."""
    session.reconnect()
    for rule in session.rules.queues:
        rule.blocked = None
    sealed, to_broker, to_client = session.sealed, b"", b""
    if sizes is None:
        sealed.client.note_message = sealed.broker.note_message = lambda *_: None
    for is_client, data in sent:
        for piece in steps.reads(data, sizes or b"\0"):
            (sealed.from_client if is_client else sealed.from_broker)(piece)
            to_broker += session.to_broker()
            to_client += session.to_client()
        if sealed.fault is not None:
            break
    return to_broker, to_client, str(sealed.fault)


@no_refusal()
def run(options: bytes, described: list[tuple[int, bytes]]) -> None:
    strict = bool(options[1] & 1)
    session = _parties().strict if strict else _parties().lenient
    sent: list[tuple[bool, bytes]] = []
    genuine: list[bytes] = []
    for operation, argument in described[:24]:
        if operation % 11 != REPEAT:
            sent.append((operation % 11 < BROKER_RAW, _sent(operation % 11, argument, genuine)))
        elif sent and len(sent[-1][1]) < 20_000:
            sent[-1] = sent[-1][0], sent[-1][1] * 3
    # The stream catches every error, so that a bug ends only one session, and logs it.
    bugs: list[Exception] = []
    log, stream._log = (
        stream._log,
        SimpleNamespace(error=lambda *_, **f: bugs.append(f["exc_info"])),
    )
    try:
        runs = [_play(session, sent, sizes) for sizes in (None, options[2:])]
    finally:
        stream._log = log
    if bugs:
        raise bugs[0]
    slow, fast = (
        [*_by_broker(session, to_broker), *_by_client(to_client, genuine, strict=strict), fault]
        for to_broker, to_client, fault in runs
    )
    for one, other in zip(slow, fast, strict=True):
        assert one == other, f"whole: {one!r:.600}, split: {other!r:.600}"


def open_in_application(_options: bytes, described: list[tuple[int, bytes]]) -> None:
    """A message as a program without a proxy opens it."""
    how, rest = heads(b"".join(argument for _, argument in described), 2)[1:]
    exchange, key, _, outer, inner, text = parts(rest, 6)
    try:  # as the program's AMQP library would
        reported = property_list.decode(
            property_list.delivered(steps.property_list(outer), b"\0\0", b"")
        )
    except BodyRefused:
        reported = {}
    genuine: list[bytes] = []
    body = _body(how % 8, short(exchange) + short(key), inner, text, genuine)
    opener = _parties().lenient.rules.consume(b"u" if how & 8 else b"m").opener
    opened = opener.open(body, reported, exchange="x", routing_key=key)
    assert not opened.sender or genuine[0].endswith(opened.body)


def seeds(part: int) -> Iterator[bytes]:
    def client(*numbers: int, rest: bytes = b"") -> tuple[int, bytes]:
        return CLIENT_METHOD, bytes(numbers) + rest

    def broker(*numbers: int, rest: bytes = b"") -> tuple[int, bytes]:
        return BROKER_METHOD, bytes(numbers) + rest

    def message(how: int, tag: int = 1, text: bytes = b"x|k||d\2|atext;ca=S1|body") -> bytes:
        return bytes([0, tag << 3 | how]) + text

    rich = b"x|k|o|cx-death=A,=F,a=I1,,,x-routed-by=Sn;gamq.rabbitmq.reply-to.a.b;j1;lu|"
    rich += b"cBCC=A,=Sq,,x-ciphermq-id=S1;gamq.rabbitmq.reply-to;h9;lu|body"
    opened, repeat, first = client(0, 20, 10, 0), (REPEAT, b""), bytes(7) + b"\1"
    consume, confirmed = (CONSUME, b"\0\0q|t"), broker(2, 60, 80, rest=first + b"\0")
    refused, ack_all = (DELIVER, message(PLAIN)), client(0, 60, 80, rest=bytes(8) + b"\1")
    get, heartbeat = (GET, b"\0\0s"), (BROKER_RAW, b"\1\3\0")
    scripts = [
        *([opened, consume, (DELIVER, message(how)), repeat, confirmed] for how in range(8)),
        [consume, (DELIVER, message(ANY_PLAINTEXT, text=b"x|k||||\1x\1k\0\0\0\2\0\0body"))],
        [consume, (DELIVER, message(OTHER_KEY, text=b"x|k||||\x80orders|/"))],
        [consume, (DELIVER, message(SEALED)), repeat, (DELIVER, message(SEALED, text=rich))],
        [(CONSUME, b"\0\0u|t"), (DELIVER, message(SEALED, text=b"|o|||cCC=A,=Su|body")), repeat],
        [(CONSUME, b"\0\0m|t"), broker(0, 60, 21, rest=b"\1t"), refused, broker(0, 60, 31, 1, 116)],
        [(CONSUME, b"\0\0other|t"), (DELIVER, message(PLAIN, text=rich)), (CONSUME, b"\0\0q|")],
        [get, (GET_OK, message(SEALED)), (GET_OK, message(SIGNED)), broker(0, 60, 72, 0)],
        [client(0, 50, 10, rest=bytes(8)), broker(0, 50, 11, rest=b"\x09amq.gen-1" + bytes(8))],
        [opened, (PUBLISH, message(0)), repeat, (RETURN, message(SEALED)), client(0, 20, 40)],
        [(PUBLISH, b"\0\0s|k||" + rich.split(b"|")[4] + b"||body"), (PUBLISH, b"\0\0free|k||||a")],
        [consume, refused, ack_all, broker(2, 60, 50, rest=bytes(5)), confirmed, confirmed],
        [consume, refused, client(2, 20, 10, 0), confirmed, broker(2, 20, 41)],
        [consume, refused, broker(2, 20, 40, rest=bytes(7)), client(0, 20, 41), broker(0, 20, 41)],
        [
            client(0, 90, 10), consume, refused, ack_all, client(0, 90, 20), (PUBLISH, message(0)),
            confirmed, broker(0, 90, 21), broker(0, 90, 21), client(0, 90, 30),
        ],
        [consume, heartbeat, (CLIENT_RAW, b"\7\1\0a|body"), (BROKER_RAW, b"\7\1\0|b")],
    ]  # fmt: skip
    for how in (SEALED, PLAIN):
        yield script((0, message(how, 0, rich)), options=bytes([part - 1]))
    for number, each in enumerate(scripts):
        yield script(*each, options=bytes([part, number % 5 == 4, (0, 0xA0, 0xC0)[number % 3], 0]))
