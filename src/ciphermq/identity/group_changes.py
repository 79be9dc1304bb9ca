"""Decides what a group's next record starts from, and who its members are. There is no I/O here.

Each copy of a group's owner stores the newest record that the broker has had, whichever copy signed
it, and the change that it still wants (`SigningState`). The broker orders the changes: an upload
names the version that it replaces. The owner applies its change to the newest record until the
broker has confirmed the result. Each step can be repeated.

The rule is that a removed member never gets a later key. A hostile broker can refuse a record and
still hand it out, or confirm a record and drop it. An honest broker can be restored from a backup.
So another copy's record may be a *fork*, which lacks a removal that we know of.

Keys tell how two records are related, because a record holds all former keys of its group, and each
removal makes a new key. A record that has our current key follows from each removal that we know
of. A record that has only older keys of ours is a fork. A record that has none of our keys belongs
to a later group of the same name.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Hashable, Iterable, Sequence
from hashlib import sha256
from typing import Final, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from ciphermq.protocol.grouprecord import MAX_GROUP_CERTIFICATES, GroupRecord, WrappedSecret
from ciphermq.protocol.suites import Suite

MAX_REMOVED: Final = 1024
"""How many of a group's most recently removed members are remembered. This is four times the
maximum size of a group.
"""
_MAX_UNCONFIRMED_KEYS: Final = 4
"""How many keys of failed attempts are kept. Each takes a place among the group's former keys."""


class UnconfirmedKey(msgspec.Struct, frozen=True):
    """The new key of a record that the broker has not confirmed, encrypted for the owner."""

    suite: Suite
    public_key: bytes
    secret: WrappedSecret


class Keys(Protocol):
    """Decrypts a group's keys. The decisions only compare them."""

    def of_record(self, record: GroupRecord) -> Sequence[Hashable]:
        """Return the record's keys, the current key first."""

    def of_attempt(self, group: str, key: UnconfirmedKey) -> Hashable | None:
        """Return the key, or None if the owner can no longer decrypt it."""

    def may_expire_between(self, earlier: GroupRecord, later: GroupRecord) -> bool:
        """Return whether key rotation may have deleted all keys of `earlier` from `later`."""


class SigningState(msgspec.Struct, frozen=True, kw_only=True):
    """What one copy of an owner stores about a group, besides the newest confirmed record."""

    # What this copy knows.
    confirmed: int = 0
    """The newest version that the broker is known to have had."""
    is_foreign: bool = False
    """Whether another copy of the owner has signed the stored record."""
    removed: tuple[str, ...] = ()
    """Former members, whichever copy has removed them, in the order of their removal."""
    deleted: int = 0
    """If not 0, the group was deleted, and only a record with a higher version is news."""
    replaced_ms: dict[str, int] = {}
    """When each former key of the group was replaced, keyed by a hash of the key. This is used only
    if the owner rotates keys on a schedule.
    """

    # The change that it wants.
    new_key: bool = False
    """Whether the group must get a new key."""
    leaving: tuple[str, ...] | None = None
    """Those of `removed` whose removal is unfinished. In an old file, None stands for all."""
    added: tuple[str, ...] = ()
    days: int | None = None

    # Its attempts at that change.
    signed: int = 0
    """The highest version that this copy has signed or stored."""
    sent: bytes = b""
    """The hash of the last record that it has signed, by which it recognises that record."""
    attempted: tuple[str, ...] = ()
    """The members of the last attempt. Another copy may continue from that record, and remove a
    member that our stored record never had.
    """
    started_from: int = 0
    """The version from which the last attempt has started. If that is a fork, it isn't stored."""
    own_seen: int = 0
    """The version of an earlier attempt, if that is the highest version in the trust file."""
    unconfirmed_keys: tuple[UnconfirmedKey, ...] = ()
    """The broker may have served an attempt to senders, and then lost it. Their messages need its
    key, so the next record includes these keys as former keys.
    """

    @property
    def pending(self) -> bool:
        """Whether the broker may lack a change."""
        return self.new_key or self.confirmed < self.signed

    @property
    def unfinished(self) -> set[str]:
        """The members whose removal the broker has not confirmed."""
        leaving = self.removed if self.leaving is None else self.leaving
        return {*leaving} if self.new_key else set()

    def floor(self, seen: int) -> int:
        """Return the lowest version to start from, if the trust file has the version `seen`.

        A sender of ours may have seen one of our attempts, which the broker has lost since. That
        version doesn't count, because nobody may have the record, and we still want its change.
        But without a confirmed version, nothing else would keep a deleted group's records out.
        """
        is_own_attempt = self.confirmed > 0 and seen in (self.signed, self.own_seen)
        return max(self.confirmed, self.started_from if is_own_attempt else seen)

    def noting_attempt(self, record: GroupRecord, seen: int) -> SigningState:
        """Return the state that knows `record` as the last one that this copy has signed."""
        own_seen = seen if seen in (self.signed, self.own_seen) else 0
        return replace(self, signed=record.version, sent=_digest(record), own_seen=own_seen)

    def finished(self) -> SigningState:
        """Return the state after the broker has confirmed the last attempt."""
        return SigningState(
            confirmed=self.signed,
            removed=self.removed,
            replaced_ms=self.replaced_ms,
            signed=self.signed,
            sent=self.sent,
        )

    def discarded(self, seen: int) -> SigningState:
        """Return what remains of a group that the user has deleted, or is creating anew.

        A later group must begin above the version of an attempt, which only the state may know.
        """
        signed = self.signed if self.pending else 0
        return SigningState(signed=signed, deleted=max(self.signed, seen))

    def without_members(self, leaving: Iterable[str]) -> SigningState:
        """Return the state that also wants a new key, which the members `leaving` don't get."""
        unfinished = tuple(sorted(self.unfinished.union(leaving)))
        removed = tuple(dict.fromkeys((*self.removed, *unfinished)))
        return replace(self, new_key=True, leaving=unfinished, removed=removed)

    def noting_removals(self, own: GroupRecord | None, new: GroupRecord) -> SigningState:
        """Return the state that remembers who is in `own` or the last attempt, but not in `new`."""
        staying = {*new.clients} - self.unfinished
        known = dict.fromkeys((*self.removed, *self.attempted, *(own.clients if own else ())))
        removed = tuple(each for each in known if each not in staying)
        return replace(self, removed=removed[-MAX_REMOVED:], attempted=())


