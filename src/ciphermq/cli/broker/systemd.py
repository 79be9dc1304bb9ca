"""The parts that all systemd units share: the command line, quoting and hardening."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

_HOMES: Final = (Path("/home"), Path("/root"), Path("/run/user"))
"""The directories that ``ProtectHome`` hides."""
_SHARED_TEMPORARY: Final = (Path("/tmp"), Path("/var/tmp"))  # noqa: S108  (nothing is written there)


def executable(name: str, module: str) -> list[str]:
    """Return this installation's command `name` by its full path, since systemd searches no user's
    PATH. If the command is not installed, Python runs `module`."""
    command = Path(sys.executable).with_name(name)
    return [str(command)] if command.exists() else [sys.executable, "-m", module]


def hardening(paths: Sequence[Path]) -> str:
    """The settings that hide the rest of the machine, as far as `paths` allow it."""
    needed = [*paths, Path(sys.base_prefix)]  # a virtual environment uses another Python's files

    def inside(places: Iterable[Path]) -> bool:
        return any(path.is_relative_to(place) for path in needed for place in places)

    # Devices stay visible, since a key may be on a token.
    lines = [
        "NoNewPrivileges=yes",
        "CapabilityBoundingSet=",
        "ProtectSystem=strict",
        "ProtectControlGroups=yes",
        "ProtectHostname=yes",
        "ProtectKernelLogs=yes",
        "ProtectKernelModules=yes",
        "ProtectKernelTunables=yes",
        "RestrictAddressFamilies=AF_INET AF_INET6 AF_NETLINK AF_UNIX",
        "RestrictNamespaces=yes",
        "RestrictRealtime=yes",
        "RestrictSUIDSGID=yes",
        "LockPersonality=yes",
        "SystemCallArchitectures=native",
        *([] if inside(_HOMES) else ["ProtectHome=yes"]),
        *([] if inside(_SHARED_TEMPORARY) else ["PrivateTmp=yes"]),
    ]
    return "\n".join(lines)


def unreachable(user: str, paths: Iterable[Path]) -> str | None:
    """Why a unit that runs as `user` can't reach this installation or one of `paths`; else None.

    A unit has no capabilities, so the modes of directories count for root too.
    """
    import pwd

    uid, groups = int(user) if user.isdigit() else None, []
    with suppress(KeyError):  # a user that is yet to be made owns nothing
        entry = pwd.getpwnam(user)
        uid, groups = entry.pw_uid, os.getgrouplist(user, entry.pw_gid)
    for path in (*paths, Path(sys.executable), Path(__file__)):
        for directory in sorted({*path.parents, *path.resolve().parents}):
            if not _may_enter(directory, uid, groups):
                return (
                    f"the unit runs as {user} without privileges and can't enter {directory}, so "
                    f"it can't reach {path}: move that to a place such as /etc, /opt or /var/lib"
                )
    return None


def _may_enter(directory: Path, uid: int | None, groups: list[int]) -> bool:
    """True also if the modes don't tell: the directory is yet to be made, or has an ACL."""
    try:
        status = directory.stat()
    except OSError:
        return True
    with suppress(OSError):
        if sys.platform == "linux" and os.getxattr(directory, "system.posix_acl_access"):
            return True
    if status.st_uid == uid:
        return bool(status.st_mode & stat.S_IXUSR)
    return bool(status.st_mode & (stat.S_IXGRP if status.st_gid in groups else stat.S_IXOTH))


def command_line(words: Iterable[str]) -> str:
    """A command line for ExecStart, where systemd also replaces $VARIABLES."""
    return " ".join(quoted(word).replace("$", "$$") for word in words)


def quoted(word: str) -> str:
    """One word for systemd: it reads quotes, backslashes and %-specifiers."""
    word = word.replace("%", "%%")
    if word.isprintable() and not set(word) & set(" \t'\"\\;"):
        return word
    return f'"{"".join(map(_escaped, word))}"'


def _escaped(letter: str) -> str:
    if letter in '"\\':
        return f"\\{letter}"
    if letter.isprintable():
        return letter
    return "".join(f"\\x{byte:02x}" for byte in letter.encode())
