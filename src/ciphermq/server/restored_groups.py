"""The group records that a restore has brought back, and the senders that must not get them.

A member that was added after the backup has the key of the restored record, which doesn't list its
certificate. If that certificate is revoked, a sender can't see that a thief has the key. So a
sender that knows of a revocation from after a restored record waits for the owner's next record.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import disk
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.crypto import group_records
from ciphermq.errors import StoreError, Unavailable
from ciphermq.protocol import grouprecord
from ciphermq.server.catalog.copying import group_versions

RESTORED_GROUPS: Final = "restored-groups.json"
"""In the data directory: the version of each group's record at the last restore."""


def note_restore(catalog: Path, directory: Path) -> None:
    """Write the groups of a restored SQLite catalog into the data `directory`."""
    if versions := group_versions(catalog):
        text = msgspec.json.encode(versions) + b"\n"
        disk.write_file(directory / RESTORED_GROUPS, text, mode=disk.PUBLIC, replace=True)


class RestoredGroups:
    """Withholds restored records whose keys a thief may have."""

    def __init__(self) -> None:
        self._versions: dict[str, int] = {}

    def load(self, directory: Path) -> None:
        """Read what `note_restore` has written, if anything. Raises `StoreError`."""
        path = directory / RESTORED_GROUPS
        try:
            self._versions = msgspec.json.decode(path.read_bytes(), type=dict[str, int])
        except (FileNotFoundError, NotADirectoryError):
            return
        except (OSError, *UNDECODABLE) as error:
            raise StoreError(
                f"{path} can't be read: {error}. Delete it, start the broker, and have the owner "
                "of each group run `ciphermq groups renew`"
            ) from error

    def check(self, name: str, stored: bytes, revoked_ms: int) -> None:
        """Raise `Unavailable` if a sender whose latest revocation is of `revoked_ms` must wait."""
        if name not in self._versions:
            return
        record = grouprecord.parse(stored).record
        if record.version <= self._versions[name] and group_records.predates(record, revoked_ms):
            raise Unavailable(
                f"the record of the group {name!r} is from a backup, and a certificate was revoked "
                "since: a later member may have had it. Nothing is sealed to the group until its "
                "owner has connected, or has run `ciphermq groups renew`"
            )
