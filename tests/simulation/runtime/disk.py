"""The broker's disk: the journal tests' `SimDisk`, whose writes take time and outlast a process."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from simulation.runtime.process import Process
from simulation.runtime.scheduler import Scheduler
from simulation.runtime.threads import in_simulated_thread, sleep
from support.queues.journal_faults import SimDisk

_SLOW: Final = frozenset({"pwritev", "sync", "sync_directory", "rename", "unlink", "truncate"})
_UNLIMITED: Final = 1 << 40
_STALL: Final = 3


class Drive:
    """A disk through all crashes of its machine."""

    def __init__(self, scheduler: Scheduler, latency: float) -> None:
        """`latency`: the most seconds that a sync takes."""
        self._scheduler = scheduler
        self._latency = latency
        self._disk = SimDisk(_UNLIMITED)
        self._countdown: tuple[int, Callable[[], None]] | None = None
        self.has_failed = False
        """Whether it was full or has reported an error during the life of this process."""
        self.on_new_name: Callable[[], None] = lambda: None
        """Called after a file was renamed or deleted, which ends most kinds of upkeep."""
        self.on_write: Callable[[Path], None] = lambda _: None
        """Called after the broker has written to a file, and before it syncs the file."""
        self.stalls: Callable[[Path], bool] = lambda _: False
        """Whether the next change in a directory takes several times as long as a sync."""
        self.stalled = 0
        """How many such calls are under way."""
        self._opened: dict[int, Path] = {}

    def mount(self, process: Process) -> Any:
        """The `Files` of a process. When that dies in a power cut, unsynced writes are torn."""
        process.on_kill.append(self._process_ended)
        self.stalled = 0
        self.has_failed = self._disk.capacity != _UNLIMITED
        return _Mounted(self, process)

    def contents(self) -> dict[Path, bytes]:
        """All files."""
        return self._disk.contents()

    def copy(self, *, synced_only: bool) -> SimDisk:
        """The disk as a power cut would leave it now, with none or all of the unsynced writes."""
        return self._disk.after_crash("nothing" if synced_only else "all")

    def free(self) -> int:
        """The free bytes."""
        return self._disk.free(Path())

    def fill(self, left: int) -> None:
        """Leave only so many bytes free."""
        self._disk.capacity += left - self.free()
        self.has_failed = True

    def damage(self, name: str) -> bool:
        """Change the last byte of the files of that name; return whether there was one."""
        found = [path for path, data in self.contents().items() if path.name == name and data]
        for path in found:
            self._disk.content(path)[-1] ^= 1
        return bool(found)

    def repair(self) -> None:
        """End all faults."""
        self._disk.capacity, self._disk.fault, self._countdown = _UNLIMITED, None, None

    def fail_call(self, count: int) -> None:
        """Let one call fail with an I/O error, after `count` others that change something."""
        failing = len(self._disk.calls) + count

        def fault(_name: str, number: int) -> OSError | None:
            self.has_failed |= number == failing
            return OSError(errno.EIO, "Input/output error") if number == failing else None

        self._disk.fault = fault

    def before_call(self, count: int, call: Callable[[], None]) -> None:
        """Run `call` just before a write, sync or change of a name, after `count` others."""
        self._countdown = count, call

    def call(self, name: str, *arguments: Any, **options: Any) -> Any:
        """Do one operation of `Files`, while other threads go on."""
        if name in _SLOW and in_simulated_thread():
            if self._countdown is not None:
                left, call = self._countdown
                self._countdown = (left - 1, call) if left else None
                if not left:
                    self._scheduler.after(0, call)
            share = self._scheduler.random("disk").random() * (1 if "sync" in name else 0.05)
            path = self._opened.get(arguments[0], arguments[0])
            stalls = self.stalls(path if name == "sync_directory" else path.parent)
            self.stalled += stalls
            sleep(self._scheduler, self._latency * (share + _STALL * stalls))
            self.stalled -= stalls
        result = getattr(self._disk, name)(*arguments, **options)
        if name == "open":
            self._opened[result] = arguments[0]
        if name == "pwritev" and in_simulated_thread():
            self.on_write(self._opened[arguments[0]])
        if name in ("rename", "unlink"):
            self.on_new_name()
        return result

    def _process_ended(self, power_cut: bool) -> None:
        if power_cut:
            tearing = random.Random(self._scheduler.random("tearing").random())
            self._disk = self._disk.after_crash(tearing)
        else:
            self._disk.killed()


class _Mounted:
    """A drive as one process sees it."""

    def __init__(self, drive: Drive, process: Process) -> None:
        self._drive = drive
        self._process = process

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if self._process.alive:
                return self._drive.call(name, *arguments, **options)
            if name != "close":  # which generators do when they are collected
                raise OSError(errno.EIO, "the process is dead")
            return None

        return call
