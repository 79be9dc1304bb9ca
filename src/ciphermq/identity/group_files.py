"""The groups that an identity owns, each with two files in the identity's ``groups/``::

    NAME.pem     the newest record that the broker has had, whichever copy of the owner signed it
    NAME.json    the `SigningState`, which has the change that the broker has not confirmed yet

The owner stores the record so that a broker can't make it start from an older record, and so that
it can register the record again if the broker loses it. The files hold no secret in the clear: the
owner is a member, and decrypts the group's key like any other member.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import disk, file_names, limits, system
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists, matching
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.keystore.armour import armour, strip_armour
from ciphermq.errors import IdentityError, KeyRecordMalformed
from ciphermq.identity.group_changes import SigningState
from ciphermq.protocol import grouprecord

GROUP_SUFFIX: Final = ".pem"
STATE_SUFFIX: Final = ".json"
_MAX_STATE_FILE: Final = 256 * 1024
"""The maximum size of a state file. A full list of removed members takes a quarter of it."""
_REMOVED_SUFFIX: Final = ".removed"
_GROUP_LABEL: Final = "CIPHERMQ GROUP RECORD"

_log = get_logger("client")


class GroupFiles:
    """The records and states of the groups that `owner` owns.

    They are in `directory`, which is created with the first record. A read-only identity may have
    more records in its mount, whose files `mounted` returns.
    """

    def __init__(
        self, directory: Path, owner: str, mounted: Callable[[], Mapping[str, Path]] = dict
    ) -> None:
        self._mounted = mounted
        self._directory = directory
        self._owner = owner

    def names(self) -> list[str]:
        """Return the names of all groups that have a record here."""
        found = [path.name for path in matching(self._directory, f"*{GROUP_SUFFIX}")]
        found += [name for name in self._mounted() if name not in found and self._in_mount(name)]
        return [f"{self._owner}/{name.removesuffix(GROUP_SUFFIX)}" for name in sorted(found)]

    def read(self, group: str) -> bytes | None:
        """Return the newest record of `group`, or None when there is none here."""
        path = self.path(group)
        return _newer(self._read(path), self._in_mount(path.name))

    def _in_mount(self, name: str) -> bytes | None:
        """Return the mount's record in the file `name`, or None if its group was removed since."""
        path = self._mounted().get(name)
        if path is None or not name.endswith(GROUP_SUFFIX):
            return None
        removed = self._read((self._directory / name).with_suffix(_REMOVED_SUFFIX))
        newest = _newer(removed, self._read(path))
        return None if newest is removed else newest

    def _read(self, path: Path) -> bytes | None:
        if not exists(path):
            return None
        try:
            return strip_armour(_GROUP_LABEL, disk.read_private(path, limit=limits.MAX_GROUP_FILE))
        except ValueError as error:
            raise IdentityError(
                f"{path} is damaged ({error}): restore it from a backup or remove it, and run "
                "`ciphermq groups renew`"
            ) from error

    def state(self, group: str, *, check_mode: bool = True) -> SigningState:
        """Return the group's state. Raises `IdentityError` if that can't be read.

        Only those who sign need `check_mode`. The state has no secret, and a wrong mode alone must
        not stop the owner's senders.
        """
        path = self.state_path(group)
        own = _read_state(group, path, check_mode=check_mode)
        # A mount has a state if it was exported during an unfinished removal.
        mounted = self._mounted().get(path.name)
        if mounted is None or self._in_mount(self.path(group).name) is None:
            return own
        exported = _read_state(group, mounted, check_mode=check_mode)
        return own if own.signed >= exported.signed else exported

    def state_stamp(self, group: str) -> object:
        """Return a value that changes whenever a process stores the group's state."""
        try:
            found = self.state_path(group).stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns, found.st_size

    def write_state(self, group: str, state: SigningState) -> None:
        """Store the group's state durably."""
        path = self.state_path(group)
        with disk.writing(path):
            if not exists(path):
                disk.make_private_directory(path.parent)
                # Sync even an existing directory, because its creator may have died before syncing
                # it.
                disk.sync_name(path.parent)
            disk.write_file(path, msgspec.json.encode(state) + b"\n", replace=True)

    def existing(self) -> list[str]:
        """Return the `names`, without the groups that another copy of the owner has deleted."""
        found = self.names()
        for group in found.copy():
            with suppress(IdentityError, KeyRecordMalformed):
                deleted = self.state(group, check_mode=False).deleted
                data = self.read(group) if deleted else None
                # A mount may since have got the record of a later group of that name.
                if data is not None and grouprecord.parse(data).record.version <= deleted:
                    found.remove(group)
        return found

    def texts(self) -> dict[str, bytes]:
        """Return the newest record of each group as the text of its file, by that file's name."""
        records = {self.path(group).name: self.read(group) for group in self.names()}
        return {name: armour(_GROUP_LABEL, data) for name, data in records.items() if data}

    def unfinished_removals(self) -> dict[str, bytes]:
        """Return the states that have an unfinished removal, as `texts` returns the records."""
        found = {}
        for group in self.names():
            try:
                if (state := self.state(group, check_mode=False)).unfinished:
                    found[self.state_path(group).name] = msgspec.json.encode(state)
            except IdentityError as error:
                _log.warning("the export may lack an unfinished removal", reason=str(error))
        return found

    def own_keys(self) -> set[bytes]:
        """Return the ids of the owner's private keys that are needed to decrypt these records."""
        found = set()
        for group in self.names():
            data = self.read(group)
            own = grouprecord.parse(data).record.member(self._owner) if data is not None else None
            if own is not None and own.secret is not None:
                found.add(own.secret.key_id)
        return found

    def write(self, group: str, record: bytes) -> None:
        """Store the newest record of `group`."""
        with disk.writing(self._directory):
            disk.make_private_directory(self._directory)
            disk.write_file(self.path(group), armour(_GROUP_LABEL, record), replace=True)

    def remove(self, group: str) -> None:
        """Remove the record of `group`. No error when there is none."""
        path = self.path(group)
        with disk.writing(self._directory):
            # A record in the identity's read-only mount can't be deleted, and would bring the group
            # back. So we store a copy of the last record as a marker that the group was removed.
            if path.name in self._mounted() and (last := self.read(group)) is not None:
                disk.make_private_directory(self._directory)
                text = armour(_GROUP_LABEL, last)
                disk.write_file(path.with_suffix(_REMOVED_SUFFIX), text, replace=True)
            system.unlink(path, missing_ok=True)

    def path(self, group: str) -> Path:
        """Return the file in which `write` stores the record of `group`."""
        return self._file(group, GROUP_SUFFIX)

    def state_path(self, group: str) -> Path:
        """Return the file in which `write_state` stores the state of `group`."""
        return self._file(group, STATE_SUFFIX)

    def _file(self, group: str, suffix: str) -> Path:
        return file_names.below(self._directory, f"{group.partition('/')[2]}{suffix}")


def _read_state(group: str, path: Path, *, check_mode: bool) -> SigningState:
    try:
        if not exists(path):
            return SigningState()
        if check_mode:
            data = disk.read_private(path, limit=_MAX_STATE_FILE)
        else:
            with system.open_to_read(path) as file:
                data = file.read(_MAX_STATE_FILE)
        return msgspec.json.decode(data, type=SigningState)
    except UNDECODABLE as error:
        raise IdentityError(
            f"{path} is damaged ({error}), so this identity can't send to the group or change it. "
            "Stop its senders, remove the file, repeat any `ciphermq groups remove` that had "
            f"failed, and run `ciphermq groups renew {shell_words(group)}`"
        ) from error
    except OSError as error:
        raise IdentityError(f"{path} can't be read: {error.strerror or error}") from error


def _newer(first: bytes | None, second: bytes | None) -> bytes | None:
    """Return the record with the higher version, or `first` if the versions are equal."""
    if first is None or second is None:
        return first or second
    return max(first, second, key=lambda data: grouprecord.parse(data).record.version)
