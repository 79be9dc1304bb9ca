"""An AMQP connection with one channel, which forwards messages without decoding them.

A message's content header and body frames are sent exactly as they were received. So its properties
and headers can't change, whatever types they have, and a message costs a few microseconds.

Deliver, Publish, Ack and Nack are read and written here by hand. All methods that are sent once for
a queue or a connection go through pamqp.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import itertools
import ssl
import struct
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, TypeVar, cast

import pamqp.base
import pamqp.commands as spec
import pamqp.exceptions
import pamqp.frame
import pamqp.header
import pamqp.heartbeat

from ciphermq.errors import AmqpFault, ConnectFailed, ConnectionLost, MoveError, TlsFailed
from ciphermq.limits import KIB
from ciphermq.proxy.migration import limits

Method = TypeVar("Method", bound=pamqp.base.Frame)

_HEAD: Final = struct.Struct(">BHI")
_METHOD: Final = struct.Struct(">HH")
_TAG: Final = struct.Struct(">Q")
_METHOD_FRAME, _HEADER_FRAME, _BODY_FRAME, _HEARTBEAT_FRAME = 1, 2, 3, 8
_KINDS: Final = frozenset({_METHOD_FRAME, _HEADER_FRAME, _BODY_FRAME, _HEARTBEAT_FRAME})
_OVERHEAD: Final = 8  # type, channel, size; end
_END: Final = 0xCE
_CHANNEL: Final = 1
_DELIVER, _RETURN = (60, 60), (60, 50)
_GOT = (60, 71)
_ACK, _NACK = (60, 80), (60, 120)
_CLOSING = (spec.Connection.Close, spec.Channel.Close, spec.Basic.Cancel)


class AmqpAddress(NamedTuple):
    """A broker's address, and the user to connect as."""

    host: str
    port: int
    user: str
    password: str
    tls: ssl.SSLContext | None = None

    def __repr__(self) -> str:
        return f"{self.host}:{self.port}"


MOVE_FRAME_MAX: Final = 128 * KIB
"""RabbitMQ's default. The move sends a frame from one broker to the other unchanged."""

MOVE_HEARTBEAT: Final = 30
"""A broker that is silent for twice as long counts as lost."""


