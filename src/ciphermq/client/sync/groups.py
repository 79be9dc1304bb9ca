"""Groups without ``async``."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

from ciphermq import limits
from ciphermq.client import groups
from ciphermq.client.sync.loop import Loop
from ciphermq.group_records import VerifiedGroup


class Groups:
    """See `ciphermq.client.groups.Groups`."""

    def __init__(self, loop: Loop, own: groups.Groups) -> None:
        self._loop = loop
        self._groups = own

    def show(self, name: str) -> VerifiedGroup:
        """The newest record of any group, verified."""
        return self._loop.run(self._groups.show(name))

    def names(self) -> list[str]:
        """The names of the groups that this identity owns and has records of."""
        return self._loop.run(self._groups.names())

    def create(
        self,
        name: str,
        members: Iterable[str] = (),
        *,
        days: int | timedelta = limits.GROUP_RECORD_DAYS,
    ) -> VerifiedGroup:
        """Make a group with these clients and this one, and its queue. `days`: how long each record
        is valid."""
        return self._loop.run(self._groups.create(name, members, days=days))

    def add(self, name: str, *members: str) -> VerifiedGroup:
        """Add members. They can open everything that was ever sent to the group."""
        return self._loop.run(self._groups.add(name, *members))

    def remove(self, name: str, *members: str) -> VerifiedGroup:
        """Remove members. They can't open what is sealed for the group from its new record on."""
        return self._loop.run(self._groups.remove(name, *members))

    def renew(self, name: str, *, days: int | timedelta | None = None) -> VerifiedGroup:
        """Sign a new record with the same members."""
        return self._loop.run(self._groups.renew(name, days=days))

    def delete(self, name: str) -> int:
        """Delete the group's queue with its messages, and renew the record no more."""
        return self._loop.run(self._groups.delete(name))
