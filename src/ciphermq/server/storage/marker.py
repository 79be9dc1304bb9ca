"""Markers: small JSON files that say which journal and which catalog a broker has.

One marker is in the data directory (the *inner* marker), and shows that the journal and the catalog
there belong together. A copy is kept outside the data directory. Without it, a data volume that is
not mounted would look like the empty directory of a new broker. Only a broker writes that copy. A
command that replaces the state (repair, restore, start-empty) sets `accepted` in the inner marker
instead. The inner marker then overrules the copies until a broker has rewritten them all.
"""

from __future__ import annotations

import contextlib
import os
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import disk, system
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.presence import matching_if_permitted
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import JournalDamaged, JournalFailed
from ciphermq.server.journal import OsFiles
from ciphermq.server.journal.bounds import BoundsFile
from ciphermq.server.settings import ServerSettings

INNER: Final = "storage.marker"
OUTER: Final = "storage-*.marker"

_log = get_logger("server")


class Marker(msgspec.Struct, frozen=True):
    """The content of a marker file: the ids of a broker's journal and catalog.

    An empty id means that the broker has no such part.
    """

    journal: str = ""
    catalog: str = ""
    """The catalog's unique name, see `ciphermq.server.catalog.identity`."""
    directory: str = ""
    """The path of the data directory, for people who read the file."""
    accepted: bool = False
    restoring: bool = False
    """Whether a restore into the data directory has begun and not ended."""
    copies: list[int] | None = None
    """The modification times of the marker's copies outside the data directory, as they were when
    the command `start-empty` wrote this marker.

    These times show whether this marker is still current. Suppose that an operator runs
    `start-empty` by mistake while the data volume is not mounted. The volume is later mounted over
    this marker, and the broker runs with its real data and updates the copies. If the volume goes
    missing again, this marker reappears. The changed times then keep it from overriding the copies.
    """
    loss: str = ""
    """A random id that changes with each restore or repair. It becomes part of the id by which
    clients recognise the broker's stored data (the store id). So senders learn from the change that
    the broker may have lost messages. Only the marker in the data directory has this field.
    """

    def overrules(self, paths: list[Path]) -> bool:
        """Whether this marker file, in the data directory, overrides its copies at `paths`.

        That is the case from the time when an operator accepts a loss of data until a broker has
        rewritten the copies.
        """
        return self.accepted and self.copies in (None, modification_times(paths))


def new_loss_id() -> str:
    """Return a random id for a restore or repair. Two restores of one backup get different ids."""
    return os.urandom(8).hex()


def last_loss(directory: Path) -> str:
    """Return the id of a data directory's last restore or repair, or an empty string."""
    with contextlib.suppress(JournalDamaged):  # `inspect` reports a damaged marker
        if (marker := read_marker(directory / INNER)) is not None:
            return marker.loss
    return ""


def modification_times(paths: list[Path]) -> list[int]:
    """Return the modification times of those files that exist."""
    return [path.stat().st_mtime_ns for path in paths if os.path.exists(path)]  # noqa: PTH110


def read_marker(path: Path) -> Marker | None:
    """Return the marker in a file; None if there is none that this user can see.

    Raises:
        JournalDamaged: The file is no marker.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=Marker)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return None
    except (OSError, *UNDECODABLE) as error:
        raise JournalDamaged(f"the marker can't be read ({error})") from error


def write_marker(path: Path, marker: Marker) -> None:
    """Write `marker` durably, unless the file already contains it. Raises `OSError`."""
    text = msgspec.json.format(msgspec.json.encode(marker)) + b"\n"
    with contextlib.suppress(OSError, JournalDamaged):
        found = read_marker(path)
        if found and msgspec.structs.replace(found, directory=marker.directory) == marker:
            return
    disk.make_private_directory(path.parent)
    # The file is world-readable: it holds no secret, and the broker must be able to read it even if
    # root wrote it.
    disk.write_file(path, text, mode=disk.PUBLIC, replace=True)


def journal_id(directory: Path) -> str:
    """Return the id of a directory's journal; empty if there is none. Raises `JournalFailed`."""
    try:
        return BoundsFile(OsFiles(), directory).journal_id
    except OSError as error:
        raise JournalFailed(
            f"{error.filename or directory}: the journal can't be read "
            f"({error.strerror or error}). Check the disk and the file's owner, then try again"
        ) from error