class Basis(NamedTuple):
    """The input for a group's next record."""

    record: GroupRecord | None
    """The record to start from, or None if there is no such group."""
    state: SigningState
    registered: int
    """The version of the broker's record, or 0 if the broker has none."""
    diverged: GroupRecord | None = None
    """This copy's stored record, if `record` is a fork. The next record has the keys of both."""

    @property
    def records(self) -> tuple[GroupRecord, ...]:
        return tuple(each for each in (self.diverged, self.record) if each is not None)

    @property
    def holders(self) -> set[str]:
        """The clients that one of the `records` lists, and that may therefore have a group key."""
        return {client for record in self.records for client in record.clients}

    @property
    def certificates(self) -> set[int]:
        """The serial numbers of the certificates whose holders were given the current key."""
        return {serial for record in self.records for serial in record.certificates}

    @property
    def clients(self) -> set[str]:
        """The members of the next record."""
        listed = self.record.clients if self.record else ()
        return {*listed, *self.state.added} - self.state.unfinished

    @property
    def is_settled(self) -> bool:
        """Whether the broker's record includes every change that this copy knows of."""
        is_registered = self.record is not None and self.registered == self.record.version
        return is_registered and not self.state.pending

    @property
    def is_deleted(self) -> bool:
        """Whether the group was deleted, and the broker has shown no later record."""
        return self.state.deleted > 0

    @property
    def is_gone(self) -> bool:
        """Whether there is no group to change, so that one may be created."""
        return self.record is None or (self.is_deleted and not self.registered)

    @property
    def is_exposed(self) -> bool:
        """Whether a removed member may have the current key of `record`, or may still get it.

        It isn't enough that `record` lacks the member, because it may have been signed by a copy
        that has missed both the member's addition and its removal.
        """
        is_fork = len({record.public_key for record in self.records}) > 1
        return is_fork or bool(self.state.unfinished)

    def needs_new_key(
        self,
        suite: Suite,
        certificates: set[int],
        revoked_clients: Container[str],
        has_revoked: Callable[[Collection[int]], bool],
    ) -> bool:
        """Return whether the next record must not keep the current key, whatever the schedule.

        Args:
            suite: The owner's suite.
            certificates: The serial numbers of the next members' certificates.
            revoked_clients: The members whose key records have a revoked certificate.
            has_revoked: Returns whether a CRL revokes one of the given serial numbers.
        """
        if self.record is None or self.state.new_key or self.record.suite is not suite:
            return True
        members = (member for record in self.records for member in record.members)
        if any(each.secret is not None and each.client in revoked_clients for each in members):
            return True
        # The record must list every certificate whose holder was given the key, or a revocation
        # would go unnoticed. That is impossible if the earlier records list none, or too many.
        if not self.certificates or len(self.certificates | certificates) > MAX_GROUP_CERTIFICATES:
            return True
        return has_revoked(self.certificates - certificates)

    def can_remove(self, client: str) -> bool:
        """Return whether `client` is a member, or the broker's record may lack its removal."""
        is_restored = self.registered < self.state.confirmed
        repeatable = self.state.removed if is_restored or self.state.new_key else ()
        return client in self.holders.union(self.state.added, repeatable)

    def withholds_secret(self, client: str, certificate: int) -> bool:
        """Return whether the next record must list `client` without giving it the group's key.

        A new member gets the key only once the broker has a record that lists the member's
        certificate. Suppose that one record both added the member and gave it the key, and the
        broker refused that record. The member could still obtain the record, and read the key. But
        senders would go on using the previous record, which doesn't list the member's certificate.
        If that certificate were stolen and revoked, senders would not notice, and would encrypt to
        a key that the thief has.
        """
        if self.record is None:
            return False
        if (member := self.record.member(client)) is not None and member.secret is not None:
            return False
        is_registered = self.registered == self.record.version
        return not (is_registered and certificate in self.record.certificates)

    def wanting(self, add: Collection[str], remove: Collection[str], days: int | None) -> Basis:
        """Return the basis with this change added to the wanted change."""
        state = self.state.without_members(remove) if remove else self.state
        state = replace(
            state,
            added=tuple(sorted({*state.added, *add} - {*remove})),
            leaving=tuple(sorted(state.unfinished - {*add})),
            removed=tuple(each for each in state.removed if each not in add),
            days=days or state.days,
        )
        return self._replace(state=state)

    def attempting(self, record: GroupRecord, owner: str, seen: int) -> SigningState:
        """Return the state that belongs to `record`, the next record, until it is confirmed."""
        state = self.state.noting_attempt(record, seen)
        if self.record is None:
            return SigningState(signed=state.signed, sent=state.sent)
        state = state.noting_removals(self.diverged, record)
        state = replace(state, attempted=record.clients, started_from=self.record.version)
        own = record.member(owner)
        if record.public_key == self.record.public_key or own is None or own.secret is None:
            return state
        keys = (
            *state.unconfirmed_keys,
            UnconfirmedKey(record.suite, record.public_key, own.secret),
        )
        # This record may leave out members of our stored record or of our last attempt, because the
        # other copy may have removed them. A later attempt can start from either record, and
        # includes this attempt's key. So their removal becomes part of our wanted change.
        state = state.without_members(self.holders.union(self.state.attempted) - {*record.clients})
        return replace(state, unconfirmed_keys=keys[-_MAX_UNCONFIRMED_KEYS:])


