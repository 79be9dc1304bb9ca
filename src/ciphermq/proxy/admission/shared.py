"""What the workers of a proxy tell each other of its backends, in shared memory.

Each worker writes two small `tables` and reads those of the others::

    health     for each backend that has failed, what the worker knows of it
    sessions   for each backend, how many sessions the worker has there

A worker that has died writes to its tables no more. The others see that, and count its sessions no
longer.

Limits of connections are not here: the supervisor counts them, one after the other. Workers that
look at each other's numbers could let in too many at the same moment.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from struct import Struct
from typing import Final

from ciphermq.errors import TableError, TableFull
from ciphermq.proxy.model import Backend, Configuration
from ciphermq.proxy.selectors import Health, Router
from ciphermq.tables import TableReader, create_table, read_table
from ciphermq.telemetry import get_logger

_MEMORY: Final = Path("/dev/shm")  # noqa: S108  (`_directory` checks whose directory it is)
_KEY: Final = 16
_SLOTS: Final = 64
"""At first: a table grows when it is full."""
_FORMAT: Final = 1
"""The number of the two formats below: after an upgrade, a worker that is restarted may have other
code than the others, and must not read what it doesn't know."""
_HEALTH: Final = Struct("=255sQIdd64s")
"""The backend's name, how many events led to this, and what a failure leaves."""
_SESSIONS: Final = Struct("=255sI")
"""The backend's name, and how many sessions it has."""
_WITHOUT_COUNTS: Final = frozenset({"round-robin", "client-hash"})
"""Selectors that don't look at the numbers of sessions."""

_log = get_logger("proxy.worker")


PROXY_SHARED_AGE: Final = 0.1
"""How often a worker looks which others live, and how many sessions they have. That takes some
microseconds for each worker and backend."""


class SharedTable:
    """This worker's table of one kind, and those of the others."""

    def __init__(
        self, directory: Path, kind: str, worker: int, workers: int, value_size: int
    ) -> None:
        kind = f"{kind}.{_FORMAT}"
        self.path = directory / f"{kind}-{worker}"
        self.path.unlink(missing_ok=True)  # of a worker that has died
        self._own = create_table(
            self.path, "cuckoo", slots=_SLOTS, key_size=_KEY, value_size=value_size
        )
        self._others = {
            number: directory / f"{kind}-{number}" for number in range(workers) if number != worker
        }
        self._readers: dict[int, TableReader] = {}
        self._looked_at = float("-inf")

    def put(self, name: bytes, value: bytes) -> None:
        """Tell the others of a backend."""
        key = blake2b(name, digest_size=_KEY).digest()
        try:
            self._own.put(key, value)
        except TableFull:
            try:
                self._own.grow()
            except OSError as error:
                _log.warning("shared memory is full: others don't learn this", reason=str(error))
            else:
                self._own.put(key, value)

    def others(self, now: float) -> Mapping[int, TableReader]:
        """Return the tables of the other workers that live, by the workers' numbers."""
        if now - self._looked_at >= PROXY_SHARED_AGE:
            self._looked_at = now
            for number, path in self._others.items():
                reader = self._readers.get(number)
                if reader is None or not _is_written(reader):
                    self._open(number, path)
        return self._readers

    def _open(self, number: int, path: Path) -> None:
        """Open the table of a worker that has started, if there is one."""
        former = self._readers.pop(number, None)
        if former is not None:
            former.close()
        try:
            # The event loop must not wait for a worker that was stopped while it was writing.
            reader = read_table(path, patience=0.0)
        except (FileNotFoundError, TableError):
            return
        if _is_written(reader):
            self._readers[number] = reader
        else:
            reader.close()

    def close(self) -> None:
        """Close all files."""
        for table in (self._own, *self._readers.values()):
            table.close()
        self._readers.clear()


def _is_written(table: TableReader) -> bool:
    try:
        return table.has_writer
    except (FileNotFoundError, TableError):  # it has just been replaced, and deleted
        return False


class SharedHealth(Health):
    """Which backends answer, as all workers have found out.

    Each worker counts a backend's events, its own and those that it was told of, and believes
    another one that knows of more than itself.
    """

    def __init__(self, table: SharedTable) -> None:
        super().__init__()
        self._table = table
        self._events: Counter[str] = Counter()
        self._read: dict[int, tuple[TableReader, int]] = {}
        """By worker: its table, and which change of it was read last."""

    def learn(self, configuration: Configuration, now: float) -> None:
        """Read what the others have found out meanwhile."""
        for worker, table in self._table.others(now).items():
            try:
                state = table, table.changes
                if state == self._read.get(worker):
                    continue
                told = table.items()
            except (FileNotFoundError, TableError):
                continue  # it is just being changed: the next session reads it
            self._read[worker] = state
            for _, value in told:
                named, events, failures, until, on_trial, error = _HEALTH.unpack(value)
                name = _decode(named)
                if events > self._events[name] and name in configuration.backends:
                    self._events[name] = events
                    self.ailing.pop(name, None)
                    if failures:
                        super().failed(name, 0.0, _decode(error))
                        one = self.ailing[name]
                        one.failures, one.until, one.on_trial = failures, until, on_trial

    def _tell(self, name: str) -> None:
        """Tell the others what has happened to a backend."""
        self._events[name] += 1
        one = self.ailing.get(name)
        facts = (0, 0.0, 0.0, b"")
        if one is not None:
            facts = one.failures, one.until, one.on_trial, _encode(one.error)
        self._table.put(_encode(name), _HEALTH.pack(_encode(name), self._events[name], *facts))

    def trial(self, name: str, now: float) -> None:
        if self.state(name, now) == "due":
            super().trial(name, now)
            self._tell(name)

    def connected(self, name: str) -> None:
        if name in self.ailing:
            super().connected(name)
            self._tell(name)

    def failed(self, name: str, now: float, error: str = "") -> None:
        before = self.wakes(name)
        super().failed(name, now, error)
        if self.wakes(name) != before:
            self._tell(name)

    def forget(self, name: str) -> None:
        self.connected(name)


