"""Finds the private keys that ``chown -R`` of a directory would give to a unit's user."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from ciphermq._common.presence import beneath, exists, matching, matching_if_permitted
from ciphermq.cli.systemd import units

if TYPE_CHECKING:
    from ciphermq.server.settings import ServerSettings

_Lister = Callable[[Path], list[Path]]


def _entries_or_warning(directory: Path) -> list[Path]:
    """Return the entries of `directory`, or warn and return none if this user may not read them.

    Any user may write a unit, but root runs the ``chown``, which reaches into such a directory too.
    """
    try:
        return matching(directory)
    except PermissionError:
        units.warn(
            f"this user may not read {directory}, so it may hold keys that the unit's user must "
            "not get: check that, or repeat this command as root"
        )
        return []


def key_directories(
    top: Path, *, of_brokers: bool = True, entries: _Lister = _entries_or_warning
) -> list[Path]:
    """Return each directory, from `top` downwards, with the keys of a CA, a client or a broker.

    `entries` lists a directory, and so decides which errors end the search.
    """
    from ciphermq.crypto.pki import authority
    from ciphermq.deployment import SERVER_KEY
    from ciphermq.identity import files

    markers = {authority.KEY, files.SETTINGS, files.SEALING}
    if of_brokers:
        markers.add(SERVER_KEY)
    return sorted({path.parent for path in beneath(top, entries) if path.name in markers})


def kept_from_broker(
    top: Path, settings: ServerSettings, entries: _Lister = _entries_or_warning
) -> list[Path]:
    """Return the directories, from `top` downwards, with keys that the broker must not get."""
    from ciphermq.crypto.pki import authority

    tls = settings.tls

    def is_allowed(directory: Path) -> bool:
        # CipherMQ 1.x keeps the CA's key beside the broker's, and this setting permits that.
        own_files = (tls.cert_path, tls.key_path)
        is_beside = any(directory.is_relative_to(file.parent) for file in own_files)
        return tls.allow_authority_key and is_beside and exists(directory / authority.KEY)

    found = key_directories(top, of_brokers=False, entries=entries)
    return [each for each in found if not is_allowed(each)]


def storage_warnings(settings: ServerSettings) -> Iterator[str]:
    """Yield a warning if the broker's storage directory holds a CA's or a client's keys."""
    storage = settings.storage.directory
    # The broker's user may run this check. A volume's `lost+found` is closed to that user, and
    # must not fail `config check --strict`.
    if found := kept_from_broker(storage, settings, matching_if_permitted):
        yield (
            f"storage.directory = {storage} also holds the keys in {found[0]}, which the broker's "
            "user must not get: give the broker a directory of its own"
        )
