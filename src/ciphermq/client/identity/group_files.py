"""The groups that an identity owns: the newest record of each, in the identity's directory.

The owner changes a group by making the next record from the newest. The owner stores that record
here, so that a broker can't serve it an older one to start from, and a broker that has lost it gets
it again. The records hold no secret in the clear: the owner is a member, and opens them as members
do.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from ciphermq._common import disk, limits
from ciphermq.crypto.keystore.armour import armour, strip_armour
from ciphermq.errors import (
    IdentityError,
)
from ciphermq.protocol import grouprecord

GROUP_SUFFIX: Final = ".pem"
_GROUP_LABEL: Final = "CIPHERMQ GROUP RECORD"


class GroupFiles:
    """The records in `directory`, which exists once there is one."""

    def __init__(self, directory: Path, owner: str) -> None:
        self._directory = directory
        self._owner = owner

    def names(self) -> list[str]:
        """The names of all groups that have a record here."""
        found = sorted(self._directory.glob(f"*{GROUP_SUFFIX}"))
        return [f"{self._owner}/{path.name.removesuffix(GROUP_SUFFIX)}" for path in found]

    def read(self, group: str) -> bytes | None:
        """The newest record of `group`; None when there is none here."""
        path = self._path(group)
        if not path.exists():
            return None
        try:
            return strip_armour(_GROUP_LABEL, disk.read_private(path, limit=limits.MAX_GROUP_FILE))
        except ValueError as error:
            raise IdentityError(
                f"{path} is damaged ({error}): restore it from a backup, or remove it, and the "
                "broker's newest record counts"
            ) from error

    def own_keys(self) -> set[bytes]:
        """The ids of the owner's sealing keys that open these records."""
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
            disk.write_file(self._path(group), armour(_GROUP_LABEL, record), replace=True)

    def remove(self, group: str) -> None:
        """Remove the record of `group`. No error when there is none."""
        with disk.writing(self._directory):
            self._path(group).unlink(missing_ok=True)

    def _path(self, group: str) -> Path:
        return self._directory / f"{group.partition('/')[2]}{GROUP_SUFFIX}"
