"""Real files and SQLite databases, whose every operation can fail or be a process's last.

The standard library's calls are wrapped, so an operation that the product gains is covered too.
Writes through a buffered file are not seen one by one: they fail with its opening or its sync.
SQLite fails and is killed only between statements, and its commits outlast a power cut.
"""

from __future__ import annotations

import errno
import io
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Protocol

from greenlet import GreenletExit

from ciphermq._common import system
from simulation.runtime.connections import with_base
from simulation.runtime.process import Process
from simulation.runtime.scheduler import Scheduler
from simulation.runtime.threads import in_simulated_thread
from simulation.runtime.unsynced import UnsyncedChanges

OperationKind = Literal["read", "change", "statement", "commit"]

_SQLITE_ERRORS: Final = {
    errno.ENOSPC: (sqlite3.SQLITE_FULL, "database or disk is full"),
    errno.EIO: (sqlite3.SQLITE_IOERR, "disk I/O error"),
}
_WRITING: Final = ("INSERT", "UPDATE", "DELETE", "CREATE", "ALTER", "DROP")


class FileOperation(NamedTuple):
    """One call that may wait for a disk."""

    kind: OperationKind
    name: str
    path: Path
    needs_space: bool = False


class FileObserver(Protocol):
    """Decides what happens to each operation. Both methods may kill the process."""

    def before(self, process: Process, operation: FileOperation) -> int:
        """Return the errno with which it fails, ENOSPC or EIO, or else 0."""

    def after(self, process: Process, operation: FileOperation) -> None:
        """Observe an operation that has succeeded."""


