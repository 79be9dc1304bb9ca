"""Tracks other servers' changes to the key directory that this server has not read yet.

A server that is cut off from the database still receives the other servers' notices of changes. A
key record that a notice names must not be served from memory until it has been read again, because
the change may have replaced a key or removed a group's member.
"""

from __future__ import annotations

import asyncio
from typing import Final

EVERYTHING: Final = ""
"""The name that stands for all key records, for a change that may concern any of them."""

_MAX_NAMES: Final = 1000
"""If other servers have changed more key records than this, and this server has not read them yet,
it stops tracking their names and reads all groups' records again.
"""


class UnreadChanges:
    """The names of the clients and groups whose key records have changed and must be read again."""

    def __init__(self) -> None:
        self._unread: dict[str, int] = {}
        """For each name, the sequence number of the latest notice about it."""
        self._failed: set[str] = set()
        self._notices = 0
        self._any = asyncio.Event()

    def __contains__(self, name: str) -> bool:
        return name in self._unread or EVERYTHING in self._unread

    def is_unreadable(self, name: str) -> bool:
        """Whether the key record may have changed, and an attempt to read it has failed."""
        return name in self._failed or EVERYTHING in self._failed

    def add(self, name: str) -> None:
        """Note that another server has changed a key record."""
        if name not in self._unread and len(self._unread) >= _MAX_NAMES:
            name = EVERYTHING
        self._notices += 1
        self._unread[name] = self._notices
        self._any.set()

    async def wait(self) -> dict[str, int]:
        """Wait for changes. Return each changed name with the number to pass to `done`."""
        while not self._unread:
            self._any.clear()
            await self._any.wait()
        return dict(self._unread)

    def done(self, name: str, number: int) -> None:
        """Note that a key record was read. It stays unread if it has changed again meanwhile."""
        self._failed.discard(name)
        if self._unread.get(name) == number:
            del self._unread[name]

    def failed(self, name: str) -> bool:
        """Note that a key record could not be read; return whether this is the first failure."""
        # Move the name to the end of the unread ones, so that a damaged record doesn't block the
        # reading of the others.
        if (number := self._unread.pop(name, None)) is None:
            number = self._notices = self._notices + 1
        self._unread[name] = number
        self._any.set()
        known = name in self._failed
        self._failed.add(name)
        return not known