class AmqpClient(asyncio.Protocol):
    """A connection to one broker, made by `AmqpClient.open`. Every failure closes it for good."""

    def __init__(self, address: AmqpAddress) -> None:
        self.address = address
        self.frame_max = MOVE_FRAME_MAX
        self.on_message: Callable[[MovedMessage], None] = _unexpected
        self.on_confirm: Callable[[int, bool, bool], None] = _unexpected
        """(tag, multiple, whether the broker accepted it)"""
        self.on_return: Callable[[str], None] = _unexpected
        self.on_read: Callable[[], None] = nothing
        """Called when all received data has been handled."""
        self.on_failure: Callable[[Exception], None] = nothing
        self.blocked: str | None = None
        """Why the broker accepts no messages at the moment."""
        self.reply: int | None = None
        """The code with which the broker closed the channel or the connection."""
        self.failure: Exception | None = None
        self._transport: asyncio.Transport | None = None
        self._closed = asyncio.get_running_loop().create_future()
        self._answer: asyncio.Future[pamqp.base.Frame] | None = None
        self._awaited: tuple[type[pamqp.base.Frame], ...] = ()
        self._buffer = bytearray()
        self._content: list[bytes] = []
        self._content_left = 0
        self._content_method = b""
        self._header = b""
        self._heartbeats: asyncio.Task[None] | None = None
        self._heard = True
        self._paused = False
        self._ignoring = False

    @property
    def name(self) -> str:
        """RabbitMQ's name of the connection, unless addresses are translated on the way."""
        if self._transport is None:
            return ""
        ours, theirs = (self._transport.get_extra_info(f"{each}name") for each in ("sock", "peer"))
        return f"{ours[0]}:{ours[1]} -> {theirs[0]}:{theirs[1]}" if ours and theirs else ""

    # --- opening and closing --------------------------------------------------------------------

    @classmethod
    async def open(
        cls, address: AmqpAddress, vhost: str, *, frame_max: int | None = None
    ) -> AmqpClient:
        """Connect and open a channel. `frame_max` limits the frames' size further.

        Raises ConnectFailed, TlsFailed, ConnectionLost; MoveError where the broker refuses.
        """
        link = cls(address)
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(limits.MOVE_CONNECT_TIMEOUT):
                try:
                    await loop.create_connection(
                        lambda: link, address.host, address.port, ssl=address.tls
                    )
                except ssl.SSLError as error:
                    raise TlsFailed(f"{address!r}: no TLS with this broker: {error}") from error
                except OSError as error:
                    raise ConnectFailed(f"{address!r} can't be reached: {error}") from error
                await link._shake_hands(vhost, frame_max)
        except TimeoutError:
            link.abort()
            raise ConnectFailed(
                f"{address!r} does not answer within {limits.MOVE_CONNECT_TIMEOUT} s"
            ) from None
        except BaseException:
            link.abort()
            raise
        return link

    async def _shake_hands(self, vhost: str, frame_max: int | None) -> None:
        address = self.address
        start = asyncio.ensure_future(self._expect(spec.Connection.Start))
        await asyncio.sleep(0)
        self._write(b"AMQP\x00\x00\x09\x01")
        await start
        capabilities = (
            "publisher_confirms",
            "basic.nack",
            "consumer_cancel_notify",
            "connection.blocked",
            "authentication_failure_close",
        )
        self._send(
            0,
            spec.Connection.StartOk(
                client_properties={
                    "product": "CipherMQ proxy: move",
                    "connection_name": f"move of {vhost}",
                    "capabilities": dict.fromkeys(capabilities, True),
                },
                mechanism="PLAIN",
                response=f"\0{address.user}\0{address.password}",
            ),
        )
        tune = await self._expect(spec.Connection.Tune)
        bounds = [each for each in (tune.frame_max, frame_max, MOVE_FRAME_MAX) if each]
        self.frame_max = min(bounds)
        self._send(
            0,
            spec.Connection.TuneOk(
                channel_max=tune.channel_max,
                frame_max=self.frame_max,
                heartbeat=MOVE_HEARTBEAT,
            ),
        )
        self._heartbeats = asyncio.create_task(self._keep_alive())
        self._send(0, AmqpOpen(virtual_host=vhost))
        await self._expect(spec.Connection.OpenOk)
        await self.call(spec.Channel.Open(), spec.Channel.OpenOk)

    async def _keep_alive(self) -> None:
        """Send heartbeats, and fail when the broker sends nothing for too long."""
        silent = 0
        while True:
            await asyncio.sleep(MOVE_HEARTBEAT / 2)
            self._write(pamqp.frame.marshal(pamqp.heartbeat.Heartbeat(), 0))
            silent = 0 if self._heard or self._paused else silent + 1
            self._heard = False
            if silent > 4:
                self._fail(ConnectionLost(f"{self.address!r} has been silent for too long"))

    async def close(self) -> None:
        """Close the connection in order, or at once when it has failed."""
        with contextlib.suppress(Exception):
            async with asyncio.timeout(limits.MOVE_CONNECT_TIMEOUT):
                if self.failure is None:
                    self.ignore()
                    # RabbitMQ can lose an acknowledgement that it has not handled when it gets the
                    # Close. The channel's answer shows that it has handled them all.
                    await self.call(spec.Basic.Qos(prefetch_count=1), spec.Basic.QosOk)
                    self._send(0, spec.Connection.Close(reply_code=200, reply_text="OK"))
                    await self._expect(spec.Connection.CloseOk)
        self.abort()
        await self._closed

    def abort(self) -> None:
        """Close the connection at once."""
        if self._heartbeats is not None:
            self._heartbeats.cancel()
        if self._transport is not None:
            self._transport.abort()
        elif not self._closed.done():
            self._closed.set_result(None)

    # --- sending --------------------------------------------------------------------------------

    async def call(self, method: pamqp.base.Frame, *answers: type[Method]) -> Method:
        """Send a method on the channel, and return the broker's answer."""
        self._send(_CHANNEL, method)
        return await self._expect(*answers)

    def send(self, method: pamqp.base.Frame) -> None:
        """Send a method without an answer on the channel."""
        self._send(_CHANNEL, method)

    async def messages(self, queue: str) -> tuple[int, int]:
        """How many messages are ready in a queue, and how many consumers it has."""
        declared = await self.call(
            AmqpDeclareQueue(queue=queue, passive=True), spec.Queue.DeclareOk
        )
        return declared.message_count or 0, declared.consumer_count or 0

    def publish(
        self, exchange: bytes, routing_key: bytes, message: MovedMessage, *, mandatory: bool = True
    ) -> None:
        """Publish a message; the broker returns a mandatory one that no queue takes."""
        method = b"".join(
            (
                b"\x00\x3c\x00\x28\x00\x00",
                bytes((len(exchange),)),
                exchange,
                bytes((len(routing_key),)),
                routing_key,
                b"\x01" if mandatory else b"\x00",
            )
        )
        self._write(
            b"".join(
                (_HEAD.pack(_METHOD_FRAME, _CHANNEL, len(method)), method, b"\xce", message.frames)
            )
        )

    def acknowledge(self, tag: int, *, multiple: bool = True) -> None:
        """Acknowledge this message, and all before it if `multiple`."""
        self._write(
            _HEAD.pack(_METHOD_FRAME, _CHANNEL, 13)
            + b"\x00\x3c\x00\x50"
            + _TAG.pack(tag)
            + (b"\x01\xce" if multiple else b"\x00\xce")
        )

    def give_back(self, tag: int) -> None:
        """Requeue this message to its original position."""
        self._write(
            _HEAD.pack(_METHOD_FRAME, _CHANNEL, 13)
            + b"\x00\x3c\x00\x78"
            + _TAG.pack(tag)
            + b"\x02\xce"
        )

    def pause(self) -> None:
        if not self._paused and self._transport is not None:
            self._paused = True
            self._transport.pause_reading()

    def ignore(self) -> None:
        """Ignore deliveries from now on: they are not acknowledged, so the broker requeues them.
        Also ignore answers that nothing waits for."""
        self._ignoring = True
        self.on_message = nothing
        self.resume()

    def resume(self) -> None:
        if self._paused and self._transport is not None:
            self._paused = False
            self._transport.resume_reading()

    def _send(self, channel: int, method: pamqp.base.Frame) -> None:
        self._write(pamqp.frame.marshal(method, channel))

    def _write(self, data: bytes) -> None:
        # After a failed write, the transport is closing before it calls `connection_lost`.
        if self._transport is None or self.failure is not None or self._transport.is_closing():
            return
        self._transport.write(data)

    async def _expect(self, *answers: type[Method]) -> Method:
        if self.failure is not None:
            raise self.failure
        self._awaited = answers
        waiting = self._answer = asyncio.get_running_loop().create_future()
        try:
            answer: Any = await waiting
        finally:
            if self._answer is waiting:  # a cancelled caller may end after the next has asked
                self._answer = None
        found: Method = answer
        return found

    # --- receiving ------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(ConnectionLost(f"{self.address!r} ended the connection: {exc or 'no reason'}"))
        if not self._closed.done():
            self._closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        """For asyncio: handle every complete frame."""
        self._heard = True
        buffer = self._buffer
        buffer += data
        start, end = 0, len(buffer)
        try:
            while end - start >= _OVERHEAD:
                kind, channel, size = _HEAD.unpack_from(buffer, start)
                stop = start + _OVERHEAD + size
                if kind not in _KINDS:
                    raise AmqpFault(501, f"{self.address!r} does not speak AMQP 0.9.1")
                # Methods before Tune may be longer than the frame size that is agreed later.
                most = MOVE_FRAME_MAX if kind == _METHOD_FRAME else self.frame_max
                if size + _OVERHEAD > most:
                    raise AmqpFault(501, f"{self.address!r} sent a frame of {size:,} bytes")
                if stop > end:
                    break
                if buffer[stop - 1] != _END:
                    raise AmqpFault(501, f"{self.address!r} sent a frame without its end")
                self._frame(kind, channel, bytes(buffer[start:stop]))
                start = stop
            del buffer[:start]
            self.on_read()
        except Exception as error:  # noqa: BLE001 - every error ends this connection
            self._fail(error)

    def _frame(self, kind: int, channel: int, frame: bytes) -> None:
        if kind == _METHOD_FRAME:
            name = _METHOD.unpack_from(frame, 7)
            if channel == _CHANNEL and name in {_DELIVER, _RETURN, _GOT}:
                self._content_method = frame
            elif channel == _CHANNEL and name in {_ACK, _NACK}:
                (tag,) = _TAG.unpack_from(frame, 11)
                self.on_confirm(tag, bool(frame[19] & 1), name == _ACK)
            else:
                self._method(frame)
        elif kind == _HEADER_FRAME:
            self._header = frame[7:-1]
            (self._content_left,) = _TAG.unpack_from(frame, 11)
            self._content = [frame]
            self._content_done()
        elif kind == _BODY_FRAME:
            self._content.append(frame)
            self._content_left -= len(frame) - _OVERHEAD
            self._content_done()

    def _content_done(self) -> None:
        if self._content_left > 0:
            return
        if self._content_left < 0 or not self._content_method:
            raise AmqpFault(505, f"{self.address!r} sent content that belongs to no method")
        method, frames = self._content_method, b"".join(self._content)
        self._content.clear()
        self._content_method = b""
        name = _METHOD.unpack_from(method, 7)
        if name == _RETURN:
            returned = cast("spec.Basic.Return", pamqp.frame.unmarshal(method)[2])
            self.on_return(returned.reply_text)
            return
        at = 11 if name == _GOT else 12 + method[11]
        (tag,) = _TAG.unpack_from(method, at)
        redelivered = bool(method[at + 8] & 1)
        at += 9
        exchange = method[at + 1 : at + 1 + method[at]]
        at += 1 + len(exchange)
        routing_key = method[at + 1 : at + 1 + method[at]]
        self.on_message(MovedMessage(tag, exchange, routing_key, self._header, frames, redelivered))
        if name == _GOT:
            self._method(method)

    def _method(self, frame: bytes) -> None:
        method: Any = pamqp.frame.unmarshal(frame)[2]
        if isinstance(method, spec.Connection.Blocked):
            self.blocked = method.reason
        elif isinstance(method, spec.Connection.Unblocked):
            self.blocked = None
        elif isinstance(method, _CLOSING):
            raise self._refusal(method)
        elif self._answer is not None and isinstance(method, self._awaited):
            if not self._answer.done():
                self._answer.set_result(method)
        elif not self._ignoring:
            raise AmqpFault(503, f"{self.address!r} sent {method.name} unexpectedly")

    def _refusal(self, method: Any) -> Exception:
        if isinstance(method, spec.Basic.Cancel):
            return MoveError(
                f"{self.address!r} cancelled our consumer: its queue was deleted, or its node went "
                "away"
            )
        if isinstance(method, spec.Connection.Close):
            self._send(0, spec.Connection.CloseOk())
        self.reply = method.reply_code
        return MoveError(f"{self.address!r} refused: {method.reply_code} {method.reply_text}")

    def _fail(self, error: Exception) -> None:
        """Close the connection; the first error is the reason."""
        if self.failure is not None:
            return
        self.failure = error
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(error)
        self.abort()
        self.on_failure(error)


