"""Keeps queues that expire while nobody uses them: `x-expires`, or `expires` in a policy.

A move disconnects all clients, so the broker would delete such a queue with its messages. The time
of a classic queue begins anew when the queue is declared passively: the move repeats that at both
sides, until clients are back. A consumer would do as well, but a client's exclusive consumer keeps
others out, and an auto-delete queue ends with its last consumer. For a quorum queue, only a
consumer counts: `QueueKeeper` has one there, which must get no message. RabbitMQ from 4.0 on
supports that only in AMQP 1.0.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from ciphermq.errors import CipherMQError, ConnectFailed, MoveError
from ciphermq.proxy.migration import limits
from ciphermq.proxy.migration.amqp_client import AmqpAddress, AmqpClient
from ciphermq.proxy.migration.broker import PRODUCT, MoveEnd

_TIMES: Final = 5
"""How often a queue is declared within the time after which it expires."""
_SELDOM: Final = 60.0
_OFTEN: Final = 0.05
_NOT_FOUND: Final = 404


@dataclass
class _Renewed:
    every: float
    due: float = 0.0


class QueueRenewal:
    """Declares expiring queues of one broker again and again, from `watch` until `close`."""

    def __init__(self, broker: MoveEnd, vhost: str) -> None:
        self._broker = broker
        self._vhost = vhost
        self._queues: dict[str, _Renewed] = {}
        self._link: AmqpClient | None = None
        self._turn = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self.gone: set[str] = set()
        """Queues that were deleted or have expired all the same."""

    async def watch(self, queues: Mapping[str, float]) -> None:
        """Renew these queues, too, from now on: names, and seconds after which each expires.

        Raises MoveError, TransportError.
        """
        new = {name: seconds for name, seconds in queues.items() if name not in self._queues}
        if not new:
            return
        for name, seconds in new.items():
            self._queues[name] = _Renewed(min(max(seconds / _TIMES, _OFTEN), _SELDOM))
            self.gone.discard(name)
        await self._renew()
        if self._task is None:
            self._task = asyncio.create_task(self._go_on())

    async def close(self) -> None:
        """Renew no queue any more: each has its whole time from now."""
        if self._task is not None:
            async with self._turn:  # no answer is under way then
                self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        with contextlib.suppress(CipherMQError):
            for each in self._queues.values():
                each.due = 0.0
            await self._renew()
        self._queues.clear()
        if self._link is not None:
            await self._link.close()
        self._task = self._link = None

    async def _go_on(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due = min((each.due for each in self._queues.values()), default=loop.time() + _SELDOM)
            await asyncio.sleep(max(due - loop.time(), _OFTEN / 2))
            # A broker that doesn't answer ends the move elsewhere. Its queues expire only while it
            # runs, so it is tried again.
            with contextlib.suppress(CipherMQError):
                await self._renew()

    async def _renew(self) -> None:
        """Declare all queues that are due."""
        loop = asyncio.get_running_loop()
        async with self._turn:
            for name, each in list(self._queues.items()):
                if each.due > loop.time():
                    continue
                if self._link is None or self._link.failure is not None:
                    self._link = await self._broker.link(self._vhost)
                began = loop.time()
                try:
                    await self._link.messages(name)
                except MoveError:
                    if self._link.reply != _NOT_FOUND:
                        raise
                    del self._queues[name]
                    self.gone.add(name)
                except asyncio.CancelledError:
                    self._link.abort()  # its answer would be taken for that to the next question
                    raise
                each.due = began + each.every


async def unused(broker: MoveEnd, vhost: str, queues: Mapping[str, int]) -> set[str]:
    """Those of these queues that have no consumer besides so many of the move's own."""
    found = set()
    link = await broker.link(vhost)
    try:
        for queue, ours in queues.items():
            try:
                _, consumers = await link.messages(queue)
            except MoveError:
                if link.reply != _NOT_FOUND:
                    raise
                link = await broker.link(vhost)
            else:
                found |= {queue} if consumers <= ours else set()
    finally:
        await link.close()
    return found


# --- AMQP 1.0 -------------------------------------------------------------------------------------


_SASL, _PLAIN_AMQP = b"AMQP\x03\x01\x00\x00", b"AMQP\x00\x01\x00\x00"
_OPEN, _BEGIN, _ATTACH, _CLOSE = 0x10, 0x11, 0x12, 0x18
_SASL_INIT, _SASL_OUTCOME, _SUCCESS = 0x41, 0x44, b"\x50\x00"
_SOURCE, _TARGET = 0x28, 0x29
_REFUSALS: Final = frozenset({0x16, 0x17, _CLOSE})  # detach, end, close
_NULL, _RECEIVER = b"\x40", b"\x41"
_EMPTY_FRAME: Final = b"\x00\x00\x00\x08\x02\x00\x00\x00"
_HEARTBEAT: Final = 5.0


