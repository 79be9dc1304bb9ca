"""The blocking version of `Groups`."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

from ciphermq._common import limits
from ciphermq.client import groups
from ciphermq.client.sync.loop import Loop
from ciphermq.crypto.group_records import VerifiedGroup


class Groups:
    """Creates and changes groups, whose members share a key and a queue.

    Get this object from `Client.groups`. A group's name consists of its owner's name, a slash and a
    second part, such as `alice/orders`. Only the owner can change the group.

    Methods that return a group's record return it verified, with `group`, `owner`, `clients`,
    `version`, `not_before_ms` and `not_after_ms`.

    A change to a group takes effect once it is stored, even if the call then fails or is cancelled.
    The client repeats it within an hour and at its next connection. To let senders see the change
    sooner, repeat the failed call. A failed `create` must be repeated. If the repeated `create`
    says that the group exists, the first call has succeeded. A failed `add` is dropped if another
    copy of the owner changes the group first.
    """

    def __init__(self, loop: Loop, own: groups.Groups) -> None:
        self._loop = loop
        self._groups = own

    def show(self, name: str) -> VerifiedGroup:
        """Fetch the newest record of any group, and verify it as a sender would.

        Args:
            name: The group.

        Returns:
            The record.

        Raises:
            UsageError: `name` is not a group's name.
            UnknownReceiver: There is no such group.
            KeyRecordError: The record can't be trusted.
            WaitTimeout: There was no connection, or no answer, in time.

        Cancellation:
            Has no effect on the broker.
        """
        return self._loop.run(self._groups.show(name))

    def names(self) -> list[str]:
        """List the groups that this identity owns, by the records in its directory.

        Returns:
            Their names.

        Cancellation:
            Has no effect on the broker.
        """
        return self._loop.run(self._groups.names())

    def create(
        self,
        name: str,
        members: Iterable[str] = (),
        *,
        days: int | timedelta = limits.GROUP_RECORD_DAYS,
    ) -> VerifiedGroup:
        """Create a group, and its queue of the same name.

        Args:
            name: The group's name, which begins with this client's id and a slash.
            members: The other members. This client is always a member.
            days: How long each record is valid, 1 to 365 whole days. A longer time lets others keep
                sending while this client is offline, but it also lets a hostile broker hide a
                member's removal from a sender for longer. If the identity has a key rotation
                schedule, the time is at most that schedule's `offline_days` + 1.

        Returns:
            The group's first record.

        Raises:
            UsageError: The group exists, its name is not this client's, or `days` is out of bounds.
            KeyRecordError: A member's key can't be trusted; `UnknownReceiver` if it has registered
                none.
            PreconditionFailed: A queue has that name.
            Refused: The broker refused the record.
            WaitTimeout: There was no connection, or no answer, in time.

        Cancellation:
            The group may or may not exist. Repeat the call.
        """
        return self._loop.run(self._groups.create(name, members, days=days))

    def add(self, name: str, *members: str) -> VerifiedGroup:
        """Add members. They also get all the former keys that the group still has.

        Args:
            name: The group.
            *members: The client ids to add.

        Returns:
            The group's new record.

        Raises:
            UsageError: This client doesn't own the group.
            UnknownReceiver: There is no such group, or a new member has registered no key.
            KeyRecordError: A new member's key can't be trusted.
            Refused: The broker refused the record.
            WaitTimeout: There was no connection, or no answer, in time.

        Cancellation:
            If the change was already stored, it still takes effect.
        """
        return self._loop.run(self._groups.add(name, *members))

    def remove(self, name: str, *members: str) -> VerifiedGroup:
        """Remove members, and give the group a new key.

        The broker cancels the removed members' consumers. Removed members can't decrypt messages
        that are sealed with the new key, but they keep the group's earlier keys.

        Args:
            name: The group.
            *members: The client ids to remove.

        Returns:
            The group's new record.

        Raises:
            UsageError: This client doesn't own the group, or one of `members` is the owner or not a
                member.
            UnknownReceiver: There is no such group.
            Refused: The broker refused the record.
            WaitTimeout: There was no connection, or no answer, in time.

        Cancellation:
            If the change was already stored, it still takes effect.
        """
        return self._loop.run(self._groups.remove(name, *members))

    def renew(self, name: str, *, days: int | timedelta | None = None) -> VerifiedGroup:
        """Sign a new record with the same members. A connected owner does this daily.

        If another copy of this identity has created the group, this copy renews it from now on too.

        Args:
            name: The group.
            days: How long records are valid from now on, 1 to 365 whole days, or None to keep the
                current lifetime.

        Returns:
            The group's new record.

        Raises:
            UsageError: This client doesn't own the group, or `days` is out of bounds.
            UnknownReceiver: There is no such group.
            Refused: The broker refused the record.
            WaitTimeout: There was no connection, or no answer, in time.

        Cancellation:
            If the change was already stored, it still takes effect.
        """
        return self._loop.run(self._groups.renew(name, days=days))

    def delete(self, name: str) -> int:
        """Delete a group, and its queue with its messages.

        `create` can then make another group of that name, with none of the deleted group's keys.

        Args:
            name: The group.

        Returns:
            The number of deleted messages; 0 if the group was gone already.

        Raises:
            UsageError: This client doesn't own the group.
            WaitTimeout: There was no connection, or no answer, in time.

        Cancellation:
            The queue may be deleted while this identity still has the group. Repeat the call.
        """
        return self._loop.run(self._groups.delete(name))