def _unexpected(*_: object) -> None:
    raise AmqpFault(503, "the broker sent an unexpected message")


def nothing(*_: object) -> None:
    """A callback for what doesn't matter."""


# A message that is set aside or left at the source is wrapped: it keeps its body, and one header
# holds its original header, exchange and routing key. So the broker ignores what its own headers
# ask for: it doesn't expire and isn't copied.


_FLAGS_AT: Final = 12
_EXPIRATION, _USER_ID = 1 << 8, 1 << 4
_SIZE: Final = struct.Struct(">Q")
_COVER: Final = b"\x0dciphermq-movex"
"""The name of the header in a table of headers, and the type of its value: bytes."""
_COVERED: Final = ((1 << 13) | (1 << 12)).to_bytes(2, "big")
"""The flags of a message with headers and a delivery mode."""
_DURABLE: Final = b"\x02"


class MovedMessage(NamedTuple):
    """A delivery. `header` is the content header's payload, `frames` all frames of the content."""

    tag: int
    exchange: bytes
    routing_key: bytes
    header: bytes
    frames: bytes
    redelivered: bool = False
    """Whether it may have been delivered before."""

    @property
    def size(self) -> int:
        size: int = _SIZE.unpack_from(self.header, 4)[0]
        return size

    @property
    def expires(self) -> bool:
        """Whether the message has a time to live of its own."""
        return bool(self._flags & _EXPIRATION)

    @property
    def has_copies(self) -> bool:
        """Whether the message may have a CC header, which the default exchange would follow."""
        return b"\x02CC" in self.header

    @property
    def user_id(self) -> str | None:
        """The validated user id, if the message has one."""
        if not self._flags & _USER_ID:
            return None
        header = pamqp.header.ContentHeader()
        header.unmarshal(self.header)
        return header.properties.user_id

    @property
    def _flags(self) -> int:
        return int.from_bytes(self.header[_FLAGS_AT : _FLAGS_AT + 2], "big")

    def covered(self, frame_max: int) -> MovedMessage:
        """The message, wrapped. Raises MoveError when its headers leave no room for that."""
        rest = b"".join(
            (
                bytes((len(self.exchange),)),
                self.exchange,
                bytes((len(self.routing_key),)),
                self.routing_key,
                self.header,
            )
        )
        table = _COVER + len(rest).to_bytes(4, "big") + rest
        header = b"".join(
            (self.header[:_FLAGS_AT], _COVERED, len(table).to_bytes(4, "big"), table, _DURABLE)
        )
        frame = _header_frame(header)
        if len(frame) > frame_max:
            raise MoveError(f"a message has {len(self.header):,} bytes of headers: too many")
        body = self.frames[len(self.header) + _OVERHEAD :]
        return MovedMessage(self.tag, b"", b"", header, frame + body)

    def uncovered(self) -> MovedMessage:
        """The original of a wrapped message."""
        start = self.header.find(_COVER)
        if start < 0:
            raise MoveError("a message that was set aside is not as a move has written it")
        start += len(_COVER)
        size = int.from_bytes(self.header[start : start + 4], "big")
        rest = self.header[start + 4 : start + 4 + size]
        at = 1 + rest[0]
        exchange, key = rest[1:at], rest[at + 1 : at + 1 + rest[at]]
        header = rest[at + 1 + len(key) :]
        body = self.frames[len(self.header) + _OVERHEAD :]
        return MovedMessage(self.tag, exchange, key, header, _header_frame(header) + body)


