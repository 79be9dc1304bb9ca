"""Backend state that a proxy's workers share through shared memory.

Each worker writes two small `tables` and reads those of the others::

    health     for each backend that has failed, what the worker knows of it
    sessions   for each backend, how many sessions the worker has there

When a worker dies, the others notice that its table has no writer, and stop counting its sessions.

Connection limits are not here: the supervisor checks them serially. Workers that read each other's
counts could admit too many clients at the same moment.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from struct import Struct
from typing import Final

from ciphermq._common.presence import matching_if_permitted
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import TableError, TableFull
from ciphermq.proxy.health import Health
from ciphermq.proxy.members import changed_names
from ciphermq.proxy.model import Backend, Configuration
from ciphermq.proxy.routing import Router
from ciphermq.tables import TableReader, create_table, read_table

_MEMORY: Final = Path("/dev/shm")  # noqa: S108  (`_directory` checks whose directory it is)
_KEY: Final = 16
_SLOTS: Final = 64
"""How many entries a new shared-memory table has room for. A full table grows."""
_FORMAT: Final = 1
"""The version of the two formats below. After an upgrade, a restarted worker may run newer code
than the others, and must not read a format that it doesn't know."""
_HEALTH: Final = Struct("=255sQIdd64s")
"""The layout of an entry in the shared table of backend health.

It has the backend's name, a count of its health changes, and the details of its failures.
"""
_SESSIONS: Final = Struct("=255sI")
"""An entry of the sessions table: the backend's name, and its number of sessions."""
_WITHOUT_COUNTS: Final = frozenset({"round-robin", "client-hash"})
"""The backend selection policies that don't need to know how many sessions each backend has."""

_log = get_logger("proxy.worker")


PROXY_SHARED_AGE: Final = 0.1
"""How often a worker checks which other workers are alive, and reads their session counts. That
takes a few microseconds for each worker and backend."""


class SharedTable:
    """One kind of shared table: the copy that this worker writes, and readers for the other
    workers' copies.
    """

    def __init__(
        self, directory: Path, kind: str, worker: int, workers: int, value_size: int
    ) -> None:
        kind = f"{kind}.{_FORMAT}"
        self.path = directory / f"{kind}-{worker}"
        self.path.unlink(missing_ok=True)  # a worker that has died may have left the file
        self._own = create_table(
            self.path, "cuckoo", slots=_SLOTS, key_size=_KEY, value_size=value_size
        )
        self._others = {
            number: directory / f"{kind}-{number}" for number in range(workers) if number != worker
        }
        self._readers: dict[int, TableReader] = {}
        self._checked_at = float("-inf")

    def put(self, name: bytes, value: bytes) -> None:
        """Publish a backend's entry to the other workers."""
        key = blake2b(name, digest_size=_KEY, usedforsecurity=False).digest()
        try:
            self._own.put(key, value)
        except TableFull:
            try:
                self._own.grow()
            except OSError as error:
                _log.warning(
                    "shared memory is full: other workers don't get this update", reason=str(error)
                )
            else:
                self._own.put(key, value)

    def others(self, now: float) -> Mapping[int, TableReader]:
        """Return the tables of the other live workers, by worker index."""
        if now - self._checked_at >= PROXY_SHARED_AGE:
            self._checked_at = now
            for number, path in self._others.items():
                reader = self._readers.get(number)
                if reader is None or not _has_writer(reader):
                    self._open(number, path)
        return self._readers

    def _open(self, number: int, path: Path) -> None:
        """Open the table of a worker that has started, if there is one."""
        former = self._readers.pop(number, None)
        if former is not None:
            former.close()
        try:
            # Open the table with no wait for unfinished writes. The other worker may have been
            # stopped in the middle of a write, and this event loop must not block.
            reader = read_table(path, patience=0.0)
        except FileNotFoundError, TableError:
            return
        if _has_writer(reader):
            self._readers[number] = reader
        else:
            reader.close()

    def close(self) -> None:
        """Close all files."""
        for table in (self._own, *self._readers.values()):
            table.close()
        self._readers.clear()


def _has_writer(table: TableReader) -> bool:
    try:
        return table.has_writer
    # The table has just been replaced and its file deleted, so treat it as having no writer.
    except FileNotFoundError, TableError:
        return False


class SharedHealth(Health):
    """Backend health, merged from all workers.

    Each worker counts the changes in each backend's health. A higher count means newer information.
    So if another worker has a higher count for a backend, this worker copies that worker's state
    and count.
    """

    def __init__(self, table: SharedTable) -> None:
        super().__init__()
        self._table = table
        self._events: Counter[str] = Counter()
        self._read: dict[int, tuple[TableReader, int]] = {}
        """For each other worker, its health table and that table's change counter when last read.
        """

    def learn(self, configuration: Configuration, now: float) -> None:
        """Merge the other workers' updates."""
        for worker, table in self._table.others(now).items():
            try:
                state = table, table.changes
                if state == self._read.get(worker):
                    continue
                entries = table.items()
            except FileNotFoundError, TableError:
                continue  # the other worker is writing its table; the next session will try again
            self._read[worker] = state
            for _, value in entries:
                named, events, failures, until, probe_until, error = _HEALTH.unpack(value)
                name = _decode(named)
                if events > self._events[name] and name in configuration.backends:
                    self._events[name] = events
                    self.unhealthy.pop(name, None)
                    if failures:
                        super().failed(name, 0.0, _decode(error))
                        one = self.unhealthy[name]
                        one.failures, one.until, one.probe_until = failures, until, probe_until

    def _publish(self, name: str) -> None:
        """Publish a backend's health to the other workers."""
        self._events[name] += 1
        one = self.unhealthy.get(name)
        record = (0, 0.0, 0.0, b"")
        if one is not None:
            record = one.failures, one.until, one.probe_until, _encode(one.error)
        self._table.put(_encode(name), _HEALTH.pack(_encode(name), self._events[name], *record))

    def begin_probe(self, name: str, now: float) -> None:
        if self.state(name, now) == "due":
            super().begin_probe(name, now)
            self._publish(name)

    def connected(self, name: str) -> None:
        if name in self.unhealthy:
            super().connected(name)
            self._publish(name)

    def failed(self, name: str, now: float, error: str = "") -> None:
        before = self.cooldown_end(name)
        super().failed(name, now, error)
        if self.cooldown_end(name) != before:
            self._publish(name)

    def forget(self, name: str) -> None:
        self.connected(name)


