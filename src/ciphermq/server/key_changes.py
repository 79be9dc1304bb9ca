"""Tracks other servers' changes to the key directory that this server has not read yet.

A server that is cut off from the database still hears the others' notices. What a notice names must
not be answered from memory until it is read again: it may be a replaced key, or the removal of a
group's member.
"""

from __future__ import annotations

import asyncio
from typing import Final

EVERYTHING: Final = ""
"""The name of a change that may concern any record."""

_MAX_NAMES: Final = 1000
"""Above so many unread changes, everything is read again."""


class UnreadChanges:
    """Names of clients and groups whose records are to be read."""

    def __init__(self) -> None:
        self._unread: dict[str, int] = {}
        """The number of the last notice, by name."""
        self._failed: set[str] = set()
        self._notices = 0
        self._any = asyncio.Event()

    def __contains__(self, name: str) -> bool:
        return name in self._unread or EVERYTHING in self._unread

    def is_unreadable(self, name: str) -> bool:
        """Whether the record may have changed, and an attempt to read it has failed."""
        return name in self._failed or EVERYTHING in self._failed

    def add(self, name: str) -> None:
        """Note that a record has changed."""
        if name not in self._unread and len(self._unread) >= _MAX_NAMES:
            name = EVERYTHING
        self._notices += 1
        self._unread[name] = self._notices
        self._any.set()

    async def wait(self) -> dict[str, int]:
        """Wait for changes; return their names, each with the number that `done` takes."""
        while not self._unread:
            self._any.clear()
            await self._any.wait()
        return dict(self._unread)

    def done(self, name: str, number: int) -> None:
        """Note that a record was read. A notice that came meanwhile stays."""
        self._failed.discard(name)
        if self._unread.get(name) == number:
            del self._unread[name]

    def failed(self, name: str) -> bool:
        """Note that a record could not be read; return whether this is the first failure."""
        # It goes to the end, so that a damaged record doesn't keep the others from being read.
        if (number := self._unread.pop(name, None)) is None:
            number = self._notices = self._notices + 1
        self._unread[name] = number
        self._any.set()
        known = name in self._failed
        self._failed.add(name)
        return not known