def _header_frame(payload: bytes) -> bytes:
    return b"\x02\x00\x01" + len(payload).to_bytes(4, "big") + payload + b"\xce"


def empty() -> MovedMessage:
    """A message without properties or body."""
    header = pamqp.header.ContentHeader(body_size=0, properties=spec.Basic.Properties())
    frame = pamqp.frame.marshal(header, 1)
    return MovedMessage(0, b"", b"", frame[7:-1], frame)


# The API reports `5` for a number of any of nine types, and `"undefined"` for AMQP's void, with
# which a binding of a headers exchange asks only for a header's presence. A binding made from that
# report may never match again. But the API also reports a hash of each binding's typed arguments:
# so `examining.py` finds the types by making bindings of all possible ones and comparing hashes.
#
# A typed value is a pair of RabbitMQ's name of the type and the value. A table is a list of names
# and typed values.


Typed = tuple[str, Any]
Table = list[tuple[str, Typed]]

_MOST: Final = 200
_NOT_TEXT: Final = "Not UTF-8, base64 is: "

# The letter of each type in an AMQP table, and how its value is written there.
_NUMBERS: Final = {
    "signedint": ("I", ">i"),
    "long": ("l", ">q"),
    "timestamp": ("T", ">Q"),
    "byte": ("b", ">b"),
    "unsignedbyte": ("B", ">B"),
    "short": ("s", ">h"),
    "unsignedshort": ("u", ">H"),
    "unsignedint": ("i", ">I"),
}
_FRACTIONS: Final = {"double": ("d", ">d"), "float": ("f", ">f")}


