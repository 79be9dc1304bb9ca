"""Runs the command of ``ciphermq receive --exec`` for a message.

Status 0 acknowledges the message. Any other status requeues the message, which becomes a dead
letter after enough delivery attempts. If this process crashes between the command's end and the
ack, the command runs again. So the guarantee is at least once, even with an Inbox.

The command stays in this process group, so that a Ctrl-C or a kill of the group reaches both. If
only this process is killed with SIGKILL, the command goes on.

The payload and the reply stay in memory, because decrypted content must not reach the disk.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import IO, TYPE_CHECKING, Final

from ciphermq._common import limits, system
from ciphermq.cli.common.output import moment

if TYPE_CHECKING:
    from ciphermq.client.receiving.messages import Message
    from ciphermq.identity.identity import Identity

_SHELL: Final = "/bin/sh"
_NOT_IN_NAMES: Final = re.compile(r"[^A-Z0-9]")
_WITHHELD: Final = re.compile(
    r"CIPHERMQ_(HEADER_.*|IDENTITY_SECRET|.*(PASSPHRASE|PASSWORD|PIN|_COMMAND))", re.IGNORECASE
)
"""The environment variables that the command doesn't inherit.

They hold secrets or, if this process was itself started by ``--exec``, the headers of another
message.
"""


class Command:
    """A shell command that handles messages."""

    def __init__(self, text: str, identity: Identity) -> None:
        from ciphermq.identity import variable

        self._text = text
        token = identity.settings.token
        source, _, pin_variable = (token.pin if token else "").partition(":")
        self._environment = {
            name: value
            for name, value in os.environ.items()
            if (source, pin_variable) != ("env", name)
        }
        if variable.is_set() and variable.is_unpacked(identity.path):
            # The command doesn't inherit the identity's variable, but may itself call `ciphermq`.
            self._environment["CIPHERMQ_IDENTITY"] = str(identity.path)

    async def run(self, message: Message, *, capture: bool) -> tuple[int, bytes]:
        """Run the command for `message`.

        Args:
            capture: Whether to return the command's output instead of showing it.

        Returns:
            The exit status (negative for a signal) and the output. Output over
            `limits.PAYLOAD_IN_MEMORY` is truncated to one byte more, so that the caller can detect
            it.
        """
        with ExitStack() as stack:
            # Use in-memory files for the command's input and output. With pipes, we could block on
            # a command that doesn't read its input, or on a background process that the command
            # leaves running with the pipe open.
            stdin = (
                _memory_file(stack)
                if message.file is None
                else stack.enter_context(message.file.open("rb"))
            )
            stdout = _memory_file(stack) if capture else None
            if stdin is not None and message.file is None:
                stdin.write(message.payload)
                stdin.seek(0)
            process = await asyncio.create_subprocess_exec(
                _SHELL,
                "-c",
                self._text,
                stdin=stdin or asyncio.subprocess.PIPE,
                stdout=stdout or (asyncio.subprocess.PIPE if capture else None),
                env=environment(message, self._environment),
            )
            try:
                if process.stdin is not None:
                    stack.callback(
                        asyncio.create_task(_feed(process.stdin, message.payload)).cancel
                    )
                output = b"" if process.stdout is None else await _read(process.stdout)
                status = await process.wait()
            except asyncio.CancelledError:
                with suppress(ProcessLookupError):
                    process.terminate()
                await process.wait()
                raise
            if stdout is not None:
                stdout.seek(0)
                output = stdout.read(limits.PAYLOAD_IN_MEMORY + 1)
            return status, output


def _memory_file(stack: ExitStack) -> IO[bytes] | None:
    """Return an in-memory file, or None on macOS, which has none. The caller then uses a pipe."""
    if (descriptor := system.memory_file("message")) is None:
        return None
    return stack.enter_context(os.fdopen(descriptor, "w+b"))


async def _feed(pipe: asyncio.StreamWriter, payload: bytes) -> None:
    with suppress(OSError, RuntimeError):  # the command need not read its input
        pipe.write(payload)
        await pipe.drain()
    pipe.close()


async def _read(pipe: asyncio.StreamReader) -> bytes:
    output = bytearray()
    while part := await pipe.read(limits.MIB):
        output += part[: limits.PAYLOAD_IN_MEMORY + 1 - len(output)]
    return bytes(output)


def environment(message: Message, base: Mapping[str, str]) -> dict[str, str]:
    """Return the command's environment: `base`, and the message's properties as ``CIPHERMQ_…``.

    Secrets and another message's headers are left out of `base`: see `_WITHHELD`.

    The shell parses only the command's own text. Whatever the sender wrote is passed in variables.
    Headers get a prefix of their own, so that a header can't set any other variable.
    """
    known = {
        "CIPHERMQ_MESSAGE_ID": message.id,
        "CIPHERMQ_SENDER": message.sender or "",
        "CIPHERMQ_QUEUE": message.queue,
        "CIPHERMQ_SENT": moment(message.sent_ms) or "",
        "CIPHERMQ_CONTENT_TYPE": message.content_type or "",
        "CIPHERMQ_REDELIVERIES": str(message.redeliveries),
    }
    for name, value in message.headers.items():
        known[f"CIPHERMQ_HEADER_{_NOT_IN_NAMES.sub('_', name.upper())}"] = value
    # Environment variables can't contain NUL.
    known = {name: value.replace("\0", "") for name, value in known.items()}
    return {name: base[name] for name in base if not _WITHHELD.fullmatch(name)} | known
