"""What a power cut takes from real files: the changes that no sync has made durable.

POSIX promises a file's bytes after a sync of the file, and its name after a sync of its directory.
Of the unsynced changes of one directory the earliest ones survive, and a rename is never halved.
"""

from __future__ import annotations

import itertools
import random
import shutil
from pathlib import Path
from typing import NamedTuple

_FormerNames = list[tuple[Path, Path | None]]
"""The names that one call changes, each with a link to the file that had it before, if any."""


class _FormerContent(NamedTuple):
    machine: str
    link: Path
    data: bytes


class UnsyncedChanges:
    """The changes of all machines that are only in their memory."""

    def __init__(self, links: Path) -> None:
        """`links`: a new directory on the same file system."""
        links.mkdir()
        self._links = (links / str(number) for number in itertools.count())
        self._names: dict[Path, tuple[str, list[_FormerNames]]] = {}
        self._contents: dict[int, _FormerContent] = {}

    def former_names(self, *paths: Path) -> _FormerNames:
        """Call this before names in one directory change, and `names_changed` if they did."""
        return [(path, self._link(path) if path.is_file() else None) for path in paths]

    def names_changed(self, machine: str, former: _FormerNames) -> None:
        """Note a change of names."""
        directory = former[0][0].parent
        # Simulated machines share some directories. What another has built on must stay.
        if self._names.get(directory, ("",))[0] != machine:
            self._names[directory] = machine, []
        self._names[directory][1].append(former)

    def content_changes(self, machine: str, path: Path) -> None:
        """Call this before a file is written or truncated."""
        if path.is_file() and (inode := path.stat().st_ino) not in self._contents:
            self._contents[inode] = _FormerContent(machine, self._link(path), path.read_bytes())

    def synced(self, path: Path, inode: int | None = None) -> None:
        """Note the sync of a directory or a file."""
        self._names.pop(path, None)
        if inode is not None:
            self._contents.pop(inode, None)

    def lose(self, machine: str, choices: random.Random) -> None:
        """Take back some of a machine's changes. The others are durable afterwards."""
        for inode, former in list(self._contents.items()):
            if former.machine == machine:
                del self._contents[inode]
                former.link.write_bytes(_torn(former.data, former.link.read_bytes(), choices))
        for directory, (owner, changes) in list(self._names.items()):
            if owner == machine:
                del self._names[directory]
                kept = choices.choice((0, choices.randint(0, len(changes))))
                for change in reversed(changes[kept:] if directory.is_dir() else ()):
                    _undo(change)

    def _link(self, path: Path) -> Path:
        link = next(self._links)
        link.hardlink_to(path)
        return link


def _undo(change: _FormerNames) -> None:
    for path, link in change:
        if path.is_dir():
            shutil.rmtree(path)
        path.unlink(missing_ok=True)
        if link is not None:
            path.hardlink_to(link)


def _torn(old: bytes, new: bytes, choices: random.Random) -> bytes:
    """The old bytes, the new ones, their beginning, or the new ones with a hole."""
    # Shares, not offsets: the lengths of keys and certificates must not steer the choices.
    start, end = sorted(int(choices.random() * len(new)) for _ in range(2))
    before = old.ljust(len(new), b"\0")
    begun = max(start, min(len(old), len(new)))
    return choices.choice((old, old, new, new[:begun], new[:start] + before[start:end] + new[end:]))
