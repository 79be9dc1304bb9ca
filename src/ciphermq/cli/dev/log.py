"""Merges the output of several processes into one log, in which each line names its source."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from itertools import cycle
from typing import Final

import typer

from ciphermq._common.escaping import printable

BROKER: Final = "broker"
_OWN: Final = "dev"
_COLOURS: Final = ("green", "blue", "cyan", "magenta", "yellow")
_COLOUR_CODE: Final = re.compile(r"\x1b\[[\d;]*m")


class MergedLog:
    """Writes ``source | line`` to standard output."""

    def __init__(self, services: Sequence[str]) -> None:
        self._colours = dict(zip([_OWN, BROKER, *services], cycle(_COLOURS)))
        self._width = max(map(len, self._colours))
        self._ends_with_prompt = False

    def write(self, source: str, line: str) -> None:
        """Write a line of the broker or of a service."""
        self._show(source, line, end="\n")

    def prompt(self, source: str, text: str) -> None:
        """Write a service's prompt, and leave the cursor behind it."""
        self._show(source, text, end="")

    def end_prompt(self, *, has_echoed: bool) -> None:
        """Start a new line after a prompt, unless the terminal did so when the user hit Enter."""
        if self._ends_with_prompt and not has_echoed:
            _print("\n")
        self._ends_with_prompt = False

    def _show(self, source: str, line: str, *, end: str) -> None:
        self.end_prompt(has_echoed=False)
        prefix = f"{printable(source):<{self._width}} |"
        if not os.environ.get("NO_COLOR"):
            prefix = typer.style(prefix, fg=self._colours[source])
        # A handler may print text from another client. Escape its control characters, so that it
        # can't overwrite the prefix.
        text = printable(_COLOUR_CODE.sub("", line).expandtabs())
        _print(f"{prefix} {text}{end}")
        self._ends_with_prompt = not end

    def note(self, line: str) -> None:
        """Write a line that comes from ``ciphermq dev`` itself."""
        self.write(_OWN, line)


def _print(text: str) -> None:
    encoding = sys.stdout.encoding or "utf-8"
    # The processes must still shut down cleanly when the terminal or the pipe is closed.
    with suppress(OSError):
        typer.echo(text.encode(encoding, "backslashreplace").decode(encoding), nl=False)


async def lines_of(output: asyncio.StreamReader) -> AsyncIterator[str]:
    """Yield the lines of a process. A line that overflows the reader's buffer comes in parts."""
    while not output.at_eof():
        try:
            line = await output.readuntil()
        except asyncio.LimitOverrunError as error:
            line = await output.read(error.consumed)
        except asyncio.IncompleteReadError as error:
            line = error.partial
        if line:
            yield line.decode(errors="replace").rstrip("\r\n")
