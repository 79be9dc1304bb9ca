"""Withholds a group's key record after a restore from a backup, if it could endanger a sender.

A member that was added after the backup has the group key of the restored record, but the record
doesn't list that member's certificate. If that certificate is stolen and revoked, a sender can't
tell from the record that the thief has the group key. So a sender that knows of a revocation newer
than a restored record must wait for the owner's next record.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import disk
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.crypto import group_records
from ciphermq.errors import StoreError, Unavailable
from ciphermq.protocol import grouprecord
from ciphermq.server.catalog.interface import Catalog

RESTORED_GROUPS: Final = "restored-groups.json"
"""The file in the data directory that records which groups' key records came from a backup.

It contains ``null`` from a restore until the broker's next start, and afterwards the version that
each group's record had at that start.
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
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError as error:
        # Don't advise deleting the file. It may be intact, and without it the broker would no
        # longer withhold the group records from the backup.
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
                # A broker with a full disk must start. The file still contains ``null``, which
                # means that all groups count as restored. So the next start treats these records,
                # and any newer ones, as coming from the backup.
                _log.warning("the list of restored groups can't be written", reason=str(error))
        self._versions = versions

    def check(self, name: str, stored: bytes, revoked_ms: int) -> None:
        """Raise `Unavailable` if the record `stored` is a restored one and predates `revoked_ms`.

        `revoked_ms` is the time of the latest revocation that the sender knows of.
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