def is_plain(arguments: dict[str, Any]) -> bool:
    """Whether the API can reproduce a binding with these arguments exactly."""
    return all(
        isinstance(value, bool)
        or (isinstance(value, str) and value != "undefined" and not value.startswith(_NOT_TEXT))
        for value in arguments.values()
    )


def possible(arguments: dict[str, Any]) -> Iterator[Table]:
    """Tables that the API would report like this, the likeliest first, up to a limit.

    Most applications use one type for all their numbers.
    """
    names = sorted(arguments, key=str.encode)
    choices = [list(_possible(arguments[name])) for name in names]
    longest = max(map(len, choices), default=0)
    alike = (tuple(each[min(at, len(each) - 1)] for each in choices) for at in range(longest))
    for values in itertools.islice(itertools.chain(alike, itertools.product(*choices)), _MOST):
        yield list(zip(names, values, strict=True))


def _possible(value: Any) -> Iterator[Typed]:
    """Typed values that the API would report like this, the likeliest first."""
    if isinstance(value, bool):
        return iter([("bool", value)])
    if isinstance(value, str):
        return _texts(value)
    if isinstance(value, int):
        return _integers(value)
    if isinstance(value, float):
        return _fractions(value)
    if isinstance(value, list):
        choices = itertools.product(*(list(_possible(each)) for each in value))
        return (("array", list(values)) for values in choices)
    choices = itertools.product(*(list(_possible(each)) for each in value.values()))
    return (("table", list(zip(value, values, strict=True))) for values in choices)