def from_own(
    own: GroupRecord | None, state: SigningState, seen: int, found: GroupRecord | None
) -> Basis | None:
    """Return the basis if the broker's record, `found`, contains nothing of another copy's.

    Otherwise return None. The caller must then verify `found` against `state.floor`, and call
    `follow`. `own` is the stored record, and `seen` is the group's version in the trust file.
    """
    is_current = own is not None and own.version >= state.floor(seen)
    if found is None:
        return Basis(own if is_current else None, state, 0)
    if is_current and (found.version <= state.confirmed or found == own):
        return Basis(own, state, found.version)
    if found.version >= state.floor(seen) and _digest(found) == state.sent:
        return Basis(found, state.finished(), found.version)  # only the answer was lost
    return None


def follow(own: GroupRecord | None, state: SigningState, theirs: GroupRecord, keys: Keys) -> Basis:
    """Return the basis after the broker has shown `theirs`, a verified record of another copy."""
    # The other copy may have removed a member whose addition we never saw confirmed.
    state = replace(state, added=(), sent=b"")
    if theirs.version > state.deleted:
        state = replace(state, deleted=0)
    if state.unconfirmed_keys:
        last = keys.of_attempt(theirs.group, state.unconfirmed_keys[-1])
        if last in keys.of_record(theirs):
            # The other copy has continued from our last attempt, so our change is done.
            state = replace(state, new_key=False, leaving=(), days=None, unconfirmed_keys=())
    if own is not None and own.public_key == theirs.public_key:
        # We may have given this key to a member or certificate that the other copy doesn't list.
        if {*own.clients} - {*theirs.clients} or {*own.certificates} - {*theirs.certificates}:
            return Basis(theirs, state.without_members(()), theirs.version, own)
    elif own is not None:
        own_keys, their_keys = keys.of_record(own), {*keys.of_record(theirs)}
        if their_keys.isdisjoint(own_keys):
            # A record that was restored from a backup may be older than our change, and then says
            # nothing about the group that the change was meant for. In doubt, a removal stays.
            is_in_doubt = own.version < state.confirmed or keys.may_expire_between(own, theirs)
            if is_in_doubt:
                state = replace(state, unconfirmed_keys=())
            else:
                own, state = None, SigningState(signed=state.signed, own_seen=state.own_seen)
        elif own_keys[0] not in their_keys:
            undone = {*state.removed} & {*theirs.clients}
            return Basis(theirs, state.without_members(undone), theirs.version, own)
    signed = max(state.signed, theirs.version)
    state = replace(state, confirmed=theirs.version, signed=signed, is_foreign=True)
    return Basis(theirs, state.noting_removals(own, theirs), theirs.version)


def _digest(record: GroupRecord) -> bytes:
    return sha256(msgspec.json.encode(record)).digest()
