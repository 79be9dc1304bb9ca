"""Serves the clients of the control socket.

Whoever may open the socket may control the proxy, so clients are trusted. But many scripts may
connect at once, and some hang. So a line has a maximum length and a timeout, answers are written in
chunks, and a client that stops reading is disconnected. Commands of different clients run
concurrently; the proxy puts their changes in order.

Clients of amqpprox send one command and read until the connection ends. So the server closes the
connection after the answer, unless another line has arrived by then. A whole script may be sent at
once: its lines run one after another, as in a shell, even after one fails.

To send a script with socat, use ``socat -t 60 - UNIX:control < script``. Without ``-t``, socat may
disconnect before all answers have arrived.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import CipherMQError, ProxyError
from ciphermq.proxy import limits
from ciphermq.proxy.control.commands import execute, failure
from ciphermq.proxy.control.lines import CommandLine, parse_line
from ciphermq.proxy.control.rules import ControlledProxy
from ciphermq.proxy.ctl import STATUS, quote

_log = get_logger("proxy.control")

_CREDENTIALS = struct.Struct("3i")
"""The process, user and group of a Unix socket's peer."""

DONE, FAILED = b"\x000", b"\x003"
"""The status that follows an answer, if the client asked for it with ``--status``."""


class _Disconnected(Exception):
    """The client has disconnected, or has stopped reading or writing."""


def _user(writer: asyncio.StreamWriter) -> str:
    """Return the user id of the control client, as the kernel reports it."""
    connection = writer.get_extra_info("socket")
    if connection is None:  # the client has disconnected
        return "unknown"
    try:
        with socket.fromfd(connection.fileno(), socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            found = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    except OSError:  # the client has disconnected
        return "unknown"
    return f"uid {_CREDENTIALS.unpack(found)[1]}"


PROXY_CONTROL_SCRIPT: Final = 0.25
"""How long the control socket waits for a further line, once a client has sent two or more.

The time is short, because the client waits for the connection to close after its last command.
"""


class ControlConnection:
    """Serves control clients for one `ControlledProxy`.

    `serve` is the callback for ``asyncio.start_unix_server(…, limit=limits.PROXY_CONTROL_LINE)``.
    """

    def __init__(
        self, proxy: ControlledProxy, max_wait: float = limits.PROXY_CONTROL_TIMEOUT
    ) -> None:
        self._proxy = proxy
        self._timeout = max_wait
        self._slots = asyncio.Semaphore(limits.PROXY_CONTROL_CLIENTS)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Run a client's first command and any that follow it directly, then disconnect."""
        with contextlib.suppress(_Disconnected):
            async with self._slots:
                line = await self._line(reader, writer)
                if line is not None:
                    await self._answer(line, writer)
                    await self._script(reader, writer, status=line.status)
        writer.close()
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(self._timeout):
                await writer.wait_closed()
        writer.transport.abort()

    async def _script(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, status: bool
    ) -> None:
        """Run the commands that follow the first one, if any have arrived. `status` says whether
        the first command had ``--status``, which then applies to all of them.
        """
        max_wait = 0.0
        while begun := await self._first_byte(reader, max_wait):
            # The client is sending a script, so wait a little for each further line.
            max_wait = PROXY_CONTROL_SCRIPT
            line = parse_line(begun) if begun == b"\n" else await self._line(reader, writer, begun)
            if line is None:
                return
            if line.words:
                await self._answer(line._replace(status=status), writer)

    async def _first_byte(self, reader: asyncio.StreamReader, max_wait: float) -> bytes:
        async with self._time_limit(max_wait):
            return await reader.read(1)

    async def _line(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, begun: bytes = b""
    ) -> CommandLine | None:
        """Read the rest of a line that starts with `begun`, and parse it. Return None at the end of
        the stream, or if the line is too long.
        """
        try:
            async with self._time_limit():
                raw = begun + await reader.readuntil(b"\n")
        except asyncio.IncompleteReadError as error:
            # The last line may lack a line break, as when it is sent with `printf`.
            raw = begun + error.partial
            if not raw:
                return None
        except asyncio.LimitOverrunError:
            await self._refuse(reader, writer)
            return None
        return parse_line(raw)

    async def _refuse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer a line that is too long."""
        most = limits.PROXY_CONTROL_LINE
        # Read and drop the rest of the line, because a client that is still writing would not read
        # our answer.
        async with self._time_limit():
            begun = chunk = await reader.read(most)
            while chunk and b"\n" not in chunk:
                chunk = await reader.read(most)
        status = FAILED if begun.startswith(STATUS.encode()) else b""
        await self._write(writer, f"A command has at most {most} bytes.\n".encode() + status)

    async def _answer(self, line: CommandLine, writer: asyncio.StreamWriter) -> None:
        status, shown, reason = DONE, False, ""
        async with contextlib.aclosing(execute(self._proxy, line.words, line.json)) as chunks:
            try:
                async for chunk in chunks:
                    shown = True
                    await self._write(writer, chunk.encode(errors="surrogateescape"))
            except CipherMQError as error:
                status, reason = FAILED, error.code
                await self._write(writer, failure(error, line.json).encode(errors="replace"))
            except _Disconnected:
                raise
            except Exception as error:  # noqa: BLE001 — a bug must not leave it unanswered
                status, reason = FAILED, "fault"
                _log.exception("A control command failed", command=" ".join(line.words[:2]))
                reported = ProxyError(f"The proxy failed, and its log has the reason: {error!r}")
                await self._write(writer, failure(reported, line.json).encode(errors="replace"))
            finally:
                self._record(line.words, writer, shown=shown, reason=reason)
        if line.status:
            await self._write(writer, status)

    def _record(
        self, words: tuple[str, ...], writer: asyncio.StreamWriter, *, shown: bool, reason: str
    ) -> None:
        """Add the command to the audit trail.

        Programs often repeat commands that only show something, or that report the progress of a
        vhost's move. Such commands are only counted for each client, so that they don't fill the
        trail with entries.
        """
        audit, by = self._proxy.audit, _user(writer)
        command = " ".join(map(quote, words))
        if reason:
            audit.note("command failed", by=by, command=command, reason=reason)
        elif shown:
            audit.note_client(f"{words[0].upper()} read", by, command=command)
        elif [word.upper() for word in words[:2]] == ["VHOST", "MOVING"]:
            audit.note_client("command", by, command=command)
        else:
            audit.note("command", by=by, command=command)

    async def _write(self, writer: asyncio.StreamWriter, data: bytes) -> None:
        async with self._time_limit():
            writer.write(data)
            await writer.drain()

    @contextlib.asynccontextmanager
    async def _time_limit(self, max_wait: float | None = None) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._timeout if max_wait is None else max_wait):
                yield
        except (OSError, TimeoutError) as error:
            raise _Disconnected from error