class SharedRouter(Router):
    """One worker's routes, which follow from what all workers know."""

    health: SharedHealth

    def __init__(
        self,
        configuration: Configuration,
        worker: int,
        workers: int,
        log_error: Callable[[str], None],
    ) -> None:
        """Raises `OSError` or `TableError` if no shared memory is to be had."""
        super().__init__(configuration, start=worker, log_error=log_error)
        self._directory = _directory()
        health, sessions = (
            SharedTable(self._directory, kind, worker, workers, size)
            for kind, size in (("health", _HEALTH.size), ("sessions", _SESSIONS.size))
        )
        self.health = SharedHealth(health)
        self._tables = health, sessions
        self._own: Counter[str] = Counter()
        """This worker's sessions, by backend. `active` has those of all workers."""
        self._others: dict[int, Counter[str]] = {}
        """The same of each other worker, as it was at `_read_at`."""
        self._read_at = float("-inf")
        self._counting = _counts(configuration)

    def update(self, configuration: Configuration) -> None:
        super().update(configuration)
        before, self._counting = self._counting, _counts(configuration)
        if self._counting and not before:
            for name in self._own:
                self._add(name, 0)

    def choose(self, vhost: str, client: str, now: float) -> Sequence[Backend]:
        self.health.learn(self._configuration, now)
        farm, _ = self._routes.get(vhost) or self._find_route(vhost)
        if farm is not None and farm.selector not in _WITHOUT_COUNTS:
            self.count(now)
        return super().choose(vhost, client, now)

    def count(self, now: float) -> None:
        """Bring `active` up to date."""
        if now - self._read_at >= PROXY_SHARED_AGE:
            self._read_at = now
            before, self._others = self._others, {}
            for worker, table in self._tables[1].others(now).items():
                try:
                    told = [_SESSIONS.unpack(value) for _, value in table.items()]
                except (FileNotFoundError, TableError):  # it is just being changed
                    self._others[worker] = before.get(worker, Counter())
                else:
                    self._others[worker] = Counter({_decode(name): count for name, count in told})
        self.active = sum(self._others.values(), +self._own)

    def opened(self, name: str) -> None:
        self._add(name, 1)

    def ended(self, name: str) -> None:
        self._add(name, -1)

    def _add(self, name: str, sessions: int) -> None:
        self._own[name] += sessions
        if self._counting:
            named = _encode(name)
            self._tables[1].put(named, _SESSIONS.pack(named, self._own[name]))

    def remove(self) -> None:
        """Delete this worker's files, because it is about to end. It can still write to them."""
        for table in self._tables:
            table.path.unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # others are still there
            self._directory.rmdir()


def _counts(configuration: Configuration) -> bool:
    """Whether any farm needs the numbers of sessions."""
    return any(farm.selector not in _WITHOUT_COUNTS for farm in configuration.farms.values())


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _decode(padded: bytes) -> str:
    """Return a text, which may have been cut off within a character."""
    return padded.rstrip(b"\0").decode(errors="surrogateescape")


def _directory() -> Path:
    """Return the directory that the workers of this proxy have in common.

    Only they know the process that has started them, and when that began.
    """
    family = f"ciphermq-proxy-{os.geteuid()}-{Path('/proc/self/ns/pid').stat().st_ino}-"
    for other in _MEMORY.glob(f"{family}*"):
        pid, _, began = other.name.removeprefix(family).partition("-")
        if began != _began(pid):  # a proxy that was killed with all of its workers
            shutil.rmtree(other, ignore_errors=True)
    parent = str(os.getppid())
    directory = _MEMORY / f"{family}{parent}-{_began(parent)}"
    directory.mkdir(mode=0o700, exist_ok=True)
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077:
        raise PermissionError(f"{directory} is not only this user's")
    return directory


def _began(pid: str) -> str:
    """Return when a process was started, in the kernel's units; empty: there is none."""
    try:
        facts = Path("/proc", pid, "stat").read_text()
    except OSError:
        return ""
    return facts.rpartition(")")[2].split()[19]