class SharedRouter(Router):
    """A router that chooses backends by the health and session counts of all workers."""

    health: SharedHealth

    def __init__(
        self,
        configuration: Configuration,
        worker: int,
        workers: int,
        log_error: Callable[[str], None],
    ) -> None:
        """Create this worker's shared tables.

        Raises `OSError` or `TableError` if shared memory is unavailable.
        """
        super().__init__(configuration, start=worker, log_error=log_error)
        self._directory = _directory()
        health, sessions = (
            SharedTable(self._directory, kind, worker, workers, size)
            for kind, size in (("health", _HEALTH.size), ("sessions", _SESSIONS.size))
        )
        self.health = SharedHealth(health)
        self._tables = health, sessions
        self._own: Counter[str] = Counter()
        """This worker's number of sessions at each backend. `active` counts all workers."""
        self._others: dict[int, Counter[str]] = {}
        """Each other worker's sessions by backend, as of `_read_at`."""
        self._read_at = float("-inf")
        self._counting = _counting_farms(configuration, configuration.farms)
        """The farms that choose their backends by their numbers of sessions."""

    def update(self, configuration: Configuration) -> None:
        changed = changed_names(self._configuration.farms, configuration.farms)
        super().update(configuration)
        was_counting = bool(self._counting)
        self._counting.difference_update(changed)
        self._counting |= _counting_farms(configuration, changed)
        if self._counting and not was_counting:
            for name in self._own:
                self._add(name, 0)

    def choose(self, vhost: str, client: str, now: float) -> Sequence[Backend]:
        self.health.learn(self._configuration, now)
        farm, _ = self._routes.get(vhost) or self._find_route(vhost)
        if farm is not None and farm.selector not in _WITHOUT_COUNTS:
            self.count(now)
        return super().choose(vhost, client, now)

    def count(self, now: float) -> None:
        """Update `active`, the number of sessions at each backend across all workers."""
        if now - self._read_at >= PROXY_SHARED_AGE:
            self._read_at = now
            before, self._others = self._others, {}
            for worker, table in self._tables[1].others(now).items():
                try:
                    entries = [_SESSIONS.unpack(value) for _, value in table.items()]
                # The other worker is writing its table, so keep its previous counts.
                except FileNotFoundError, TableError:
                    self._others[worker] = before.get(worker, Counter())
                else:
                    self._others[worker] = Counter(
                        {_decode(name): count for name, count in entries}
                    )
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
        """Delete this worker's shared tables from the file system, because the worker is ending.

        The open tables stay writable.
        """
        for table in self._tables:
            table.path.unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # this fails while other workers still have files there
            self._directory.rmdir()


def _counting_farms(configuration: Configuration, names: Iterable[str]) -> set[str]:
    """Return those of the farms `names` that choose their backends by their numbers of sessions."""
    farms = filter(None, map(configuration.farms.get, names))
    return {farm.name for farm in farms if farm.selector not in _WITHOUT_COUNTS}


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _decode(padded: bytes) -> str:
    """Decode a padded text, which may have been truncated within a character."""
    return padded.rstrip(b"\0").decode(errors="surrogateescape")


def _directory() -> Path:
    """Return the directory that this proxy's workers share.

    The directory's name contains the supervisor's process id and start time, which distinguish this
    proxy from any other.
    """
    family = f"ciphermq-proxy-{os.geteuid()}-{Path('/proc/self/ns/pid').stat().st_ino}-"
    for other in matching_if_permitted(_MEMORY, f"{family}*"):
        pid, _, began = other.name.removeprefix(family).partition("-")
        # If no process has that id and start time, the directory was left behind by a proxy that
        # was killed with all its workers. So delete the directory.
        if began != _start_time(pid):
            shutil.rmtree(other, ignore_errors=True)
    parent = str(os.getppid())
    directory = _MEMORY / f"{family}{parent}-{_start_time(parent)}"
    directory.mkdir(mode=0o700, exist_ok=True)
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077:
        raise PermissionError(f"{directory} is not private to this user")
    return directory


def _start_time(pid: str) -> str:
    """Return a process's start time in the kernel's units; empty if there is no such process."""
    try:
        status = Path("/proc", pid, "stat").read_text()
    except OSError:
        return ""
    return status.rpartition(")")[2].split()[19]
