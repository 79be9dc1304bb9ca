"""Withholds a group's key record after a restore from a backup, if it could endanger a sender.

Senders normally notice that a group key may be stolen, because the group's record lists a member
whose certificate is revoked. A restored record can hide that: a member that joined after the backup
has the group key, but is not listed. So if a sender knows of any revocation that is newer than the
restored record, the broker withholds the record until the group's owner has signed a new one.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import disk
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto import group_records
from ciphermq.errors import StoreError, Unavailable
from ciphermq.protocol import grouprecord
from ciphermq.server.catalog.interface import Catalog

RESTORED_GROUPS: Final = "restored-groups.json"
"""The file in the data directory that records which groups' key records came from a backup.

A restore writes ``null`` into the file. The broker's next start replaces that with the version of
each group's record at that time.
"""

_log = get_logger("server")


def mark_restored(directory: Path) -> None:
    """Make the next broker in `directory` treat all groups' key records as coming from a backup.

    The groups can't be listed here yet, because a catalog in PostgreSQL is restored by other tools.
    So the broker lists them when it starts.
    """
    _write(directory / RESTORED_GROUPS, None)


def _write(path: Path, versions: dict[str, int] | None) -> None:
    disk.write_file(path, msgspec.json.encode(versions) + b"\n", mode=disk.PUBLIC, replace=True)


def _read(path: Path) -> dict[str, int] | None:
    try:
        found: dict[str, int] | None = msgspec.json.decode(
            path.read_bytes(), type=dict[str, int] | None
        )
    except FileNotFoundError, NotADirectoryError:
        return {}
    except OSError as error:
        # Don't advise deleting the file. It may be intact, and without it the broker would no
        # longer know which groups' key records came from a backup, and would serve them to all
        # senders.
        raise StoreError(
            f"{path} can't be read ({error.strerror or error}). Check the disk and the file's "
            "owner, then try again"
        ) from error
    except UNDECODABLE as error:
        raise StoreError(
            f"{path} can't be read: {error}. Delete it, start the broker, and have the owner "
            "of each group run `ciphermq groups renew`"
        ) from error
    return found


class RestoredGroups:
    """Withholds group key records that came from a backup, if a thief may have their keys."""

    def __init__(self) -> None:
        self._versions: dict[str, int] = {}

    async def load(self, directory: Path, catalog: Catalog) -> None:
        """Find out which key records of client groups come from a backup.

        Raises `StoreError` or `CatalogError`.
        """
        path = directory / RESTORED_GROUPS
        if (versions := _read(path)) is None:
            versions = await catalog.group_versions()
            try:
                await in_thread(_write, path, versions)
            except OSError as error:
                # Only warn, because a broker must start even if its disk is full. The file still
                # contains ``null``, which means that all groups count as restored. So the next
                # start treats these records, and any newer ones, as coming from the backup.
                _log.warning("the list of restored groups can't be written", reason=str(error))
        self._versions = versions

    def check(self, name: str, stored: bytes, revoked_ms: int) -> None:
        """Raise `Unavailable` if a group's key record is from a backup, and may be out of date.

        `stored` is the record. It may be out of date if it was signed before `revoked_ms`, the time
        of the latest revocation that the sender knows of.
        """
        if name not in self._versions:
            return
        record = grouprecord.parse(stored).record
        if record.version <= self._versions[name] and group_records.predates(record, revoked_ms):
            raise Unavailable(
                f"the record of the group {name!r} is from a backup, and a certificate was revoked "
                "since: a later member may have had it. Nothing is sealed to the group until its "
                "owner has connected, or has run `ciphermq groups renew`"
            )
