"""Saves the names and owners of a broker's queues and exchanges, in case its data is lost.

A broker keeps the list outside its data directory, beside the copy of its marker file. When an
operator accepts a loss of data, the list is copied into the data directory, as the file `RECOVERY`.
That file tells the broker that it is recovering, and which names stay reserved until their owners
declare them again (`ciphermq.server.lost_names`).
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import disk
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.telemetry import get_logger
from ciphermq.server.settings import ServerSettings
from ciphermq.server.storage.marker import outer_paths

RECOVERY: Final = "recovery.json"

_log = get_logger("server")


class NameList(msgspec.Struct, omit_defaults=True):
    """The names of inboxes, queues and exchanges, each mapped to its owner."""

    complete: bool = False
    """Whether the list has all names. It may not if an earlier list was lost together with the
    broker's data.
    """
    inboxes: dict[str, str] = {}
    """The queues that are created when a client or a group registers its key record."""
    queues: dict[str, str] = {}
    exchanges: dict[str, str] = {}
    since_ms: int = 0
    """When the broker first started without its data, or 0 if it hasn't yet. Set only in the
    `RECOVERY` file.
    """


def list_paths(settings: ServerSettings, config: Path) -> list[Path]:
    """Return the possible paths of the saved list of queues and exchanges, the best first."""
    return [path.with_suffix(".names") for path in outer_paths(settings, config)]


def read_names(path: Path) -> NameList | None:
    """Return the names in a file, or None if it is missing.

    For a damaged file, the result is an empty list that is marked as incomplete.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=NameList)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, *UNDECODABLE) as error:
        _log.warning(
            "the list of queues and exchanges can't be read", path=str(path), reason=str(error)
        )
        return NameList()


def write_names(paths: Sequence[Path], names: NameList) -> None:
    """Write `names` durably to the first of `paths` that allows it, or raise `OSError`."""
    text = msgspec.json.format(msgspec.json.encode(names)) + b"\n"
    for path in paths:
        try:
            # The file is world-readable: it holds no secret, and the broker must be able to read it
            # even if root wrote it.
            disk.write_file(path, text, mode=disk.PUBLIC, replace=True)
        except OSError:
            if path == paths[-1]:
                raise
        else:
            return


def begin_recovery(directory: Path, lists: Sequence[Path]) -> NameList:
    """Copy the newest saved list of queues and exchanges into a data directory; return it.

    The broker then reserves these names for their former owners.
    """
    existing = filter(os.path.exists, lists)  # unlike `presence.exists`, it never raises
    newest = max(existing, key=lambda path: path.stat().st_mtime_ns, default=None)
    names = (read_names(newest) if newest else None) or NameList()
    disk.make_private_directory(directory)
    write_names([directory / RECOVERY], names)
    return names
