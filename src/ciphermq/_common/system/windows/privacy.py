"""Keeps files private with ACLs. Owners are not checked: Python reports user 0 for each file."""

from __future__ import annotations

import ctypes
import os
import stat
import sys
from contextlib import suppress
from ctypes.wintypes import DWORD
from pathlib import Path
from typing import Final

from ciphermq._common.system.windows import acls, api, files, obstacles, terminals

assert sys.platform == "win32"  # noqa: S101

__all__ = [
    "config_homes", "is_root", "make_directory", "make_log_private", "make_private", "mode_of",
    "privacy_command", "set_group", "set_mode", "set_owner", "state_homes", "user_id",
]  # fmt: skip

_ROAMING: Final = 0x2 | 0x8  # PT_ROAMING and PT_ROAMING_PREEXISTING
_READ_CONTROL: Final = 0x2_0000


def user_id() -> int:
    """Return 0, which is the `st_uid` of every file."""
    return 0


def is_root() -> bool:
    """Return False. An elevated prompt's files belong to the same user, through their ACLs."""
    return False


def config_homes() -> list[Path]:
    """Return ``.config`` in the user's profile, and %LOCALAPPDATA%, where 2.2.0 kept identities."""
    return _safest_first(_profile() / ".config", _local_app_data())


def state_homes() -> list[Path]:
    """Return a directory in the user's profile, and the directory where 2.2.0 kept state."""
    return _safest_first(_profile() / ".local" / "state", _local_app_data() / "ciphermq" / "state")


def _safest_first(in_profile: Path, local: Path) -> list[Path]:
    """Return both directories, beginning with the one that should get new keys.

    The Microsoft Store's Python redirects new files below %LOCALAPPDATA% to a folder of its own.
    No other Python sees that folder, and uninstalling deletes it. So new keys go into the profile.
    But a roaming profile is copied to the domain's server, except for %LOCALAPPDATA%. There, only
    the Store's Python uses the profile, because its keys would otherwise be lost.
    """
    is_from_store = "WindowsApps" in Path(sys.base_prefix).parts
    return [local, in_profile] if _is_roaming() and not is_from_store else [in_profile, local]


def _is_roaming() -> bool:
    flags = DWORD()
    # The call fails if no profile is loaded, and then nothing is copied either.
    return bool(api.GetProfileType(ctypes.byref(flags)) and flags.value & _ROAMING)


def _profile() -> Path:
    return Path(os.environ.get("USERPROFILE") or acls.own_profile())


def _local_app_data() -> Path:
    return Path(os.environ.get("LOCALAPPDATA") or acls.own_profile() / "AppData" / "Local")


def make_directory(path: Path, mode: int, *, exist_ok: bool = False) -> None:
    """Create a directory. If it is private, whatever is created in it inherits that."""
    attributes = acls.attributes_for(mode, is_directory=True)
    try:
        with obstacles.creating(path):
            api.check(api.CreateDirectory(str(path), attributes), path)
    except OSError:
        # The error for an existing directory can also be that access is denied, as for ``C:\``.
        if not (exist_ok and os.path.isdir(path)):  # noqa: PTH112 - this never raises
            raise


def make_private(path: Path, mode: int) -> None:
    """Give `path` a private ACL."""
    del mode
    acls.make_private(path, is_directory=stat.S_ISDIR(path.stat().st_mode))


def make_log_private(database: Path) -> None:
    """Replace the ACL that the log has inherited from its directory."""
    with suppress(FileNotFoundError):  # the database is not in WAL mode
        acls.make_private(Path(f"{database}-wal"), is_directory=False)


def mode_of(path: Path, status: os.stat_result) -> int:
    """Derive the mode from the ACL. All other users and groups count as "others"."""
    mode = status.st_mode & ~(stat.S_IRWXG | stat.S_IRWXO)
    if stat.S_ISDIR(mode):
        mode |= stat.S_IWUSR  # a directory's attribute "read-only" only concerns Explorer
    # Open the file, so that we read the ACL of a link's target, and not the link's own ACL.
    handle = files.open_handle(path, _READ_CONTROL, files.ALLOW_DIRECTORY)
    try:
        return mode | acls.access_of_others(handle)
    finally:
        api.CloseHandle(handle)


def privacy_command(quoted: str, directory: Path | None = None) -> str:
    """Return commands that make the file private, or the whole `directory` if there is one.

    Each file of a copied directory inherits the ACL of its new place, so all need the repair.
    """
    if directory is None:
        return _granting_only_to_user(quoted, "F")
    protect = _granting_only_to_user(terminals.quote_printably(str(directory)), "(OI)(CI)F")
    return f"{protect}; icacls {terminals.quote_printably(str(directory / '*'))} /reset /T /L"


def _granting_only_to_user(quoted: str, rights: str) -> str:
    """Return two commands: one removes a path's own entries, and one its inherited entries."""
    grant = terminals.quote(f"*{acls.own_sid()}:{rights}")
    return f"icacls {quoted} /reset; icacls {quoted} /inheritance:r /grant:r {grant}"


def set_mode(descriptor: int, mode: int) -> None:
    """Do nothing, because there is no umask."""


def set_owner(descriptor: int, like: os.stat_result) -> None:
    """Do nothing."""


def set_group(path: Path, like: os.stat_result) -> None:
    """Do nothing."""
