"""Directories for a run's real files: in memory if possible, where SQLite's syncs take no time."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_MEMORY: Final = Path("/dev/shm")
_in_use: Final[list[Path]] = []


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """A temporary directory. Those that are made during the block are below it, in forked
    processes too, so they are removed even if their process is killed."""
    place = _in_use[-1] if _in_use else _MEMORY if os.access(_MEMORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="ciphermq-simulation-", dir=place) as name:
        _in_use.append(Path(name))
        try:
            yield Path(name)
        finally:
            _in_use.pop()