def outer_paths(settings: ServerSettings, config: Path) -> list[Path]:
    """Return the possible paths of the marker file's copy outside the data directory.

    The best place comes first. The places are beside the configuration, with the logs, and in the
    user's directory for state.
    """
    data, home = _normalised(settings.storage.directory), _normalised(config.parent)
    # The copy's file name is a hash of the data directory's path. For the copy beside the
    # configuration, hash the relative path if possible, so that the copy is still found after the
    # whole deployment has moved.
    beside = home / _outer_name(data.relative_to(home) if data.is_relative_to(home) else data)
    others = filter(None, (settings.logging.directory, *_state_homes()))
    outside = [place for place in others if not _normalised(place).is_relative_to(data)]
    return [beside, *(place / _outer_name(data) for place in outside)]


def _normalised(path: Path) -> Path:
    # Don't resolve symlinks, because a link may lead elsewhere while a volume is not mounted.
    return Path(os.path.normpath(path.absolute()))


def _outer_name(data: Path) -> str:
    """Return the name for the marker file's copy outside the data directory.

    The name depends on the data directory, since several servers may share a configuration.
    """
    return OUTER.replace("*", sha256(os.fsencode(data)).hexdigest()[:12])


def _state_homes() -> list[Path]:
    chosen = os.environ.get("XDG_STATE_HOME")
    bases = [Path(chosen)] if chosen else system.state_homes()
    return [base / "ciphermq" for base in bases if base.is_absolute()]


def record(settings: ServerSettings, config: Path, catalog: str) -> None:
    """Record the ids of a broker's journal and `catalog` in its marker files.

    The journal and the catalog must be open, or just closed. This never fails, because a broker
    with a full disk or a read-only configuration must still serve.
    """
    storage = settings.storage
    inner = storage.directory / INNER
    try:
        # A server of a cluster keeps nothing in its journal, and is allowed to lose its data
        # directory. So its marker file records no journal id, unless the journal still has segment
        # files.
        used = settings.engine.kind == "embedded" or any(
            matching_if_permitted(storage.journal_directory, "segment-*")
        )
        journal = journal_id(storage.journal_directory) if used else ""
        marker = Marker(journal, catalog, str(storage.directory))
        before = read_marker(inner) or Marker()
        inner_marker = msgspec.structs.replace(marker, loss=before.loss)
        write_marker(inner, msgspec.structs.replace(inner_marker, accepted=before.accepted))
        if _write_copies(outer_paths(settings, config), marker, inner):
            write_marker(inner, inner_marker)
    except (OSError, JournalDamaged, JournalFailed) as error:
        _log.warning(
            "the data directory's marker file can't be written", path=str(inner), reason=str(error)
        )


def _warn_of_one_volume(copy: Path, inner: Path, beside_config: Path) -> None:
    """Warn if the marker file's copy is on the data volume, but the configuration isn't.

    If the data volume is not mounted, the copy should make the broker refuse to start. A copy on
    that same volume can't do this: the broker would find its configuration but no marker, and would
    start as a new, empty broker.
    """
    elsewhere = {Path("/").stat().st_dev, beside_config.parent.stat().st_dev}
    if copy.stat().st_dev == inner.stat().st_dev not in elsewhere:
        _log.warning(
            f"{copy} is on the volume of storage.directory, so it can't show that the volume is "
            f"not mounted: copy {inner} to {beside_config}"
        )


def _write_copies(paths: list[Path], marker: Marker, inner: Path) -> bool:
    """Update the marker's existing copies, or else create one in the first writable place.

    Returns False if an existing copy could not be updated.
    """
    existing = [path for path in paths if os.path.exists(path)]  # noqa: PTH110  (never raises)
    stale = False
    for path in existing or paths:
        try:
            write_marker(path, marker)
        except OSError as error:
            if existing:
                stale = True
                _log.warning(f"{path} can't be updated ({error.strerror}): copy {inner} there")
        else:
            with contextlib.suppress(OSError):
                os.utime(path)
            if not existing:
                _warn_of_one_volume(path, inner, paths[0])
                return True
    if not existing:
        _log.warning(
            "no directory outside of storage.directory can be written, so a volume that is not "
            f"mounted would go unnoticed: copy {inner} to {paths[0]}"
        )
    return not stale
