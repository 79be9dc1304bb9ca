"""Starts and stops a child process of ``ciphermq dev``, and exchanges messages with it."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import signal
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, BinaryIO, Final

from ciphermq.cli.dev import child
from ciphermq.cli.dev.log import lines_of

_PROGRAM: Final = f"import sys, {child.__name__} as child; sys.exit(child.main(*sys.argv[1:]))"
"""With ``-m``, tracebacks would count the frames of `child` as the application's."""

_LAST_OUTPUT: Final = 2.0
"""How long an ended process's output is read. A daemon that it started may hold the pipe open."""


class DevProcess:
    """A process that runs `child`, in a process group of its own."""

    def __init__(
        self,
        process: asyncio.subprocess.Process,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._process = process
        self._reader = reader
        self._writer = writer
        self.ended = asyncio.create_task(process.wait())
        """Has the exit status as its result."""
        self._prompts: set[asyncio.Task[None]] = set()

    @property
    def is_at_prompt(self) -> bool:
        """Whether the process waits for the developer to type a line, as at a breakpoint."""
        return bool(self._prompts)

    def answer_prompt(self, ask: Callable[[], Awaitable[str]]) -> None:
        """Call `ask` in the background, and send the line that it returns to the process."""

        async def answer() -> None:
            self.send({"typed": await ask()})

        task = asyncio.create_task(answer())
        self._prompts.add(task)
        task.add_done_callback(self._prompts.remove)

    def send(self, message: object) -> None:
        """Write a message to the control socket."""
        self._writer.write(json.dumps(message).encode() + b"\n")

    async def receive(self) -> Any:
        """Read a message from the control socket; None if the process has closed it."""
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            return json.loads(await self._reader.readuntil())
        return None

    async def stop(self) -> None:
        """End the process and those that it has started: in order, unless this is cancelled."""
        try:
            if self.is_at_prompt:
                return  # it can't finish, so it is killed at once
            if self._process.returncode is None:
                with suppress(ProcessLookupError):
                    # `terminate` may reap the process, and asyncio would then log a warning.
                    os.kill(self._process.pid, signal.SIGTERM)
            await asyncio.wait([self.ended], timeout=child.DEV_STOP_TIMEOUT)
        finally:
            for prompt in self._prompts:
                prompt.cancel()
            with suppress(ProcessLookupError, PermissionError):  # macOS, for a group of zombies
                os.killpg(self._process.pid, signal.SIGKILL)
            await asyncio.wait([self.ended])


@asynccontextmanager
async def started(
    words: Sequence[str],
    environment: Mapping[str, str],
    show: Callable[[str], None],
    ask: Callable[[str], Awaitable[str]] | None = None,
) -> AsyncIterator[DevProcess]:
    """Run `child` with the arguments `words` during the block.

    `show` gets each line that the process prints. `ask` gets each prompt, and returns the answer.
    """
    marker = secrets.token_hex()  # random, so that no printed message can contain it

    def dispatch(line: str) -> None:
        if ask is not None and line.endswith(marker):
            process.answer_prompt(partial(ask, line.removesuffix(marker)))
        else:
            show(line)

    async with AsyncExitStack() as stack:
        ours, theirs = socket.socketpair()
        # Not asyncio's own pipe, with which `wait` would also wait for the process's children.
        source, sink = os.pipe()
        pipe = stack.enter_context(os.fdopen(source, "rb"))
        with theirs, os.fdopen(sink, "wb"):
            reader, writer = await asyncio.open_connection(sock=ours)
            stack.callback(writer.close)
            spawned = await asyncio.create_subprocess_exec(
                # With -P, the application's files don't shadow the broker's modules.
                *(sys.executable, "-P", "-c", _PROGRAM, str(theirs.fileno()), marker, *words),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=sink,
                stderr=sink,
                # Without a buffer, a log line could come between the words of one `print`.
                env={**environment, "PYTHONIOENCODING": "utf-8", "PYTHONUNBUFFERED": ""},
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # Ctrl-C must not stop the broker before the services
            )
        process = DevProcess(spawned, reader, writer)
        copying = asyncio.create_task(_copy_lines(pipe, dispatch))
        stack.callback(copying.cancel)
        stack.push_async_callback(asyncio.wait, [copying], timeout=_LAST_OUTPUT)
        stack.push_async_callback(process.stop)
        yield process


async def _copy_lines(pipe: BinaryIO, show: Callable[[str], None]) -> None:
    output = asyncio.StreamReader()
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(output), pipe
    )
    try:
        async for line in lines_of(output):
            show(line)
    finally:
        transport.close()
