"""An AMQP connection with one channel, which forwards messages without decoding them.

A message's content header and body frames are sent exactly as they were received. So its properties
and headers can't change, whatever types they have, and a message costs a few microseconds.

Deliver, Publish, Ack and Nack are read and written here by hand. All methods that are sent once for
a queue or a connection go through pamqp.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import struct
from collections.abc import Callable
from typing import Any, Final, NamedTuple, cast

import pamqp.base
import pamqp.commands as spec
import pamqp.exceptions
import pamqp.frame
import pamqp.header
import pamqp.heartbeat

from ciphermq._common.background import restarting
from ciphermq._common.limits import KIB
from ciphermq.amqp.field_table import read_short
from ciphermq.errors import AmqpFault, ConnectFailed, ConnectionLost, MoveError, TlsFailed
from ciphermq.proxy.migration import limits
from ciphermq.proxy.migration.message import FRAME_OVERHEAD, MovedMessage
from ciphermq.proxy.migration.methods import AmqpDeclareQueue, AmqpOpen
from ciphermq.transport import sockets

_HEAD: Final = struct.Struct(">BHI")
_METHOD: Final = struct.Struct(">HH")
_TAG: Final = struct.Struct(">Q")
_METHOD_FRAME, _HEADER_FRAME, _BODY_FRAME, _HEARTBEAT_FRAME = 1, 2, 3, 8
_KINDS: Final = frozenset({_METHOD_FRAME, _HEADER_FRAME, _BODY_FRAME, _HEARTBEAT_FRAME})
_END: Final = 0xCE
_CHANNEL: Final = 1
_DELIVER, _RETURN = (60, 60), (60, 50)
_GOT = (60, 71)
_ACK, _NACK = (60, 80), (60, 120)
_CONNECTION_CLOSE, _CHANNEL_CLOSE = (10, 50), (20, 40)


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
"""The frame-max of the connections that move messages between brokers.

