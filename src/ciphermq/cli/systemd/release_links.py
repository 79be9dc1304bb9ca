"""Keeps a link such as ``current`` in a unit's paths, so that the unit follows each deploy.

Many teams put each release into a new directory, and then point a symbolic link at it. The kernel
reports the working directory without that link, and pip writes a script's interpreter without it. A
unit with those paths would run its first release forever.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path


def working_directory() -> Path:
    """Return the current directory, with the links through which the user has entered it."""
    real = Path.cwd()
    entered = Path(os.environ.get("PWD", ""))
    with suppress(OSError):
        if entered.is_absolute() and ".." not in entered.parts and entered.samefile(real):
            return entered
    # sudo and deployment tools don't pass PWD on.
    return through_current(real)


def through_current(path: Path) -> Path:
    """Return `path` as reached through a link ``current`` in a directory above it, if any."""
    for parent in path.parents:
        link = parent / "current"
        with suppress(OSError):
            # Anybody can make a link in a directory such as /tmp, and could later point the link at
            # their own code.
            owners = (0, parent.stat().st_uid, path.stat().st_uid)
            if link.lstat().st_uid in owners and (linked := _through(link, path)) is not None:
                return linked
    return path


def as_invoked(program: Path) -> Path:
    """Return `program` as reached through a link in this command's path or working directory."""
    directory = working_directory()
    for link in (*(directory / sys.argv[0]).parents, directory, *directory.parents):
        if ".." not in link.parts and (linked := _through(link, program)) is not None:
            return linked
    return program


def _through(link: Path, path: Path) -> Path | None:
    """Return `path` as reached through `link`, or None if `link` doesn't lead towards `path`."""
    target = os.path.realpath(link)
    if link.is_symlink() and path.is_relative_to(target):
        return link / path.relative_to(target)
    return None
