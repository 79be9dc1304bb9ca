"""The clocks of the drill's machines. The clock of the real machine is never set."""

from __future__ import annotations

import asyncio
import mmap
import subprocess
import time
from pathlib import Path
from typing import Final

from support.user.prometheus import program

MINUTE: Final = 60
HOUR: Final = 60 * MINUTE
DAY: Final = 24 * HOUR
TICK: Final = 0.1
"""Real seconds between two looks at anything."""


class Clocks:
    """A file for each machine, which `clock_offsets.c` reads in that machine's processes."""

    def __init__(self, directory: Path) -> None:
        """PostgreSQL's user must be able to read `directory`."""
        self._directory = directory
        self._library = directory / "clock_offsets.so"
        source = Path(__file__).with_name("clock_offsets.c")
        command = [program("cc"), "-O1", "-fPIC", "-shared", source, "-o", self._library]
        subprocess.run(command, check=True)
        self._library.chmod(0o755)
        self._offsets: dict[str, memoryview] = {}
        self.reset()

    def reset(self) -> None:
        """Return to the real time. No process may be running."""
        self._start, self._skipped = time.monotonic(), 0
        for offsets in self._offsets.values():
            offsets[0] = offsets[1] = 0

    @property
    def elapsed(self) -> float:
        """Seconds since `reset`, as the processes count them."""
        return time.monotonic() - self._start + self._skipped

    @property
    def skipped(self) -> int:
        """How far the right time of the drill is ahead of the real time."""
        return self._skipped

    def environment(self, machine: str) -> dict[str, str]:
        """The variables that give a process this machine's clock."""
        self._offsets_of(machine)
        return {"LD_PRELOAD": str(self._library), "DRILL_CLOCK": str(self._directory / machine)}

    def skip(self, seconds: int) -> None:
        """Let time pass at once on all machines."""
        self._skipped += seconds
        for offsets in self._offsets.values():
            offsets[0] += seconds
            offsets[1] += seconds

    def step(self, machine: str, seconds: int) -> None:
        """Move one machine's time of day."""
        self._offsets_of(machine)[0] += seconds

    async def sleep(self, seconds: float) -> None:
        """Wait until the processes have seen this time pass."""
        end = self.elapsed + seconds
        while self.elapsed < end:
            await asyncio.sleep(TICK)

    def _offsets_of(self, machine: str) -> memoryview:
        if machine not in self._offsets:
            path = self._directory / machine
            path.write_bytes(bytes(16))
            path.chmod(0o644)
            with path.open("r+b") as file:
                offsets = self._offsets[machine] = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
            offsets[0] = offsets[1] = self._skipped
        return self._offsets[machine]