def _texts(value: str) -> Iterator[Typed]:
    if value == "undefined":
        yield "void", None
    data = value.encode()
    if value.startswith(_NOT_TEXT):
        with contextlib.suppress(ValueError):
            data = base64.b64decode(value.removeprefix(_NOT_TEXT), validate=True)
    yield "longstr", data
    yield "binary", data


def _integers(value: int) -> Iterator[Typed]:
    for kind, (_, form) in _NUMBERS.items():
        with contextlib.suppress(struct.error):
            struct.pack(form, value)
            yield kind, value


def _fractions(value: float) -> Iterator[Typed]:
    for kind in _FRACTIONS:
        yield kind, value
    # RabbitMQ reports a decimal as its number of places, a point, and its digits.
    places, _, digits = repr(value).partition(".")
    if places.isdigit() and digits.isdigit():
        for zeros in range(10 - len(digits)):
            yield "decimal", (int(places), int(digits) * 10**zeros)


# --- encoding -----------------------------------------------------------------------------------


def encode(table: Table) -> bytes:
    """A field table, with its length."""
    data = b"".join(_short(name) + _field(*value) for name, value in table)
    return len(data).to_bytes(4, "big") + data


def _short(text: str) -> bytes:
    data = text.encode()
    return bytes((len(data),)) + data


def _field(kind: str, value: Any) -> bytes:
    if number := _NUMBERS.get(kind) or _FRACTIONS.get(kind):
        return number[0].encode() + struct.pack(number[1], value)
    if kind in {"longstr", "binary"}:
        data = bytes(value)
        return (b"S" if kind == "longstr" else b"x") + len(data).to_bytes(4, "big") + data
    if kind == "bool":
        return b"t" + bytes((value,))
    if kind == "decimal":
        return b"D" + struct.pack(">BI", *value)
    if kind == "table":
        return b"F" + encode(value)
    if kind == "array":
        data = b"".join(_field(*each) for each in value)
        return b"A" + len(data).to_bytes(4, "big") + data
    return b"V"


# pamqp restricts names to the letters and the length of the AMQP specification. RabbitMQ accepts
# any UTF-8 of up to 255 bytes, such as `Aufträge`, `discount-10%` and `orders*`. So the broker
# alone checks names. A table of arguments may be given already encoded (`encode`), since pamqp
# chooses the types of numbers itself.


_NO_CREDIT = encode(
    [("x-credit", ("table", [("credit", ("long", 0)), ("drain", ("bool", False))]))]
)


class _AnyName:
    """A method whose names only the broker checks."""

    def validate(self) -> None:
        """Accept everything."""


class AmqpOpen(_AnyName, spec.Connection.Open):
    """Connection.Open, to a virtual host of any name."""


class AmqpDeclareQueue(_AnyName, spec.Queue.Declare):
    """Queue.Declare for any name."""


class _AnyArguments(_AnyName, pamqp.base.Frame):
    """A method whose last argument is `table`, encoded already."""

    table: bytes = bytes(4)

    def marshal(self) -> bytes:
        return super().marshal()[:-4] + self.table


class AmqpBindQueue(_AnyArguments, spec.Queue.Bind):
    """Queue.Bind for any names, and arguments of any types."""


class AmqpBindExchange(_AnyArguments, spec.Exchange.Bind):
    """Exchange.Bind for any names, and arguments of any types."""


class AmqpDeclareExchange(_AnyName, spec.Exchange.Declare):
    """Exchange.Declare for any name."""


class AmqpDeleteExchange(_AnyName, spec.Exchange.Delete):
    """Exchange.Delete for any name."""


class AmqpConsume(_AnyName, spec.Basic.Consume):
    """Basic.Consume for any name."""


class AmqpConsumeWithoutCredit(_AnyArguments, spec.Basic.Consume):
    """Basic.Consume without credit: brokers that support it deliver no message."""

    table = _NO_CREDIT


class AmqpGet(_AnyName, spec.Basic.Get):
    """Basic.Get for any name."""
