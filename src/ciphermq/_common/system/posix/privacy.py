"""Reads and sets who owns a file, and who else may use it."""

from __future__ import annotations

import os
from pathlib import Path

__all__ = [
    "config_homes", "is_root", "make_directory", "make_log_private", "make_private", "mode_of",
    "privacy_command", "set_group", "set_mode", "set_owner", "state_homes", "user_id",
]  # fmt: skip


def user_id() -> int:
    """Return the `st_uid` of the files that this process creates."""
    return os.geteuid()


def is_root() -> bool:
    """Return whether this process may give its files to other users."""
    return os.geteuid() == 0


def config_homes() -> list[Path]:
    """Return the user's directories for the settings of all programs, if XDG_CONFIG_HOME is unset.

    New files go into the first directory. Any others may hold files from earlier releases.
    """
    return [Path.home() / ".config"]


def state_homes() -> list[Path]:
    """Return the user's directories for state, if XDG_STATE_HOME is unset, as `config_homes` does.

    A path is relative if the user has no home.
    """
    return [Path(os.path.expanduser("~/.local/state"))]  # noqa: PTH111 - this never raises


def make_directory(path: Path, mode: int, *, exist_ok: bool = False) -> None:
    """Create a directory with the permissions `mode`."""
    path.mkdir(mode=mode, exist_ok=exist_ok)


def make_private(path: Path, mode: int) -> None:
    """Give an existing file or directory the permissions `mode`, which exclude all other users."""
    path.chmod(mode)


def make_log_private(database: Path) -> None:
    """Make the write-ahead log of an open, private SQLite database private too.

    Here SQLite has done that, because it gives the log the database's mode.
    """


def privacy_command(quoted: str, directory: Path | None = None) -> str:
    """Return the command with which a user makes a file private, given its `quoted` path.

    `directory` is the identity or the deployment that has the file. Only Windows needs that.
    """
    del directory
    return f"chmod 600 {quoted}"


def mode_of(path: Path, status: os.stat_result) -> int:
    """Return the type and the permissions of the file `path`, which has this `status`."""
    del path
    return status.st_mode


def set_mode(descriptor: int, mode: int) -> None:
    """Give a file that was just created with `mode` exactly that mode, whatever the umask."""
    os.fchmod(descriptor, mode)


def set_owner(descriptor: int, like: os.stat_result) -> None:
    """Give a file the owner and the group of another file."""
    os.fchown(descriptor, like.st_uid, like.st_gid)


def set_group(path: Path, like: os.stat_result) -> None:
    """Give `path` the group of another file. A symbolic link is not followed."""
    os.chown(path, -1, like.st_gid, follow_symlinks=False)