class IdleReceiver:
    """An AMQP 1.0 receiver of one queue that never gives credit, so it gets no message."""

    def __init__(
        self, broker: MoveEnd, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._broker = broker
        self._reader = reader
        self._writer = writer
        ours, theirs = (writer.get_extra_info(f"{each}name") for each in ("sock", "peer"))
        self._name = f"{ours[0]}:{ours[1]} -> {theirs[0]}:{theirs[1]}"
        self._heartbeats: asyncio.Task[None] | None = None

    @classmethod
    async def open(cls, broker: MoveEnd, vhost: str, queue: str) -> IdleReceiver | None:
        """Consume from the queue at the first node that can be reached; None if there is no such
        queue.

        Raises TransportError, MoveError.
        """
        reason: Exception | None = None
        for node in broker.nodes:
            try:
                async with asyncio.timeout(limits.MOVE_CONNECT_TIMEOUT):
                    streams = await asyncio.open_connection(node.host, node.port, ssl=node.tls)
                    receiver = cls(broker, *streams)
                    try:
                        await receiver._attach(node, vhost, queue)
                    except BaseException:
                        await receiver.close()
                        raise
            except (OSError, EOFError) as error:  # a timeout is an OSError
                reason = error
            except MoveError:
                if await broker.api.ask("GET", "queues", vhost, queue) is not None:
                    raise
                return None
            else:
                return receiver
        raise ConnectFailed(f"{broker} can't be reached by AMQP 1.0: {reason}")

    async def _attach(self, node: AmqpAddress, vhost: str, queue: str) -> None:
        self._broker.ours.add(self._name)
        login = f"\0{node.user}\0{node.password}".encode()
        self._writer.write(_SASL)
        await self._reader.readexactly(len(_SASL))
        await self._answer()  # the mechanisms
        self._send(_SASL_INIT, _symbol("PLAIN"), _sized(0xB0, login), kind=1)
        code, outcome = await self._answer()
        if code != _SASL_OUTCOME or _SUCCESS not in outcome:
            raise MoveError(f"{node!r} refuses user {node.user!r} by AMQP 1.0")
        self._writer.write(_PLAIN_AMQP)
        await self._reader.readexactly(len(_PLAIN_AMQP))
        properties = _sized(0xD1, (2).to_bytes(4, "big") + _symbol("product") + _text(PRODUCT))
        self._send(_OPEN, _text(PRODUCT), _text(f"vhost:{vhost}"), *[_NULL] * 7, properties)
        self._send(_BEGIN, _NULL, _number(0), _number(1), _number(1))
        source = _described(_SOURCE, _text(f"/queues/{quote(queue, safe='')}"))
        place = (source, _described(_TARGET))
        self._send(_ATTACH, _text(queue), _number(0), _RECEIVER, _NULL, _NULL, *place)
        while True:
            code, _ = await self._answer()
            if code in _REFUSALS:
                raise MoveError(f"{node!r} refuses a consumer of queue {queue!r} by AMQP 1.0")
            if code == _ATTACH:
                break
        self._heartbeats = asyncio.create_task(self._keep_alive())

    async def close(self) -> None:
        """End the consumer, and wait until the broker knows."""
        if self._heartbeats is not None:
            self._heartbeats.cancel()
            self._send(_CLOSE)
        with contextlib.suppress(OSError, EOFError):
            async with asyncio.timeout(limits.MOVE_CONNECT_TIMEOUT):
                if self._heartbeats is not None:
                    while (await self._answer())[0] != _CLOSE:
                        pass
        self._writer.close()
        self._broker.ours.discard(self._name)

    async def _keep_alive(self) -> None:
        while True:
            await asyncio.sleep(_HEARTBEAT)
            self._writer.write(_EMPTY_FRAME)

    def _send(self, code: int, *fields: bytes, kind: int = 0) -> None:
        body = _described(code, *fields)
        head = (len(body) + 8).to_bytes(4, "big") + bytes((2, kind, 0, 0))
        self._writer.write(head + body)

    async def _answer(self) -> tuple[int, bytes]:
        """The next frame's code and content; heartbeats have the code 0."""
        size = int.from_bytes(await self._reader.readexactly(4), "big")
        frame = await self._reader.readexactly(size - 4)
        body = frame[frame[0] * 4 - 4 :]
        return (body[2] if body else 0), body


def _described(code: int, *fields: bytes) -> bytes:
    """A list of fields, with the code of its type."""
    return bytes((0, 0x53, code)) + _sized(0xD0, len(fields).to_bytes(4, "big") + b"".join(fields))


def _sized(kind: int, data: bytes) -> bytes:
    return bytes((kind,)) + len(data).to_bytes(4, "big") + data


def _text(text: str) -> bytes:
    return _sized(0xB1, text.encode())


def _symbol(text: str) -> bytes:
    return _sized(0xB3, text.encode())


def _number(value: int) -> bytes:
    return b"\x70" + value.to_bytes(4, "big")
