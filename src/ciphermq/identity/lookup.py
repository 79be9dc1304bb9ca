"""Finds an identity's directory by a path, by a name, or as the only one there is."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from ciphermq._common import disk, file_names, system, textfile, volumes
from ciphermq._common.hints import shell_words
from ciphermq._common.presence import is_dir, is_file
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import (
    CipherMQError,
    IdentityNotFound,
    UsageError,
)
from ciphermq.identity import variable
from ciphermq.identity.files import SETTINGS, IdentitySettings
from ciphermq.protocol import ids

_log = get_logger("client")


def user_directory() -> Path:
    """Return the directory for this user's own identities, ``~/.config/ciphermq/identities``."""
    return _user_directories()[0]


def _user_directories() -> list[Path]:
    """Return `user_directory`, and any directory in which earlier releases kept identities."""
    chosen = os.environ.get("XDG_CONFIG_HOME")
    bases = [Path(chosen)] if chosen else system.config_homes()
    return [base / "ciphermq" / "identities" for base in bases]


def find(selector: str | None, home: Path) -> Path:
    """Return the directory of the identity that `selector` selects: a path, a name, or None.

    A name is looked up in the deployment's directory, `home`, and then in `user_directory`. None
    selects the only identity there is. Raises `IdentityNotFound` or `UsageError`, which say where
    we looked.
    """
    if selector is None:
        return _only_one(home)
    # An environment file written on Windows leaves a carriage return in the value.
    selector = selector.rstrip("\r\n")
    if selector.startswith("~"):
        selector = str(textfile.with_home(Path(selector)))
    if _has_identity(Path(selector)):
        return Path(selector)
    if not file_names.is_path(selector):
        for directory in _places(selector, home):
            if _has_identity(directory):
                return directory
    else:
        # An import to this path may have been killed. Remove the files that it left.
        disk.remove_abandoned(Path(selector).parent)
    looked = ", ".join(str(place) for place in [Path(selector), *_places(selector, home)])
    names = ", ".join(dict.fromkeys(path.name for path in known(home)))
    raise IdentityNotFound(
        f"no identity {selector!r}: looked in {looked}. "
        + (f"The identities here are {names}. " if names else "")
        + (f"This user may not enter {user_directory()}. " if _is_user_directory_closed() else "")
        + _about_name(selector, home)
        + _about_identity_variable(selector)
        + "If it is in another deployment, use --home DIR or set CIPHERMQ_HOME"
        + _how_to_make(selector, home)
    )


def _about_name(selector: str, home: Path) -> str:
    """Return a sentence that says why this system can't have the name, or an empty string."""
    if file_names.is_path(selector):
        return ""
    found = (file_names.objection_below(parent, selector) for parent in _parents(home))
    return next((f"{why}. " for why in found if why), "")


def _about_identity_variable(selector: str) -> str:
    """Return a sentence about ``CIPHERMQ_IDENTITY``, or an empty string if it is not set.

    A container's file or a unit often sets the variable, so the user may not know about it. The
    value is not repeated, because it could be a misplaced ``CIPHERMQ_IDENTITY_SECRET``.
    """
    chosen = os.environ.get("CIPHERMQ_IDENTITY", "").rstrip("\r\n")
    if not chosen:
        return ""
    if selector in (chosen, os.path.expanduser(chosen)):  # noqa: PTH111 - never raises
        return "CIPHERMQ_IDENTITY is set to this value. "
    try:
        name = IdentitySettings.read(textfile.with_home(Path(chosen))).name
    except CipherMQError, OSError:
        return "CIPHERMQ_IDENTITY is set to another value. "
    return f"CIPHERMQ_IDENTITY is set to the directory of the identity {name!r}. "


def _how_to_make(selector: str, home: Path) -> str:
    if not ids.is_client_id(selector) or _about_name(selector, home):
        return ""
    if variable.is_set():
        return f". {variable.SECRET_VARIABLE} holds another identity"
    if variable.SECRET_VARIABLE in os.environ:
        return f". {variable.SECRET_VARIABLE} is set, but empty"
    add = f"`ciphermq identity add {shell_words(selector)}`"
    if _is_in_reach(home) and is_dir(home):
        return f". To make it, run {add}"
    return (
        f". To make it, run `ciphermq init` and then {add}. For development, "
        "`ciphermq dev MODULE` does both for a service and its senders"
    )


