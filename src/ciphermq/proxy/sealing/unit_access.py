"""Finds out what a sealing proxy's systemd unit needs: writable directories, and a passphrase."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from ciphermq._common import key_service
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import beneath, exists, is_dir, matching_if_permitted
from ciphermq.cli.systemd import key_search, units
from ciphermq.crypto.pki import keyfile
from ciphermq.errors import CipherMQError, PassphraseError
from ciphermq.identity import files
from ciphermq.identity.directory import STATE_VARIABLE, IdentityDirectory
from ciphermq.proxy.model import SealingSettings

_EXPORTED: Final = (b"-----BEGIN CIPHERMQ KEY RECORD", b"-----BEGIN CIPHERMQ GROUP RECORD")
_CRL: Final = b"-----BEGIN X509 CRL"


class SealingAccess(NamedTuple):
    """The access that a systemd unit must give the proxy to its identity and its folder of keys."""

    needed: Sequence[Path] = ()
    """The directories that the proxy reads."""
    writable: Sequence[Path] = ()
    owned: Sequence[Path] = ()
    """The directories that must belong to the unit's user."""
    foreign_keys: Sequence[Path] = ()
    """The directories within `owned` that hold the private keys of others."""
    environment: str = ""
    """The unit's lines that set variables."""


def identity_path(settings: SealingSettings, base: Path) -> Path | None:
    """Return the identity of a proxy that runs in `base`, or None if there is none.

    The setting is a path, or the name of an identity in a deployment. The home directory of whoever
    installs the unit is not searched, because the unit has another user.
    """
    for place in (base, base / "identities", base / "ciphermq/identities"):
        # `presence.is_file` would raise an error for a directory that this user may not enter.
        if os.path.isfile(place / settings.identity / files.SETTINGS):  # noqa: PTH113
            return Path(os.path.normpath(place / settings.identity))
    return None


def access_for(settings: SealingSettings, base: Path, *, name: str, user: str) -> SealingAccess:
    """Return what the unit `name` needs if it runs in `base`, and warn of what it can't get."""
    if (path := identity_path(settings, base)) is None:
        units.warn(
            f"the proxy will seal nothing, because there is no identity {settings.identity!r} in "
            f"{base}: copy the identity there, and repeat this command"
        )
        return SealingAccess()
    directory = IdentityDirectory(path)
    needed, writable, owned = [path], [path], [path]
    environment = _passphrase_line(path, name)
    if directory.mounted:
        # The default state directory is in the user's home, which a system user doesn't have.
        home = directory.state.parent if directory.state_was_chosen else Path("/var/lib", name)
        environment += units.variable(STATE_VARIABLE, str(home))
        writable = [home] if directory.state_was_chosen else []
        needed += writable
        # Root can't change the owner of files on a read-only file system.
        owned = [*(owned if os.access(path, os.W_OK) else ()), *writable]
    foreign_keys = [
        found
        for top in owned
        for found in key_search.key_directories(top)
        if found not in (path, directory.state) and units.owner(found) != user
    ]
    if "://" not in settings.keys:
        keys = Path(os.path.normpath(base / settings.keys))
        needed.append(keys)
        if not is_dir(keys):
            units.warn(
                f"the proxy will seal nothing, because there is no folder {keys}: copy the "
                "exported keys there, and repeat this command"
            )
        elif units.owner(keys) == "root" and _has_only_exports(keys):
            owned.append(keys)
            writable.append(keys)
        elif user != "root" and units.may_write(user, keys):
            writable.append(keys)
        elif settings.consume:
            units.warn(
                f"{user} may not write to {keys}, so the proxy can't renew its key record there: "
                f"give that folder to {user} and repeat this command, or run `ciphermq keys "
                "export` daily"
            )
    return SealingAccess(needed, writable, owned, foreign_keys, environment)


def _has_only_exports(folder: Path) -> bool:
    """Return whether `folder` has exported records and nothing else, so a user may be given it."""
    beginnings = []
    for path in beneath(folder, matching_if_permitted):
        # The manual has a renewed certificate delivered into this folder.
        if not is_dir(path) and path.suffix != ".signed":
            try:
                with path.open("rb") as file:
                    beginnings.append(file.read(64))
            except OSError:
                return False
    has_records = any(each.startswith(_EXPORTED) for each in beginnings)
    return has_records and all(each.startswith((*_EXPORTED, _CRL)) for each in beginnings)


def _passphrase_line(identity: Path, name: str) -> str:
    """Return the unit's line with the command that prints the identity's passphrase, or ""."""
    if not exists(identity / files.WRAPPED):
        return ""
    command = key_service.command_in(units.PASSPHRASE_COMMAND).get(units.PASSPHRASE_COMMAND, "")
    fault = _fault_of(command, identity) if command else "is not set"
    if fault is None:
        return units.variable(units.PASSPHRASE_COMMAND, command)
    units.warn(
        f"the proxy can't decrypt the keys in {identity}, because {units.PASSPHRASE_COMMAND} "
        f"{fault}. Set that variable to a command that fetches the identity's passphrase: either "
        f"here, and repeat this command, or in /etc/default/{name}"
    )
    return ""


@holds_secrets
def _fault_of(command: str, identity: Path) -> str | None:
    """Run `command`, and return why it must stay out of the unit, or None if it may go there."""
    try:
        passphrase = key_service.fetch_secret(command, units.PASSPHRASE_COMMAND)
        if passphrase in command:
            return "contains the passphrase itself, which every user could read in the unit"
        keyfile.read_password(identity / files.WRAPPED, passphrase, files.PURPOSE)
    except PassphraseError:
        # An operator's shell may have the command for the CA's passphrase.
        return "prints another passphrase than the identity's"
    except CipherMQError as error:
        # The command may need a credential or a variable that only the unit gets.
        units.warn(f"the unit's passphrase could not be tested: {error}")
    return None
