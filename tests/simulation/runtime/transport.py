"""An asyncio transport on a simulated socket, for a `BufferedProtocol`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from simulation.runtime.network import Endpoint


class SocketTransport:
    """Calls its protocol as asyncio's own transport for sockets does."""

    def __init__(self, endpoint: Endpoint, protocol: Any) -> None:
        self._endpoint = endpoint
        self._protocol = protocol
        self._loop = endpoint.process.loop
        self._buffer = bytearray()
        self._high = 64 * 1024
        self._writing_paused = self._reading_paused = False
        self._closing = self._lost = self._eof_due = False
        endpoint.on_space = self._flush
        self._loop.call_soon(protocol.connection_made, self)
        self._loop.call_soon(self._watch)

    def get_extra_info(self, name: str) -> object:
        return {"peername": self._endpoint.peer.address, "socket": self._endpoint}[name]

    # --- reading --------------------------------------------------------------------------------

    def pause_reading(self) -> None:
        self._reading_paused = True
        self._watch()

    def resume_reading(self) -> None:
        self._reading_paused = False
        self._watch()

    def _watch(self) -> None:
        self._endpoint.watch(None if self._reading_paused or self._closing else self._read)

    def _read(self) -> None:
        buffer = self._protocol.get_buffer(-1)
        try:
            data = self._endpoint.recv(len(buffer))
        except OSError as error:
            self._end(error)
            return
        if data:
            buffer[: len(data)] = data
            self._protocol.buffer_updated(len(data))
        else:
            self._protocol.eof_received()
            self.close()

    # --- writing --------------------------------------------------------------------------------

    def get_write_buffer_size(self) -> int:
        return len(self._buffer)

    def set_write_buffer_limits(self, high: int) -> None:
        self._high = high
        self._pause_if_full()

    def writelines(self, parts: Iterable[bytes]) -> None:
        self.write(b"".join(parts))

    def write(self, data: bytes) -> None:
        if not self._lost:
            self._buffer += data if self._buffer else data[self._endpoint.send(data) :]
            self._pause_if_full()

    def write_eof(self) -> None:
        self._eof_due = True
        if not self._buffer:
            self._endpoint.shutdown()

    def _pause_if_full(self) -> None:
        if len(self._buffer) > self._high and not self._writing_paused:
            self._writing_paused = True
            self._protocol.pause_writing()

    def _flush(self) -> None:
        if self._buffer:
            self._loop.call_soon(self._send_buffered)

    def _send_buffered(self) -> None:
        if not self._buffer:
            return
        del self._buffer[: self._endpoint.send(bytes(self._buffer))]
        if self._writing_paused and len(self._buffer) <= self._high // 4:
            self._writing_paused = False
            self._protocol.resume_writing()
        if not self._buffer and self._closing:
            self._end(None)
        elif not self._buffer and self._eof_due:
            self._endpoint.shutdown()

    # --- the end --------------------------------------------------------------------------------

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        self._closing = True
        self._watch()
        if not self._buffer:
            self._end(None)

    def abort(self) -> None:
        self._end(None)

    def _end(self, error: OSError | None) -> None:
        if not self._lost:
            self._lost = self._closing = True
            self._buffer.clear()
            self._watch()
            self._loop.call_soon(self._report_end, error)

    def _report_end(self, error: OSError | None) -> None:
        try:
            self._protocol.connection_lost(error)
        finally:
            self._endpoint.close()
