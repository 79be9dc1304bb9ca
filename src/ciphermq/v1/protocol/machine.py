"""The 1.x protocol of one connection as a state machine: bytes in, lines out; lines in, bytes out.

It uses no socket and no clock. Like `ciphermq.protocol.cmq2.machine.Cmq2Machine`, it has two ways
to pass received bytes, so the same kind of connection can use either::

    receive_data(data)                            any part of the stream
    get_buffer() → fill it → buffer_updated(n)    as `asyncio.BufferedProtocol` does

The greatest length of a line depends on its first word, so a message is refused before it is read
completely. A server answers a line that is too long with an error, and skips the rest of it. A
client treats such a line as a fault, which ends the connection.

The protocol has no HELLO and no CLOSE, so there are no states: each side may send anything at any
time. Replies must have the order of their commands. The server ensures that, because it may have to
wait for a disk before it can answer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from ciphermq.errors import RemoteProtocolError
from ciphermq.protocol.cmq2.codec import Buffer
from ciphermq.protocol.cmq2.machine import new_scratch
from ciphermq.v1.protocol import codec
from ciphermq.v1.protocol.messages import Command, InvalidCommand, Reply

Heard = TypeVar("Heard")


class V1Machine(Generic[Heard]):
    """Splits a stream into lines; `V1ServerMachine` and `V1ClientMachine` decode them."""

    def __init__(
        self,
        read: Callable[[bytes], Heard],
        longest: Callable[[bytes | bytearray], int],
        overrun: Callable[[bytes | bytearray], Heard],
        scratch: memoryview | None = None,
    ) -> None:
        """`longest` returns a line's greatest length by its first bytes; `overrun` returns the
        result for a line that is longer, or raises the `fault`. Machines of one thread can share a
        `scratch` buffer."""
        self.fault: RemoteProtocolError | None = None
        """How the peer broke the protocol. Nothing is read after it."""
        self._read = read
        self._longest = longest
        self._overrun = overrun
        self._scratch = new_scratch() if scratch is None else scratch
        self._partial = bytearray()
        self._skipping = False
        self._heard: list[Heard] = []

    @property
    def mid_frame(self) -> bool:
        return bool(self._partial) or self._skipping

    def receive_data(self, data: Buffer) -> None:
        self._receive(bytes(data))

    def get_buffer(self) -> memoryview:
        """Buffer for the next bytes; never empty. Call `buffer_updated` after writing into it."""
        return self._scratch

    def buffer_updated(self, size: int) -> None:
        """`size` bytes were written to the start of the buffer from `get_buffer`."""
        self._receive(bytes(self._scratch[:size]))

    def events(self) -> list[Heard]:
        """The lines decoded since the last call, oldest first."""
        heard, self._heard = self._heard, []
        return heard

    def _receive(self, data: bytes) -> None:
        if self.fault is not None:
            return
        try:
            self._cut(data)
        except RemoteProtocolError as fault:
            self.fault = fault
            self._partial.clear()

    def _cut(self, data: bytes) -> None:
        start = 0
        while (end := data.find(b"\n", start)) >= 0:
            if self._skipping:
                self._skipping = False
            else:
                self._take(bytes(self._partial) + data[start:end])
                self._partial.clear()
            start = end + 1
        if self._skipping:
            return
        self._partial += data[start:]
        # Checked by the bytes alone, so that the result does not depend on how they arrived.
        if len(self._partial) > self._longest(self._partial):
            self._heard.append(self._overrun(self._partial))
            self._skipping = True
            self._partial.clear()

    def _take(self, line: bytes) -> None:
        if len(line) > self._longest(line):
            self._heard.append(self._overrun(line))
        else:
            self._heard.append(self._read(line.removesuffix(b"\r")))


class V1ServerMachine(V1Machine[Command | InvalidCommand]):
    """The server's side: receives commands, sends replies and messages."""

    def __init__(self, scratch: memoryview | None = None) -> None:
        super().__init__(
            codec.decode_command, codec.longest_command, codec.command_too_long, scratch
        )


class V1ClientMachine(V1Machine[Reply]):
    """The client's side: sends commands, receives replies and messages."""

    def __init__(self, scratch: memoryview | None = None) -> None:
        super().__init__(codec.decode_reply, codec.longest_reply, codec.reply_too_long, scratch)
