"""Passes a typed line to the service that is waiting for input, for example at a breakpoint."""

from __future__ import annotations

import asyncio
import io
import os
import sys
from typing import Final, NamedTuple

from ciphermq._common.process.threads import in_daemon_thread
from ciphermq.cli.dev.log import MergedLog

_NEXT_PROMPT_DELAY: Final = 0.3
"""After an answer, a debugger gets this many seconds to show its next prompt. Only then is another
service's waiting prompt shown again.
"""


class _Prompt(NamedTuple):
    source: str
    text: str
    answer: asyncio.Future[str]


class Keyboard:
    """Shares standard input among the services. A line goes to the last prompt on the screen.

    Standard input is read only after a prompt. A shell's background job is stopped when it reads
    from the terminal, and the command should be able to run as one.
    """

    def __init__(self, log: MergedLog) -> None:
        self._log = log
        self._prompts: list[_Prompt] = []
        self._shown: _Prompt | None = None
        self._reading: asyncio.Task[None] | None = None

    async def ask(self, source: str, text: str) -> str:
        """Show a service's prompt. Return the typed line, or "" at the end of the input."""
        loop = asyncio.get_running_loop()
        prompt = _Prompt(source, text, loop.create_future())
        self._prompts.append(prompt)
        self._show_newest()
        try:
            return await prompt.answer
        finally:
            self._prompts.remove(prompt)
            loop.call_later(_NEXT_PROMPT_DELAY, self._show_newest)

    def _show_newest(self) -> None:
        if self._prompts and self._prompts[-1] is not self._shown:
            self._shown = self._prompts[-1]
            self._log.prompt(self._shown.source, self._shown.text)
            if self._reading is None:
                self._reading = asyncio.create_task(self._answer_shown())

    async def _answer_shown(self) -> None:
        line = await in_daemon_thread(_read_line)
        self._reading = None
        self._log.end_prompt(has_echoed=line.endswith("\n") and os.isatty(0) and os.isatty(1))
        if self._shown is not None and not self._shown.answer.done():
            self._shown.answer.set_result(line)


def _read_line() -> str:
    # Don't use `sys.stdin`. This thread may still be reading when the process exits, and would then
    # hold the lock of that object's buffer.
    try:
        line = io.FileIO(0, closefd=False).readline()
    except OSError:  # the terminal is closed, or `nohup` has made it unreadable
        return ""
    return line.decode(sys.stdout.encoding or "utf-8", errors="replace")