class FaultyFiles:
    """The files below one directory.

    A task that is killed at an operation runs on to its next wait, but reaches neither a file nor
    the network any more.
    """

    def __init__(self, scheduler: Scheduler, top: Path, observer: FileObserver) -> None:
        self._scheduler = scheduler
        self._top = f"{top}{os.sep}"
        self._observer = observer
        self._unsynced = UnsyncedChanges(top / "unsynced")
        self._opened: dict[int, tuple[Path, int]] = {}
        """The path and the inode that each descriptor was last opened for."""
        self._processes: set[Process] = set()
        self._watching = False

    def install(self) -> Callable[[], None]:
        """Wrap the calls; return the function that restores them."""
        wrappers: list[tuple[object, str, Callable[..., Any]]] = [
            (os, "open", self._open),
            (io, "open", self._open_buffered),
            (os, "write", self._write),
            (os, "pwrite", self._write),
            (os, "ftruncate", self._truncate),
            (os, "mkdir", partial(self._change_names, "mkdir", (0,))),
            (os, "link", partial(self._change_names, "link", (1,))),
            (os, "replace", partial(self._change_names, "rename", (0, 1))),
            (os, "unlink", partial(self._change_names, "unlink", (0,))),
            (system, "sync", self._sync),
            (system, "sync_data", self._sync),
            (sqlite3, "connect", self._connect),
        ]
        stack = ExitStack()
        for owner, name, wrapper in wrappers:
            stack.callback(setattr, owner, name, real := getattr(owner, name))
            setattr(owner, name, partial(wrapper, real))
        stack.callback(setattr, self, "_watching", False)
        self._watching = True
        return stack.close

    @contextmanager
    def unwatched(self) -> Iterator[None]:
        """Let the simulation itself use files."""
        watching, self._watching = self._watching, False
        try:
            yield
        finally:
            self._watching = watching

    @contextmanager
    def operation(self, operation: FileOperation) -> Iterator[str]:
        """Raise its `OSError`, or run the block, which gets the machine's name."""
        process = self._scheduler.actor
        assert isinstance(process, Process)
        if process not in self._processes:
            self._processes.add(process)
            process.on_kill.append(partial(self._killed, process.machine.name))
        with self.unwatched():
            code = self._observer.before(process, operation) if process.alive else 0
            _end_dead_thread(process)
            if code := code if process.alive else errno.EIO:
                raise OSError(code, os.strerror(code), str(operation.path))
            yield process.machine.name
            self._observer.after(process, operation)
            _end_dead_thread(process)

    def watched(self, path: object) -> Path | None:
        """The file that a path or a descriptor names, if a process uses it and it is watched."""
        if not self._watching or not isinstance(self._scheduler.actor, Process):
            return None
        if isinstance(path, int):
            found, inode = self._opened.get(path, (None, 0))
            return found if found is not None and os.fstat(path).st_ino == inode else None
        if not isinstance(path, str | Path) or not str(path).startswith(self._top):
            return None
        return Path(path) if isinstance(path, str) else path

    def _killed(self, machine: str, power_cut: bool) -> None:
        if power_cut:
            with self.unwatched():
                self._unsynced.lose(machine, self._scheduler.random("torn files"))

    # --- the wrappers -----------------------------------------------------------------------------

    def _open(self, real: Any, name: Any, flags: int, *others: Any, **options: Any) -> Any:
        if (path := self.watched(name)) is None:
            return real(name, flags, *others, **options)
        new = bool(flags & os.O_CREAT) and not path.exists()
        with self.operation(_opening(path, new=new, writes=False)) as machine:
            descriptor = real(name, flags, *others, **options)
            self._opened[descriptor] = path, os.fstat(descriptor).st_ino
            if new:
                self._unsynced.names_changed(machine, [(path, None)])
            if new and flags & os.O_WRONLY:
                self._unsynced.content_changes(machine, path)
        return descriptor

    def _open_buffered(
        self, real: Any, name: Any, mode: str = "r", *others: Any, **options: Any
    ) -> Any:
        if isinstance(name, int) or (path := self.watched(name)) is None:
            return real(name, mode, *others, **options)
        writes = not set(mode).isdisjoint("wax+")
        new = writes and not path.exists()
        with self.operation(_opening(path, new=new, writes=writes)) as machine:
            if writes:
                self._unsynced.content_changes(machine, path)
            file = real(name, mode, *others, **options)
            self._opened[file.fileno()] = path, os.fstat(file.fileno()).st_ino
            if new:
                self._unsynced.names_changed(machine, [(path, None)])
                self._unsynced.content_changes(machine, path)
        return file

    def _write(self, real: Any, descriptor: int, data: bytes, *offset: int) -> Any:
        if (path := self.watched(descriptor)) is None:
            return real(descriptor, data, *offset)
        with self.operation(FileOperation("change", "write", path, True)) as machine:
            self._unsynced.content_changes(machine, path)
            # A write may be short, so that a fault can come in the middle of its bytes.
            short = self._scheduler.random("short writes").random() < 0.2
            return real(descriptor, data[: (len(data) + 1) // 2] if short else data, *offset)

    def _truncate(self, real: Any, descriptor: int, size: int) -> None:
        if (path := self.watched(descriptor)) is None:
            real(descriptor, size)
            return
        with self.operation(FileOperation("change", "truncate", path)) as machine:
            self._unsynced.content_changes(machine, path)
            real(descriptor, size)

    def _change_names(
        self, name: str, changed: tuple[int, ...], real: Any, *arguments: Any, **options: Any
    ) -> None:
        """`changed`: which of the arguments are names that change."""
        paths = [path for each in changed if (path := self.watched(arguments[each]))]
        adds = name in ("mkdir", "link")
        if not paths or paths[0].exists() == adds:  # the call fails by itself
            real(*arguments, **options)
            return
        with self.operation(FileOperation("change", name, paths[-1], adds)) as machine:
            former = self._unsynced.former_names(*paths)
            real(*arguments, **options)
            self._unsynced.names_changed(machine, former)

    def _sync(self, _real: Any, descriptor: int) -> None:
        if (path := self.watched(descriptor)) is not None:
            # Some file systems find out only now that they are full.
            with self.operation(FileOperation("change", "sync", path, not path.is_dir())):
                self._unsynced.synced(path, os.fstat(descriptor).st_ino)

    def _connect(self, real: Any, database: Any, *others: Any, **options: Any) -> Any:
        if (path := self.watched(database)) is None:
            return real(database, *others, **options)
        connection = real(database, *others, **with_base(options, _FaultyConnection))
        connection.files, connection.path = self, path
        self._unsynced.synced(path.parent)  # as SQLite does when it makes its log
        return connection


def _end_dead_thread(process: Process) -> None:
    """Unwind the calling thread if its process is dead, which also releases its lock files."""
    if not process.alive and in_simulated_thread():
        raise GreenletExit


def _opening(path: Path, *, new: bool, writes: bool) -> FileOperation:
    kind: OperationKind = "change" if new or writes else "read"
    return FileOperation(kind, "create" if new else "open", path, new)


class _FaultyConnection(sqlite3.Connection):
    files: FaultyFiles
    path: Path
    _has_written = False

    def execute(self, statement: str, values: Any = (), /) -> sqlite3.Cursor:
        return self._run(super().execute, statement, values)

    def executemany(self, statement: str, values: Any, /) -> sqlite3.Cursor:
        return self._run(super().executemany, statement, values)

    def _run(
        self, real: Callable[..., sqlite3.Cursor], statement: str, values: Any
    ) -> sqlite3.Cursor:
        operation = self._operation(statement.lstrip())
        if operation is None or self.files.watched(self.path) is None:
            return real(statement, values)
        try:
            with self.files.operation(operation):
                return real(statement, values)
        except OSError as fault:
            code, text = _SQLITE_ERRORS[fault.errno or 0]
        # After these errors SQLite may have undone only the statement, or the whole transaction.
        if self.in_transaction and (operation.kind == "commit" or code == sqlite3.SQLITE_IOERR):
            super().execute("ROLLBACK")
        error = sqlite3.OperationalError(text)
        error.sqlite_errorcode = code
        raise error

    def _operation(self, statement: str) -> FileOperation | None:
        verb = statement.partition(" ")[0].rstrip()
        if verb == "BEGIN":
            self._has_written = False
        elif verb in _WRITING and self.in_transaction:
            self._has_written = True
            return FileOperation("statement", verb, self.path, True)
        elif verb in _WRITING or (verb == "COMMIT" and self._has_written):
            return FileOperation("commit", "COMMIT", self.path, True)
        elif verb == "SELECT" or "wal_checkpoint" in statement:
            return FileOperation("statement", verb, self.path, verb != "SELECT")
        return None
