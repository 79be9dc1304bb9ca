"""The write-ahead log of a group's owner: what it has signed, and what the broker has confirmed.

A record that has left the process counts as published: a hostile broker can answer with an error
and still give the record to senders and members. So the owner stores each record before it sends
it, and makes the next one from it. Two files in the identity's ``groups/`` store this::

    NAME.pem     the newest record that was signed here
    NAME.json    its `SigningState`; without this file the record counts as confirmed

The state is written first. After a crash between the two writes it describes a record that nobody
has seen, and at worst the owner signs one record more than it had to.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import disk
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.client.identity import files
from ciphermq.client.identity.identity import Identity
from ciphermq.errors import IdentityError, WaitTimeout
from ciphermq.protocol import grouprecord
from ciphermq.protocol.grouprecord import GroupRecord

MAX_REMOVED: Final = 1024
"""Removed members that a state remembers, the latest ones: four times a full group."""
_MAX_STATE_FILE: Final = 256 * 1024
"""Bytes. `MAX_REMOVED` of the longest client ids take about a quarter of it."""
_LOCK_POLL: Final = 0.02
"""Seconds between attempts to take the lock. A thread that waited for it could not be cancelled."""


class SigningState(msgspec.Struct, frozen=True, kw_only=True):
    """What the owner knows about a group beyond its newest record."""

    signed: int = 0
    """The highest version that was signed here."""
    confirmed: int = 0
    """The version of the last record that the broker is known to have had. The broker's record is
    news only if its version is higher."""
    removed: tuple[str, ...] = ()
    """Former members, in the order of their removal."""
    new_key: bool = False
    """Whether an unconfirmed record has replaced the group's key."""
    creating: bool = False
    """Whether the group is new: the broker has confirmed none of its records."""
    replaced_ms: dict[str, int] = {}
    """With a rotation schedule: when each former key was replaced, by a hash of it."""

    @property
    def pending(self) -> bool:
        """Whether the broker may lack the newest record."""
        return self.confirmed < self.signed


class GroupLog:
    """The signed records of one identity's groups. All methods but `locked` wait for the disk."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._changing = asyncio.Lock()

    @asynccontextmanager
    async def locked(self, limit: float) -> AsyncIterator[None]:
        """Exclude other tasks and processes from changing this identity's groups.

        Raises `WaitTimeout` when another process holds the lock for `limit` seconds, and
        `IdentityError` when the identity's directory can't be written.
        """
        async with self._changing:
            descriptor = await _claim(self._identity.state / f"{files.GROUPS}.lock", limit)
            try:
                yield
            finally:
                # Closing alone would leave the lock with a child that was forked meanwhile.
                fcntl.flock(descriptor, fcntl.LOCK_UN)
                os.close(descriptor)

    def read(self, group: str) -> tuple[GroupRecord | None, SigningState]:
        """The newest record that was signed here, and its state. The record needs no check, and may
        be signed with a former certificate key."""
        data = self._identity.groups.read(group)
        record = None if data is None else grouprecord.parse(data).record
        state = self._read_state(group)
        if record is not None and record.version > state.signed:
            # An imported identity has no state, and earlier releases don't update it.
            state = SigningState(signed=record.version, confirmed=record.version)
        return record, state

    def write_ahead(self, group: str, record: bytes, state: SigningState) -> None:
        """Store a record durably, before anybody else sees it."""
        self._write_state(group, state)
        self._identity.groups.write(group, record)

    def confirm(self, group: str, state: SigningState) -> SigningState:
        """Note that the broker has the newest record, and return the new state."""
        state = msgspec.structs.replace(
            state, confirmed=state.signed, new_key=False, creating=False
        )
        self._write_state(group, state)
        return state

    def remove(self, group: str) -> None:
        """Remove a group's record. The state of an unconfirmed one stays: the trust file lacks its
        version, which a later group of that name must exceed."""
        self._identity.groups.remove(group)
        if not self._read_state(group).pending:
            path = self._state_path(group)
            with disk.writing(path):
                path.unlink(missing_ok=True)

    def _read_state(self, group: str) -> SigningState:
        path = self._state_path(group)
        if not path.exists():
            return SigningState()
        try:
            data = disk.read_private(path, limit=_MAX_STATE_FILE)
            return msgspec.json.decode(data, type=SigningState)
        except UNDECODABLE as error:
            raise IdentityError(
                f"{path} is damaged ({error}): remove it, and run `ciphermq groups renew {group}`"
            ) from error

    def _write_state(self, group: str, state: SigningState) -> None:
        path = self._state_path(group)
        with disk.writing(path):
            if not path.exists():
                disk.make_private_directory(path.parent)
                disk.sync_name(path.parent)  # whoever made it may have died before its sync
            disk.write_file(path, msgspec.json.encode(state) + b"\n", replace=True)

    def _state_path(self, group: str) -> Path:
        return self._identity.state / files.GROUPS / f"{group.partition('/')[2]}.json"


async def _claim(path: Path, limit: float) -> int:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + limit
    while True:
        try:
            return disk.claim(path)
        except BlockingIOError:
            if loop.time() >= deadline:
                raise WaitTimeout(
                    f"another process has been changing this identity's groups for {limit:g} s: "
                    f"it holds {path}"
                ) from None
        except OSError as error:
            raise IdentityError(
                f"{path.parent} can't be written ({error.strerror}), but the owner of a group "
                "keeps its records there"
            ) from error
        await asyncio.sleep(_LOCK_POLL)
