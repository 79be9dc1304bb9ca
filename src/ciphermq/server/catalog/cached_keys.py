"""An LRU cache of key records, which a server serves while PostgreSQL is unavailable."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from ciphermq._common import limits

_MAX_RECORDS: Final = 10_000
"""Maximum cached key records. The cache is regularly compared with the database in one statement,
which takes a few milliseconds at this size.
"""
_MAX_BYTES: Final = 32 * limits.MIB
"""Maximum size of the cache. A client's record has about 3 KiB, a group's up to
`limits.MAX_GROUP_RECORD`.
"""


class CachedKey(NamedTuple):
    """A client's or a group's key record."""

    version: int
    record: bytes
    checked: float
    """When the database last confirmed that this is the newest version of the record."""


class CachedKeys:
    """The most recently used key records. The absence of a record is never cached."""

    def __init__(self, max_age: float, clock: Callable[[], float]) -> None:
        """Create a cache that serves a record for `max_age` seconds after it was last checked."""
        self._max_age = max_age
        self._clock = clock
        self._records: dict[str, CachedKey] = {}
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._records)

    def get(self, name: str) -> CachedKey | None:
        """Return the record, however old it is."""
        return self._records.get(name)

    def recent(self, name: str) -> bytes | None:
        """Return the cached record if the database has confirmed it recently, or else None."""
        found = self._records.get(name)
        if found is None or self._clock() - found.checked >= self._max_age:
            return None
        return found.record

    def versions(self) -> dict[str, int]:
        """Return the version of each record."""
        return {name: found.version for name, found in self._records.items()}

    def put(self, name: str, version: int, record: bytes) -> None:
        """Cache a record that the database has now, unless a newer one is known."""
        before = self._records.get(name)
        if before is not None and before.version > version:
            return
        self.discard(name)
        self._records[name] = CachedKey(version, record, self._clock())
        self._bytes += len(record)
        while len(self._records) > _MAX_RECORDS or self._bytes > _MAX_BYTES:
            self.discard(next(iter(self._records)))

    def confirm(self, versions: Iterable[tuple[str, int]]) -> None:
        """Note that the database has these versions now. Older cached records are discarded."""
        now = self._clock()
        for name, version in versions:
            found = self._records.get(name)
            if found is not None and found.version == version:
                self._records[name] = CachedKey(version, found.record, now)
            elif found is not None and found.version < version:
                self.discard(name)

    def discard(self, name: str) -> None:
        """Forget a record."""
        if (found := self._records.pop(name, None)) is not None:
            self._bytes -= len(found.record)
