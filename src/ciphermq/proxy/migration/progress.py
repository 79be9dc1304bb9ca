"""Shows the progress of a move on a terminal, in a log, and on the proxy's web page."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TextIO

from ciphermq.errors import CipherMQError, MoveError, TransportError

_EVERY: Final = 2.0


class ProgressLines:
    """Prints a line for each step, and a line every two seconds while messages are being moved."""

    def __init__(self, out: TextIO | None = None) -> None:
        self._out = out or sys.stderr
        self._step, self._note = "Begin", ""
        self._total = 0
        self._count = 0
        self._began = self._shown = 0.0

    @property
    def now(self) -> str:
        """The current step, and how many messages it has moved."""
        count = f": {self._count:,} of {self._total:,} messages" if self._total else ""
        return f"{self._step}{count}{self._note and f'; {self._note}'}"

    def step(self, text: str) -> None:
        self._step, self._note, self._total = text, "", 0
        self._print(text)

    def _print(self, text: str) -> None:
        # Ctrl-C also ends a pipe's reader, such as `tee`, while the move must still save messages.
        with suppress(OSError):
            print(text, file=self._out, flush=True)

    def begin(self, total: int) -> None:
        self._total, self._count = total, 0
        self._began = self._shown = time.monotonic()

    def moved(self, count: int, note: str) -> None:
        """Record that `count` messages have been moved. `note` may describe a current problem.

        At most one line is printed every two seconds.
        """
        self._count, self._note = count, note
        now = time.monotonic()
        if now - self._shown >= _EVERY:
            self._shown = now
            rate = count / (now - self._began)
            odd = f"; {note}" if note else ""
            self._print(f"  {count:,} of {self._total:,} messages, {rate:,.0f} a second{odd}")

    def end(self) -> None:
        taken = time.monotonic() - self._began
        self._print(f"  {self._count:,} messages moved in {taken:.1f} s")


class ProgressBars(ProgressLines):
    """Shows a progress bar for the messages, on a terminal."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, TextColumn
        from rich.progress import Progress as Bar

        super().__init__()
        self._bar = Bar(
            TextColumn("  messages"),
            BarColumn(),
            MofNCompleteColumn(),
            TextColumn("{task.fields[note]}"),
            console=Console(stderr=True),
            transient=True,
        )
        self._task = self._bar.add_task("", total=None, note="")

    def begin(self, total: int) -> None:
        super().begin(total)
        self._bar.reset(self._task, total=total, note="")
        self._bar.start()

    def moved(self, count: int, note: str) -> None:
        self._count, self._note = count, note
        self._bar.update(self._task, completed=count, total=max(count, self._total), note=note)

    def end(self) -> None:
        self._bar.stop()
        super().end()


def choose() -> ProgressLines:
    """Return a progress bar if standard error is a terminal, and otherwise plain lines."""
    return ProgressBars() if sys.stderr.isatty() else ProgressLines()


async def report_while(
    work: Awaitable[int], progress: ProgressLines, report: Callable[[str], Awaitable[None]]
) -> int:
    """Await `work`, and return its result. Pass its progress to `report` every two seconds, and
    once more at the end.

    A failed report never makes the work fail, because the proxy may be restarting.
    """
    ended = asyncio.Event()
    result = "Stopped"

    async def tell(text: str) -> None:
        with suppress(TransportError, TimeoutError):
            async with asyncio.timeout(_EVERY):
                await report(text)

    async def repeat() -> None:
        # Stop reporting if the proxy refuses a report.
        with suppress(MoveError):
            while not ended.is_set():
                await tell(progress.now)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_EVERY):
                        await ended.wait()
            await tell(result)

    reports = asyncio.create_task(repeat())
    try:
        moved = await work
        result = f"Done: {moved:,} messages moved"
    except CipherMQError as error:
        result = f"Stopped: {error}"
        raise
    finally:
        ended.set()
        await reports
    return moved
