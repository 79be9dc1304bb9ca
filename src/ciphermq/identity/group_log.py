"""Reads, decrypts and stores what one copy of an owner knows about its groups, under a lock.

`ciphermq.identity.group_files` describes the two files of a group, and
`ciphermq.identity.group_changes` decides what goes into them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from ciphermq._common import disk, system
from ciphermq._common.process import forking
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.crypto.sealing import groups
from ciphermq.crypto.sealing.groups import GroupKey
from ciphermq.errors import IdentityError, UsageError, WaitTimeout
from ciphermq.identity import files
from ciphermq.identity.group_changes import SigningState, UnconfirmedKey
from ciphermq.identity.identity import Identity
from ciphermq.protocol import grouprecord
from ciphermq.protocol.grouprecord import GroupRecord

_LOCK_POLL: Final = 0.02
"""Seconds between attempts to take the lock. We poll, because a thread that blocks on the lock
could not be cancelled.
"""

_log = get_logger("client")


class OwnerKeys:
    """Decrypts the keys of an identity's own groups. This may block for a hardware token."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity

    def of_record(self, record: GroupRecord) -> tuple[GroupKey, ...]:
        """Return the record's keys, the current key first, or none if rotation has deleted ours."""
        identity, scheduled = self._identity, self._identity.scheduled_keys
        own = record.member(identity.name)
        if own is None or own.secret is None:
            raise UsageError(f"the owner of {record.group!r} has no key of it")
        if own.secret.key_id not in identity.keyring:
            day = record.not_before_ms // DAY_MS
            if scheduled is not None and day < scheduled.first_day + scheduled.schedule.every_days:
                _log.error(
                    "a group's record was not renewed within the hard limit of the retention, and "
                    "its keys are deleted",
                    group=record.group,
                )
                return ()
            identity.keys.look_ahead(own.secret.key_id, record.not_before_ms)
        opener = identity.keyring.find(own.secret.key_id)
        return groups.open_keys(record, identity.name, own.secret, opener)

    def of_attempt(self, group: str, key: UnconfirmedKey) -> GroupKey | None:
        """Return the key of an unconfirmed record, or None if our own key for it is deleted."""
        identity = self._identity
        if key.secret.key_id not in identity.keyring:
            return None
        opener = identity.keyring.find(key.secret.key_id)
        return groups.unwrap(group, key.suite, key.public_key, identity.name, key.secret, opener)

    def may_expire_between(self, earlier: GroupRecord, later: GroupRecord) -> bool:
        """Return whether key rotation may have deleted all keys of `earlier` from `later`."""
        is_rotating = self._identity.scheduled_keys is not None
        return is_rotating and earlier.not_after_ms < later.not_before_ms


class GroupLog:
    """Stores the records and states of the groups that one identity owns.

    All methods except `locked` and `wait_for_new_key` do blocking disk I/O.
    """

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._files = identity.groups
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
                # Unlock explicitly, because a child that was forked just now may still have the
                # descriptor, and would keep the lock after we close ours.
                system.flock(descriptor, system.LOCK_UN)
                forking.close_lock(descriptor)

    async def wait_for_new_key(self, group: str, limit: float) -> None:
        """Wait for up to `limit` seconds while a running change may get a new key confirmed.

        We don't simply wait for the lock, because a series of changes to other groups can keep that
        lock busy long after this group's change has ended.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limit
        read_state = partial(self._files.state, group, check_mode=False)
        while loop.time() < deadline and (await in_thread(read_state)).new_key:
            with suppress(WaitTimeout):
                async with self.locked(0):
                    return  # no change is running
            await asyncio.sleep(_LOCK_POLL)

    def read(self, group: str) -> tuple[GroupRecord | None, SigningState]:
        """Return the stored record, or None, and the group's state.

        The record is not verified. It may be signed with a former certificate key.
        """
        data = self._files.read(group)
        record = None if data is None else grouprecord.parse(data).record
        state = self._files.state(group)
        if record is not None and record.version > state.signed:
            # An imported identity has no state, and a mount may have got a newer record.
            version = record.version
            state = replace(state, signed=version, confirmed=version, sent=b"")
        if record is not None and record.version > state.deleted:
            state = replace(state, deleted=0)
        return record, state

    def store(self, group: str, record: bytes, state: SigningState) -> None:
        """Store a record that the broker has had, with the state that follows from it.

        A crash between the two writes must do no harm. Our own record goes first, because nobody
        else may have it, and the change that still looks unfinished is only repeated. Another
        copy's record goes last, because only the earlier record shows what the new one has changed.
        """
        if state.is_foreign:
            self._files.write_state(group, state)
            self._files.write(group, record)
        else:
            self._files.write(group, record)
            self.confirm(group, state)

    def confirm(self, group: str, state: SigningState) -> None:
        """Note that the broker has the record that this copy signed last."""
        self._files.write_state(group, state.finished())

    def remove(self, group: str) -> None:
        """Remove a deleted group's record, and all of its state but the versions."""
        self._files.remove(group)
        seen = self._identity.trust.known(group)
        try:
            state = self._files.state(group).discarded(seen.version if seen else 0)
            self._files.write_state(group, state)
        except IdentityError:
            # The group is already gone, so a full disk or a damaged state must not make its
            # deletion fail. But the state's removals must not apply to a later group.
            with disk.writing(path := self._files.state_path(group)):
                system.unlink(path, missing_ok=True)


async def _claim(path: Path, limit: float) -> int:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + limit
    while True:
        try:
            return forking.open_lock(lambda: disk.claim(path))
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
