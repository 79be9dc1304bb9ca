"""A removed member never gets a later key, in any state that two copies of an owner can reach.

The broker is hostile. It answers each fetch with any record that was ever signed, with "no such
group" or with "deleted", and it confirms or refuses each upload as it likes. A refusal also stands
for a kill of the owner. Members can read every record that was ever signed. Keys are plain bytes.

A newcomer is added only once, so any return after its removal is a breach.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from ciphermq.identity import group_changes
from ciphermq.identity.group_changes import Basis, SigningState, UnconfirmedKey
from ciphermq.protocol.grouprecord import GroupMember, GroupRecord, WrappedSecret
from ciphermq.protocol.suites import Suite
from support.suite.soak import sized

OWNER = "alice"
NEWCOMER = "dave"
DELETED = "deleted"
SECRET = WrappedSecret(Suite.X25519, b"", b"")


class PlainKeys:
    """Each key is one byte, and the former keys are not encrypted."""

    def of_record(self, record: GroupRecord) -> bytes:
        return record.public_key + record.former_keys

    def of_attempt(self, group: str, key: UnconfirmedKey) -> int:
        return key.public_key[0]

    def may_expire_between(self, earlier: GroupRecord, later: GroupRecord) -> bool:
        return False


KEYS = PlainKeys()


def record_of(
    version: int, clients: set[str], keys: bytes, knows: frozenset[str] = frozenset()
) -> GroupRecord:
    """Return a record whose signer knows of the removals `knows`, which only the test may read."""
    members = tuple(GroupMember(client, SECRET) for client in sorted(clients))
    note = " ".join(sorted(knows)).encode()
    return GroupRecord(
        "alice/jobs", Suite.X25519, keys[:1], version, 0, 0, note, members, keys[1:], ()
    )


def removals_in(record: GroupRecord) -> list[str]:
    return record.certificate_sha256.decode().split()


class Copy(NamedTuple):
    own: GroupRecord
    state: SigningState
    seen: int
    """The version in the trust file."""
    knows: frozenset[str] = frozenset()
    """The members whose removal this copy has stored, as the test sees it."""

    def storing(self, record: GroupRecord, state: SigningState) -> Copy:
        knows = self.knows.union(removals_in(record))
        return Copy(record, state, max(self.seen, record.version), knows)


class World(NamedTuple):
    copies: tuple[Copy, Copy]
    """The copy that acts next is the first."""
    records: tuple[GroupRecord, ...]
    denied: frozenset[tuple[str, int]] = frozenset()
    """Each key that a copy has signed, with each member whose removal that copy knew of."""

    def can_get(self, member: str, key: int) -> bool:
        return any(member in each.clients and key in KEYS.of_record(each) for each in self.records)


def fetching(copy: Copy, answer: GroupRecord | str | None) -> tuple[Copy, Basis] | None:
    """Return what the copy stores and starts from, or None if it refuses the answer."""
    state = replace(copy.state, deleted=copy.state.signed) if answer == DELETED else copy.state
    found = answer if isinstance(answer, GroupRecord) else None
    copy = copy._replace(state=state)
    basis = group_changes.from_own(copy.own, state, copy.seen, found)
    if basis is None:
        if found.version < state.floor(copy.seen):
            return None
        copy = copy._replace(seen=max(copy.seen, found.version))
        basis = group_changes.follow(copy.own, state, found, KEYS)
    if basis.record not in (None, copy.own) and basis.diverged is None:
        copy = copy.storing(basis.record, basis.state)
    return copy, basis


def successors(world: World, members: list[str], *, is_clock_behind: bool) -> Iterator[World]:
    for acting, other in (world.copies, world.copies[::-1]):
        for record in world.records:
            if record.version > acting.seen:  # one of the copy's senders fetches the record
                yield world._replace(copies=(acting._replace(seen=record.version), other))
        for answer in (*world.records, None, DELETED):
            if (fetched := fetching(acting, answer)) is None:
                continue
            copy, basis = fetched
            yield world._replace(copies=(copy, other))
            if basis.record is None:
                continue
            for leaving in ([], *([each] for each in members if basis.can_remove(each))):
                if leaving or not basis.is_gone:
                    knowing = copy._replace(knows=copy.knows.union(leaving))
                    signing = world._replace(copies=(knowing, other))
                    yield from attempts(signing, basis.wanting((), leaving, None), is_clock_behind)
            is_new = all(NEWCOMER not in each.clients for each in world.records)
            if NEWCOMER in members and is_new and not basis.is_gone:
                signing = world._replace(copies=(copy, other))
                yield from attempts(signing, basis.wanting([NEWCOMER], (), None), is_clock_behind)


def attempts(world: World, basis: Basis, is_clock_behind: bool) -> Iterator[World]:
    copy, other = world.copies
    now = 0 if is_clock_behind else 10 * (len(world.records) + 1)
    version = max(now, max(copy.seen, basis.state.signed, basis.record.version) + 1)
    held = b"".join(map(KEYS.of_record, basis.records))
    held += b"".join(key.public_key for key in basis.state.unconfirmed_keys)
    new_key = bytes([len(world.records)]) if basis.state.new_key else b""
    # By signing a fork's repair, this copy takes over the other copy's removals.
    copy = copy._replace(knows=copy.knows.union(*map(removals_in, basis.records)))
    record = record_of(version, basis.clients, bytes(dict.fromkeys(new_key + held)), copy.knows)
    # A key that this copy has stored may be needed by messages.
    assert {*KEYS.of_record(copy.own)} <= {*KEYS.of_record(record)}
    state = basis.attempting(record, OWNER, copy.seen)
    denied = world.denied.union(product(copy.knows, record.public_key))
    records = (*world.records, record)
    yield World((copy._replace(state=state), other), records, denied)
    if not basis.is_gone:
        confirmed = copy.storing(record, state.finished())
        yield World((confirmed, other), records, denied)
        # A kill after the record is stored, and before the state is.
        yield World((confirmed._replace(state=state, seen=copy.seen), other), records, denied)


def breaches(world: World) -> Iterator[str]:
    for member, key in world.denied:
        if world.can_get(member, key):
            yield f"{member} can get the later key {key}"
    for copy, record in product(world.copies, world.records):
        if record.version < copy.seen or not copy.knows:
            continue
        if not group_changes.follow(copy.own, copy.state, record, KEYS).is_exposed:
            for member in copy.knows:
                if world.can_get(member, record.public_key[0]):
                    yield f"the owner's senders use version {record.version}, which {member} opens"


@pytest.mark.long
@pytest.mark.parametrize("is_clock_behind", [False, True])
@pytest.mark.parametrize(
    ("members", "steps"), [(["bob"], sized(4, soak=5)), (["bob", "carol"], sized(3, soak=4))]
)
def test_a_removed_member_never_gets_a_later_key(
    members: list[str], steps: int, is_clock_behind: bool
) -> None:
    explore([first_world(members)], members, steps, is_clock_behind)


@pytest.mark.long
@pytest.mark.parametrize("is_clock_behind", [False, True])
def test_no_removal_is_undone_after_each_copy_has_removed_another_member(
    is_clock_behind: bool,
) -> None:
    """Start from a fork, because the search above has too few steps to reach a refused repair."""
    members = ["bob", "carol"]
    forked = [
        world
        for before in successors(first_world(members), members, is_clock_behind=is_clock_behind)
        for world in successors(before, members, is_clock_behind=is_clock_behind)
        if [each.clients for each in world.records[1:]] == [(OWNER, "bob"), (OWNER, "carol")]
        and not any(copy.state.deleted for copy in world.copies)
    ]
    explore(forked, members, sized(2, soak=3), is_clock_behind)


@pytest.mark.long
@pytest.mark.parametrize("is_clock_behind", sized([False], soak=[False, True]))
@pytest.mark.parametrize("members", sized([[NEWCOMER]], soak=[[NEWCOMER], ["bob", NEWCOMER]]))
def test_no_removal_of_a_member_is_undone_whose_addition_was_never_confirmed(
    members: list[str], is_clock_behind: bool
) -> None:
    """Start after the removal, because the steps up to it would use up the search."""
    removed = [
        world
        for before in successors(first_world(members), members, is_clock_behind=is_clock_behind)
        for world in successors(before, members, is_clock_behind=is_clock_behind)
        if NEWCOMER in removals_in(world.records[-1])
        and any(copy.own.version == 1 for copy in world.copies)
        and not any(copy.state.deleted for copy in world.copies)
    ]
    explore(removed, members, 3 if members == [NEWCOMER] else 2, is_clock_behind)


def test_a_lost_repair_lets_in_no_record_from_before_the_fork() -> None:
    own = record_of(20, {OWNER}, b"\1\0")
    adding = record_of(30, {OWNER, NEWCOMER}, b"\0")
    removing = record_of(40, {OWNER}, b"\2\0")
    copy, basis = fetching(Copy(own, SigningState(confirmed=20, signed=20), 20), removing)
    refused = next(attempts(World((copy, copy), (own, adding, removing)), basis, False))
    # One of the copy's senders fetches the repair, which the broker has refused.
    copy = refused.copies[0]._replace(seen=refused.records[-1].version)
    assert fetching(copy, adding) is None
    assert fetching(copy, removing) is not None


def first_world(members: list[str]) -> World:
    first = record_of(1, {OWNER, *members} - {NEWCOMER}, b"\0")
    copy = Copy(first, SigningState(confirmed=1, signed=1), seen=1)
    return World((copy, copy), (first,))


def explore(worlds: list[World], members: list[str], steps: int, is_clock_behind: bool) -> None:
    """Check each state that `steps` steps can reach from one of the `worlds`."""
    visited: set[int] = set()
    for step in range(steps):
        earlier, worlds = worlds, []
        for before in earlier:
            for world in successors(before, members, is_clock_behind=is_clock_behind):
                if (name := name_of(world)) not in visited:
                    visited.add(name)
                    assert not [*breaches(world)], (before, world)
                    if step < steps - 1:
                        worlds.append(world)
    assert len(visited) > 1000


def name_of(world: World) -> int:
    """Return a hash that stays the same if the two copies change places."""
    copies = (each._replace(state=replace(each.state, replaced_ms=())) for each in world.copies)
    return hash((frozenset(copies), world.records, world.denied))