def find_for_client(selector: str | None, home: Path | None) -> Path:
    """Like `find`, but also look for the identity in the environment.

    ``CIPHERMQ_IDENTITY`` may have the identity's path, and ``CIPHERMQ_IDENTITY_SECRET`` the
    identity itself. This lets a program that names its identity also run in production, where the
    identity is a mounted directory or a platform's secret.

    `home` is the deployment directory that the user has named, or None for the default one in the
    current directory. A developer's test deployment, with its identities, is often in that default
    place, and a Dockerfile's ``COPY . .`` carries it into production. So the environment takes
    precedence over the default deployment, but not over a name in one that the user has named.
    """
    if selector is None and (path := _from_secret(None)) is not None:
        return path
    if home is None:
        home = Path() if _is_in_reach(Path("ca")) and is_dir(Path("ca")) else Path("ciphermq")
        return _from_path(selector, home) or _from_secret(selector) or find(selector, home)
    home = textfile.with_home(home)
    try:
        return find(selector, home)
    except IdentityNotFound:
        if (path := _from_path(selector, home) or _from_secret(selector)) is None:
            raise
        return path


def find_to_change(selector: str | None, home: Path | None, change: str) -> Path:
    """Like `find_for_client`, but raise `UsageError` if the identity would soon lose `change`."""
    path = find_for_client(selector, home)
    variable.refuse_change(path, change)
    return path


def _is_directory(selector: str) -> bool:
    """Return whether a program has given an identity's directory, and not its name."""
    return not ids.is_client_id(selector) or _has_identity(Path(selector))


def _from_secret(selector: str | None) -> Path | None:
    """Return the directory of the identity in ``CIPHERMQ_IDENTITY_SECRET``, if it is selected.

    An unusable value raises `IdentityError`, so that no other identity is used in its place.
    """
    name = selector and selector.rstrip("\r\n")
    if not variable.is_set() or (name is not None and _is_directory(name)):
        return None
    from ciphermq.identity import variable_directory

    return variable_directory.find(name)


def _from_path(name: str | None, home: Path) -> Path | None:
    """Return the directory in ``CIPHERMQ_IDENTITY`` if its identity is `name`, or else None."""
    chosen = os.environ.get("CIPHERMQ_IDENTITY")
    if not chosen or name is None or name == chosen:
        return None
    name = name.rstrip("\r\n")
    if _is_directory(name):
        return None
    try:
        path = find(chosen, home)
        return path if IdentitySettings.read(path).name == name else None
    except (CipherMQError, OSError) as error:
        _log.warning(
            "CIPHERMQ_IDENTITY is ignored, because its identity can't be read",
            wanted=name,
            reason=str(error),
        )
        return None


def known(home: Path) -> Iterator[Path]:
    """Yield the directories of all identities that `find` finds by name.

    Also deletes any keys that a killed import has left beside those directories.
    """
    if _is_user_directory_closed():
        _log.warning(
            "a directory of identities is skipped, because this user may not enter it",
            directory=str(user_directory()),
            remedy="set HOME to this user's own home directory",
        )
    yield from _in((home / "admin",))
    for parent in _parents(home):
        if _is_in_reach(parent) and is_dir(parent):
            disk.remove_abandoned(parent)
            yield from _in(volumes.finished_entries(parent))


def _in(directories: Iterable[Path]) -> Iterator[Path]:
    return filter(_has_identity, directories)


def _has_identity(directory: Path) -> bool:
    return _is_in_reach(directory) and is_file(directory / SETTINGS)


def _is_in_reach(path: Path) -> bool:
    """Return False for a relative path if this user may not enter the working directory.

    That happens after `sudo -u app` in root's home, and must not hide the user's own identities.
    """
    return path.is_absolute() or os.path.isdir(os.curdir)  # noqa: PTH112 - an error means no


def _parents(home: Path) -> Iterator[Path]:
    """Yield the directories in which identities are found by name."""
    yield home / "identities"
    if not _is_user_directory_closed():
        yield from _user_directories()


def _is_user_directory_closed() -> bool:
    """Return whether this user may not enter a directory above `user_directory`.

    A process that drops root's privileges often keeps root's ``HOME``. That must not hide the
    deployment's identities.
    """
    try:
        is_dir(user_directory())
    except PermissionError:
        return True
    return False


def _places(name: str, home: Path) -> Iterator[Path]:
    if name == "admin":
        yield home / "admin"
    for parent in _parents(home):
        # On Windows, ``Bob`` and ``bob.`` would otherwise get the keys of ``bob``.
        if file_names.objection_below(parent, name) is None:
            yield parent / name


def _only_one(home: Path) -> Path:
    found = list(known(home))
    if len(found) == 1:
        return found[0]
    if not found:
        raise IdentityNotFound(
            f"no identity in {home} or {user_directory()}"
            + (", which this user may not enter" if _is_user_directory_closed() else "")
            + ": make one with `ciphermq init` and `ciphermq identity add`, or give its directory "
            "with --identity"
        )
    listed = ", ".join(dict.fromkeys(path.name for path in found))
    raise UsageError(
        f"there are several identities, {listed}: choose one with --identity NAME or "
        "CIPHERMQ_IDENTITY (in Python, also with identity=)"
    )
