"""Splits the bytes that a 1.x connection receives into lines, and decodes them.

This module uses no socket and no clock. It accepts received bytes in the same two ways as
`ciphermq.protocol.cmq2.machine.Cmq2Machine`, so that one transport can feed either protocol::

    receive_data(data)                            any part of the stream
    get_buffer() → fill it → buffer_updated(n)    as `asyncio.BufferedProtocol` does

A line's maximum length depends on its first word, so an oversized message is refused before it has
been read completely. A server answers an overlong line with an error, and skips the rest of the
line. A client treats an overlong line as a fault, which ends the connection.

The protocol has no HELLO and no CLOSE, so there are no states: each side may send anything at any
time. Replies must have the order of their commands. The server ensures that, because it may have to
wait for a disk before it can answer.
"""

from __future__ import annotations

from collections.abc import Callable

from ciphermq.errors import RemoteProtocolError
from ciphermq.protocol.cmq2.codec import Buffer
from ciphermq.protocol.cmq2.machine import new_scratch
from ciphermq.v1.protocol import codec
from ciphermq.v1.protocol.messages import Command, InvalidCommand, Reply


class V1Machine[Heard]:
    """Splits a stream into lines; `V1ServerMachine` and `V1ClientMachine` decode them."""

    def __init__(
        self,
        read: Callable[[bytes], Heard],
        longest: Callable[[bytes | bytearray], int],
        overrun: Callable[[bytes | bytearray], Heard],
        scratch: memoryview | None = None,
    ) -> None:
        """Create a machine that decodes each line with `read`.

        `longest` returns a line's maximum length, given its first bytes. For a longer line,
        `overrun` either returns the event to report or raises an error, which becomes `fault`.
        Machines in the same thread can share a `scratch` buffer.
        """
        self.fault: RemoteProtocolError | None = None
        """The peer's violation of the protocol, or None. After a violation, nothing more is read.
        """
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
        """Return a non-empty buffer for the next bytes. Fill it, then call `buffer_updated`."""
        return self._scratch

    def buffer_updated(self, size: int) -> None:
        """Process the first `size` bytes of the buffer that `get_buffer` returned."""
        self._receive(bytes(self._scratch[:size]))

    def events(self) -> list[Heard]:
        """Return the lines that were decoded since the last call, oldest first."""
        heard, self._heard = self._heard, []
        return heard

    def release(self) -> None:
        """Free an incomplete line, because the stream has ended."""
        self._partial.clear()
        if self.fault is not None:
            # The error's traceback and causes refer to the line that broke the protocol.
            self.fault.__traceback__ = self.fault.__cause__ = self.fault.__context__ = None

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
        # An incomplete line has the same limit as a complete one, so the result doesn't depend on
        # how the stream was split into reads.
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