It is RabbitMQ's default, because frames are forwarded unchanged and must fit.
"""

MOVE_HEARTBEAT: Final = 30
"""Heartbeat interval. A broker that is silent for twice as long counts as lost."""


class AmqpClient(asyncio.Protocol):
    """A connection to one broker, made by `AmqpClient.open`. Any failure closes it permanently."""

    def __init__(self, address: AmqpAddress) -> None:
        self.address = address
        self.frame_max = MOVE_FRAME_MAX
        self.on_message: Callable[[MovedMessage], None] = _unexpected
        self.on_confirm: Callable[[int, bool, bool], None] = _unexpected
        """A callback for publisher confirms.

        It gets the delivery tag, the `multiple` flag, and whether the broker accepted the message.
        """
        self.on_return: Callable[[str], None] = _unexpected
        self.on_read: Callable[[], None] = nothing
        """Called when all received data has been handled."""
        self.on_failure: Callable[[Exception], None] = nothing
        self.blocked: str | None = None
        """The reason in the broker's Connection.Blocked, while it blocks publishers."""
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
        """The name by which RabbitMQ lists this connection, unless NAT changes the addresses."""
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
        try:
            async with asyncio.timeout(limits.MOVE_CONNECT_TIMEOUT):
                try:
                    await sockets.create_connection(
                        lambda: link, (address.host, address.port), address.tls
                    )
                except ssl.SSLError as error:
                    raise TlsFailed(f"{address!r}: TLS with this broker failed: {error}") from error
                except OSError as error:
                    raise ConnectFailed(f"{address!r} can't be reached: {error}") from error
                await link._handshake(vhost, frame_max)
        except TimeoutError:
            link.abort()
            raise ConnectFailed(
                f"{address!r} does not answer within {limits.MOVE_CONNECT_TIMEOUT} s"
            ) from None
        except BaseException:
            link.abort()
            raise
        return link

    async def _handshake(self, vhost: str, frame_max: int | None) -> None:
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
        self._heartbeats = asyncio.create_task(restarting(self._keep_alive))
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
        """Close the connection gracefully, or at once if it has failed."""
        with contextlib.suppress(Exception):
            async with asyncio.timeout(limits.MOVE_CONNECT_TIMEOUT):
                if self.failure is None:
                    self.ignore()
                    # RabbitMQ can lose acknowledgements that it has not handled when the Close
                    # arrives. So make a round trip on the channel first: the answer shows that it
                    # has handled them all.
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

    async def call[Method: pamqp.base.Frame](
        self, method: pamqp.base.Frame, *answers: type[Method]
    ) -> Method:
        """Send a method on the channel, and return the broker's answer."""
        self._send(_CHANNEL, method)
        return await self._expect(*answers)

    def send(self, method: pamqp.base.Frame) -> None:
        """Send a method that has no answer on the channel."""
        self._send(_CHANNEL, method)

    async def messages(self, queue: str) -> tuple[int, int]:
        """Return the number of ready messages in a queue, and the number of its consumers."""
        declared = await self.call(
            AmqpDeclareQueue(queue=queue, passive=True), spec.Queue.DeclareOk
        )
        return declared.message_count or 0, declared.consumer_count or 0

    def publish(
        self, exchange: bytes, routing_key: bytes, message: MovedMessage, *, mandatory: bool = True
    ) -> None:
        """Publish a message. If it is `mandatory` and no queue takes it, the broker returns it."""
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

    def requeue(self, tag: int) -> None:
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
        """From now on, ignore deliveries, and any reply of the broker that no caller awaits.

        The ignored deliveries are not acknowledged, so the broker requeues them.
        """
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
        # Check `is_closing` too: after a failed write, the transport is closing although
        # `connection_lost` has not run yet.
        if self._transport is None or self.failure is not None or self._transport.is_closing():
            return
        self._transport.write(data)

    async def _expect[Method: pamqp.base.Frame](self, *answers: type[Method]) -> Method:
        if self.failure is not None:
            raise self.failure
        self._awaited = answers
        waiting = self._answer = asyncio.get_running_loop().create_future()
        try:
            answer: Any = await waiting
        finally:
            # If this call was cancelled, the next request may already have stored its own future in
            # `_answer`. Don't remove that future.
            if self._answer is waiting:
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
        """Handle every complete frame. asyncio calls this."""
        self._heard = True
        buffer = self._buffer
        buffer += data
        start, end = 0, len(buffer)
        try:
            while end - start >= FRAME_OVERHEAD:
                kind, channel, size = _HEAD.unpack_from(buffer, start)
                stop = start + FRAME_OVERHEAD + size
                if kind not in _KINDS:
                    raise AmqpFault(501, f"{self.address!r} does not speak AMQP 0.9.1")
                # Check a method frame against the largest possible size, not against `frame_max`.
                # The broker's first methods arrive before a frame size is agreed, and may be longer
                # than that size.
                most = MOVE_FRAME_MAX if kind == _METHOD_FRAME else self.frame_max
                if size + FRAME_OVERHEAD > most:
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
            self._require(frame, 11)
            name = _METHOD.unpack_from(frame, 7)
            if channel == _CHANNEL and name in {_DELIVER, _RETURN, _GOT}:
                self._content_method = frame
            elif channel == _CHANNEL and name in {_ACK, _NACK}:
                self._require(frame, 20)
                (tag,) = _TAG.unpack_from(frame, 11)
                self.on_confirm(tag, bool(frame[19] & 1), name == _ACK)
            elif name in {_CONNECTION_CLOSE, _CHANNEL_CLOSE}:
                raise self._refusal(name, frame)
            else:
                self._method(self._unmarshal(frame))
        elif kind == _HEADER_FRAME:
            self._require(frame, 21)
            self._header = frame[7:-1]
            (self._content_left,) = _TAG.unpack_from(frame, 11)
            self._content = [frame]
            self._content_done()
        elif kind == _BODY_FRAME:
            self._content.append(frame)
            self._content_left -= len(frame) - FRAME_OVERHEAD
            self._content_done()

    def _content_done(self) -> None:
        if self._content_left > 0:
            return
        if self._content_left < 0 or not self._content_method or not self._header:
            raise AmqpFault(505, f"{self.address!r} sent content that belongs to no method")
        method, header, frames = self._content_method, self._header, b"".join(self._content)
        self._content.clear()
        self._content_method = self._header = b""
        name = _METHOD.unpack_from(method, 7)
        if name == _RETURN:
            self.on_return(_reply_text(method))
            return
        at = 11 if name == _GOT else 12 + method[11]
        exchange, end = read_short(method, at + 9)
        routing_key, end = read_short(method, end)
        (tag,) = _TAG.unpack_from(method, at)
        redelivered = bool(method[at + 8] & 1)
        self.on_message(MovedMessage(tag, exchange, routing_key, header, frames, redelivered))
        # pamqp refuses a routing key that isn't UTF-8, so build the GetOk without the key.
        if name == _GOT:
            left = int.from_bytes(method[end : end + 4], "big")
            self._method(spec.Basic.GetOk(tag, redelivered, message_count=left))

    def _require(self, frame: bytes, size: int) -> None:
        """Raise `AmqpFault` unless the frame has at least `size` bytes before its end byte."""
        if len(frame) <= size:
            raise AmqpFault(502, f"{self.address!r} sent a frame that is too short for its kind")

    def _unmarshal(self, frame: bytes) -> Any:
        try:
            return pamqp.frame.unmarshal(frame)[2]
        except Exception as error:  # pamqp raises many kinds of exception
            name = "{}.{}".format(*_METHOD.unpack_from(frame, 7))
            raise AmqpFault(502, f"{self.address!r} sent a malformed method {name}") from error

    def _method(self, method: Any) -> None:
        if isinstance(method, spec.Connection.Blocked):
            self.blocked = method.reason
        elif isinstance(method, spec.Connection.Unblocked):
            self.blocked = None
        elif isinstance(method, spec.Basic.Cancel):
            raise MoveError(
                f"{self.address!r} cancelled our consumer: its queue was deleted, or its node went "
                "away"
            )
        elif self._answer is not None and isinstance(method, self._awaited):
            if not self._answer.done():
                self._answer.set_result(method)
        elif not self._ignoring:
            raise AmqpFault(503, f"{self.address!r} sent {method.name} unexpectedly")

    def _refusal(self, name: tuple[int, ...], close: bytes) -> MoveError:
        text = _reply_text(close)
        if name == _CONNECTION_CLOSE:
            self._send(0, spec.Connection.CloseOk())
        self.reply = int.from_bytes(close[11:13], "big")
        return MoveError(f"{self.address!r} refused: {self.reply} {text}")

    def _fail(self, error: Exception) -> None:
        """Close the connection because of `error`. Only the first error is kept."""
        if self.failure is not None:
            return
        self.failure = error
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(error)
        self.abort()
        self.on_failure(error)


def _reply_text(frame: bytes) -> str:
    """Return the reply text of a Close or a Return. pamqp is not used, because it refuses a text
    that the broker has cut in the middle of a character.
    """
    return read_short(frame, 13)[0].decode(errors="replace")


def _unexpected(*_: object) -> None:
    raise AmqpFault(503, "the broker sent an unexpected message")


def nothing(*_: object) -> None:
    """A callback that does nothing."""
